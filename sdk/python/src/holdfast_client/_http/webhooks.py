"""Webhooks: how each sender signs a delivery, and where it puts its id."""

import base64
import hmac
import re
from collections.abc import Sequence
from typing import Literal

from .._redaction import without_locals
from ..model import Headers
from .admission import FoundKey
from .key_sources import BodyKey, bare_key
from .problems import Refusal
from .rules import HEADER_NAME

# Seconds between a signed time and the clock, as in the senders' own libraries.
_TOLERANCE = 300
_UNIX_TIME = re.compile(r"[0-9]{1,19}")
_STRIPE_ID = BodyKey("stripe", ["/id"])


class Webhook:
    """The key is the id of a signed delivery. Any other request is refused, at every stage. Raises `ValueError`.

    Its middleware needs an `endpoint`: a name that no other receiver of the tenant has.

    Args:
        sender: `standard` is any sender that follows Standard Webhooks, also with the headers of Svix.
        secrets: As the sender shows them. A signature by any of them counts, so a secret can be rotated.
    """

    place = "the id of the delivery"

    @without_locals
    def __init__(self, sender: Literal["stripe", "github", "standard"], secrets: Sequence[str]) -> None:
        if sender not in ("stripe", "github", "standard"):
            raise ValueError("the sender of the webhook is unknown: write one of stripe, github, standard")
        if isinstance(secrets, str) or not secrets:
            raise ValueError("the webhook has no list of secrets: write Webhook(sender, [secret])")
        self._sender = sender
        self._keys = [_signing_key(sender, secret) for secret in secrets]

    def verify(self, headers: Headers, body: bytes | bytearray, max_bytes: int, unix_time: float) -> Refusal | None:
        if len(body) > max_bytes:
            return Refusal("signature-invalid", f"the body is too long to be verified: send at most {max_bytes} bytes")
        prefix, signed_at, signatures = self._claims(headers)
        macs = [hmac.digest(key, prefix.encode("latin-1", "replace") + body, "sha256") for key in self._keys]
        if not any(hmac.compare_digest(mac, signature) for mac in macs for signature in signatures):
            detail = "no signature of the delivery matches: check the secret, and that nothing changes the body"
        elif signed_at is not None and not _is_recent(signed_at, unix_time):
            detail = f"the signed time is over {_TOLERANCE} s from now: check the clock of the receiver"
        else:
            return None
        return Refusal("signature-invalid", detail)

    def read(self, headers: Headers, body: bytes | bytearray) -> FoundKey:
        """Returns the key of a verified delivery."""
        name = self.id_header(headers)
        return _header_key(self._sender, headers, name) if name else _STRIPE_ID.read(body, len(body))

    def id_header(self, headers: Headers) -> str | None:
        if self._sender == "stripe":
            return None
        return "x-github-delivery" if self._sender == "github" else f"{_standard_prefix(headers)}-id"

    def _claims(self, headers: Headers) -> tuple[str, str | None, list[bytes]]:
        """Returns what is signed before the body, the signed time if the sender has one, and the signatures."""

        def items(name: str, separator: str, label: str) -> list[str]:
            listed = map(str.strip, _single(headers, name).split(separator))
            return [item.removeprefix(label) for item in listed if item.startswith(label)]

        if self._sender == "github":
            return "", None, [*map(_from_hex, items("x-hub-signature-256", ",", "sha256="))]
        if self._sender == "stripe":
            time = next(iter(items("stripe-signature", ",", "t=")), "")
            return f"{time}.", time, [*map(_from_hex, items("stripe-signature", ",", "v1="))]
        prefix = _standard_prefix(headers)
        identifier = _single(headers, f"{prefix}-id")
        time = _single(headers, f"{prefix}-timestamp")
        return f"{identifier}.{time}.", time, [*map(_from_base64, items(f"{prefix}-signature", " ", "v1,"))]


class UnverifiedWebhook:
    """The rules of a webhook for any sender. The application checks the signature, and answers a wrong one with 401.

    Pass either `header` or `members`. Raises `ValueError`.

    Args:
        receiver: The first part of every key. Two receivers of the same events need different names.
        header: The header with the id of a delivery.
        members: 1 to 8 JSON Pointers to the members of the body that make up the id.
    """

    place = Webhook.place

    def __init__(self, receiver: str, *, header: str | None = None, members: Sequence[str] | None = None) -> None:
        if not receiver or (header is None) == (members is None):
            raise ValueError('pass a receiver, and either header or members: UnverifiedWebhook("shop", header="x-id")')
        if header is not None and not HEADER_NAME.fullmatch(header):
            raise ValueError(f"{header!r} is not a header name: write one such as x-event-id")
        self._receiver = receiver
        self._header = (header or "").lower()
        self.body_key = None if members is None else BodyKey(receiver, members)

    def id_header(self, _headers: Headers) -> str | None:
        return self._header or None

    def read_header(self, headers: Headers) -> FoundKey:
        return _header_key(self._receiver, headers, self._header)


def _standard_prefix(headers: Headers) -> str:
    """The id has to come from the same set of headers as its signature."""
    return "webhook" if _single(headers, "webhook-signature") else "svix"


def _header_key(name: str, headers: Headers, header: str) -> FoundKey:
    raw = _single(headers, header).encode("latin-1")
    return bare_key(name, raw.decode(errors="surrogateescape")) if raw else None


def _signing_key(sender: str, secret: object) -> bytes:
    if not isinstance(secret, str) or not secret:
        raise ValueError("a secret of the webhook is empty or no text: copy it from the sender")
    key = _from_base64(secret.removeprefix("whsec_")) if sender == "standard" else secret.encode()
    if not key:
        raise ValueError("a secret of Standard Webhooks is whsec_ and base64: copy it from the sender again")
    return key


def _is_recent(signed_at: str, unix_time: float) -> bool:
    return _UNIX_TIME.fullmatch(signed_at) is not None and abs(int(unix_time) - int(signed_at)) <= _TOLERANCE


def _single(headers: Headers, name: str) -> str:
    """A repeated header counts as missing: the application might read another line than the verified one."""
    lines = [value for other, value in headers if other == name]
    return lines[0] if len(lines) == 1 else ""


def _from_hex(text: str) -> bytes:
    try:
        return bytes.fromhex(text)
    except ValueError:
        return b""


def _from_base64(text: str) -> bytes:
    unpadded = text.rstrip("=")
    try:
        return base64.b64decode(unpadded + "=" * (-len(unpadded) % 4), validate=True)
    except ValueError:
        return b""
