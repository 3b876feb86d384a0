"""What a request shows of its sender. Only names and digests leave the service, and the store decides who it is."""

import functools
import hashlib
import re
from collections.abc import Collection, Iterable
from typing import Any

from ..model import Headers

COOKIE = "cookie:"
MAX_FIELDS = 256

# The store ignores these too, so leaving them out only saves time.
_OMITTED = frozenset(
    """accept accept-charset accept-encoding accept-language cache-control connection content-encoding content-length
    content-type date expect forwarded host keep-alive origin pragma priority referer te traceparent tracestate
    transfer-encoding user-agent via x-forwarded-for x-forwarded-host x-forwarded-port x-forwarded-proto x-real-ip
    x-request-id""".split()
)
_OMITTED_BEGINNINGS = tuple("holdfast- idempotency- postman- repeatability- sec-ch- sec-fetch- sec-gpc".split())
_SECRET_WORDS = frozenset(
    """assertion bearer bypass cookie credential credentials hmac jwt login macaroon oidc otp pass passcode passphrase
    passwd password payment pin pwd sc secret session sessionid sig signature totp""".split()
)
_INVISIBLE = re.compile(r"[^!-~]")
_MAX_COOKIES, _MAX_NAME_BYTES, _MAX_HOST_BYTES = 128, 128, 255
_DIGEST_BYTES, _JOINT_DIGEST_BYTES = 8, 12
# Callers choose the names of headers, so the number and the length of those that are remembered need a limit.
_MAX_REMEMBERED_NAMES, _MAX_REMEMBERED_LENGTH = 512, 64


class Sender:
    """The sender of one Reserve. With the key in each digest, the store cannot link the requests of one caller.

    `fields` are as `fields_of` returns them. `caller` is the id of the authenticated caller.
    """

    def __init__(self, key: str, host: str, fields: dict[str, list[str]], caller: str | None) -> None:
        self._key = key
        self._fields = fields
        self.members: dict[str, Any] = {}
        """The JSON for the store."""
        if host:
            self.members["host"] = host
        if fields:
            self.members["fields"] = [(name, self._digest(name, _joined(name, fields[name]))) for name in fields]
        if caller:
            self.members["caller"] = self._digest(":caller", caller.encode(errors="surrogatepass").decode("latin-1"))

    def add_joint_digest(self, names: Collection[str]) -> None:
        """Answers the store's question about a key that has one digest of all credentials."""
        lines: dict[str, list[str]] = {}
        for name, values in self._fields.items():
            if name in names:
                lines.setdefault("cookie" if name.startswith(COOKIE) else name, []).extend(values)
        listed = (f"{name}:{_joined(COOKIE if name == 'cookie' else name, lines[name])}" for name in sorted(lines))
        digest = _sha256("\0".join(["holdfast caller v1", self._key, *listed]))
        self.members = {**self.members, "joint_digest": digest[:_JOINT_DIGEST_BYTES].hex()}

    def _digest(self, name: str, value: str) -> str:
        return _sha256(f"holdfast caller v2\0{self._key}\0{name}\0{value}")[:_DIGEST_BYTES].hex()


def fields_of(headers: Headers) -> dict[str, list[str]]:
    """Returns the values of the headers and cookies that may identify a caller, by the names that the store gets."""
    fields: dict[str, list[str]] = {}
    cookies: list[str] = []
    for name, value in headers:
        if name == "cookie":
            cookies += filter(None, (cookie.strip(" \t") for cookie in value.split(";")))
        elif value and (field := _classify(name)[0]):
            fields.setdefault(field, []).append(value)
    for cookie in cookies:
        name, has_name, _ = cookie.partition("=")
        field = _visible(COOKIE + name) if has_name and len(cookies) <= _MAX_COOKIES else COOKIE
        fields.setdefault(field, []).append(cookie)
    return fields


def host_of(headers: Headers) -> str:
    """Returns the host that the caller has used, as it was sent."""
    first = dict(reversed(headers))
    forwarded, own = (first.get(name, "").partition(",")[0].strip(" \t") for name in ("x-forwarded-host", "host"))
    return (forwarded or own)[:_MAX_HOST_BYTES]


def is_secret(name: str) -> bool:
    """Whether the value of a header must stay in the service; `name` is in lower case."""
    return _classify(name)[1]


def has_secret_word(words: Iterable[str]) -> bool:
    return any(word.startswith("auth") or word.endswith(("token", "key")) or word in _SECRET_WORDS for word in words)


def _classify(name: str) -> tuple[str | None, bool]:
    """Returns the field of a header, unless it is omitted, and whether it is secret."""
    return _remembered(name) if len(name) <= _MAX_REMEMBERED_LENGTH else _classify_anew(name)


def _classify_anew(name: str) -> tuple[str | None, bool]:
    name = name.replace("_", "-")
    if name in _OMITTED or name.removeprefix("x-").startswith(_OMITTED_BEGINNINGS):
        return None, False
    return _visible(name), has_secret_word(name.split("-"))


_remembered = functools.lru_cache(_MAX_REMEMBERED_NAMES)(_classify_anew)


def _visible(name: str) -> str:
    return _INVISIBLE.sub("?", name[:_MAX_NAME_BYTES])


def _joined(name: str, values: list[str]) -> str:
    return "; ".join(sorted(values)) if name.startswith(COOKIE) else ", ".join(values)


def _sha256(text: str) -> bytes:
    return hashlib.sha256(text.encode("latin-1", "backslashreplace")).digest()
