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
    return [(_OWNER, _owner(admitted)), *lines] if is_stored else []


def are_in(envelope: Envelope) -> bool:
    return header(envelope.headers, _OWNER) is not None


def replayed(admitted: Admitted, envelope: Envelope) -> Headers:
    """Returns the stored cookies, if this request may have them."""
    owner = header(envelope.headers, _OWNER)
    if owner is None:
        return []
    if owner != _owner(admitted):
        admitted.endpoint.shared.warn_once(_WITHHELD, admitted.endpoint.name)
        return []
    return [("set-cookie", value) for name, value in envelope.headers if name == _COOKIE]


def _owner(admitted: Admitted) -> str:
    """Identifies the caller: by the scope in its key, or else by its credentials."""
    key, sent = admitted.key.key, admitted.head.headers
    names = () if key.startswith("hf1.@") else _CREDENTIALS
    values = ("; ".join(value for other, value in sent if other == name) for name in names)
    return hashlib.sha256("\n".join((key, *values)).encode("latin-1", "backslashreplace")).hexdigest()
