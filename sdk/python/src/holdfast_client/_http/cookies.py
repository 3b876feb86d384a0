"""Stores and replays the cookies of a response, if the rules name `set-cookie`.

They are credentials, so they are stored under a reserved name, which other readers of an envelope drop and the store
hides from operators.
"""

import hashlib

from ..model import Envelope, Headers
from .engine import Admitted
from .envelopes import header

_CREDENTIALS = ("authorization", "cookie", "x-api-key", "api-key")
_COOKIE = "holdfast-cookie"
_OWNER = "holdfast-cookie-owner"
_WITHHELD = "a replay lacks its cookies, because the retry has other credentials and its key has no scope: endpoint=%r"


def stored(admitted: Admitted, headers: Headers) -> Headers:
    """Returns the lines of an envelope for the cookies among the headers of a response."""
    lines = [(_COOKIE, value) for name, value in headers if name.lower() == "set-cookie"]
    is_stored = lines and admitted.endpoint.rules.names_header("set-cookie")
    return [(_OWNER, _owners(admitted)[0]), *lines] if is_stored else []


def replayed(admitted: Admitted, envelope: Envelope) -> Headers:
    """Returns the stored cookies, if this request may have them."""
    owner = header(envelope.headers, _OWNER)
    if owner is None:
        return []
    if owner not in _owners(admitted):
        admitted.endpoint.shared.warn_once(_WITHHELD, admitted.endpoint.name)
        return []
    return [("set-cookie", value) for name, value in envelope.headers if name == _COOKIE]


def _owners(admitted: Admitted) -> list[str]:
    """Returns what identifies the caller, best first: the scope in its key, or else its id and its credentials."""
    key, sent = admitted.key.key, admitted.head.headers
    is_scoped = key.startswith("hf1.@")
    values = (
        "; ".join(value for other, value in sent if other == name) for name in (() if is_scoped else _CREDENTIALS)
    )
    texts = ["\n".join((key, *values)).encode("latin-1", "backslashreplace")]
    if admitted.caller and not is_scoped:
        texts.insert(0, f"{key}\ncaller\n{admitted.caller}".encode(errors="surrogatepass"))
    return [hashlib.sha256(text).hexdigest() for text in texts]
