"""Classifies a request by its head, and describes it for the store."""

import email.utils
import hashlib
import re
from collections.abc import Collection
from dataclasses import dataclass, field
from datetime import UTC, datetime

from ..keys import InvalidKeyError, parse_header_value
from ..model import Headers
from . import callers, problems
from .envelopes import MAX_LINES, MAX_LINES_BYTES, MAX_NAME_BYTES, header
from .problems import Refusal
from .rules import EffectiveRules, is_never_stored

_ID_HEADERS = frozenset({"correlation-id", "x-correlation-id", "x-request-id", "traceparent"})
# The store keeps no more of a correlation id.
_MAX_ID_LENGTH = 128
SAFE_METHODS = frozenset({"GET", "HEAD", "OPTIONS", "TRACE"})
_FIRST_SENT = "repeatability-first-sent"
_SIGNATURE_WORDS = frozenset({"signature", "sig", "hmac"})
_MAX_AHEAD = 86_400
_KEY_LINE = re.compile(r'(?:^|,)\s*("(?:[^"\\]|\\.)*"(?=\s*(?:,|$))|[^,]*)')
_FIXDATE = re.compile(r"(\w{3}, \d\d \w{3} \d{4} \d\d:\d\d):([0-5]\d|60) GMT", re.ASCII)


@dataclass(slots=True)
class Head:
    """The head of a request. `target` is path and query as they were sent; header names are in lower case."""

    method: str
    target: str
    headers: Headers = field(repr=False)
    has_joined_lines: bool = False


@dataclass(slots=True)
class KeyHeader:
    """A key, and the header value that responses echo."""

    key: str
    line: str


type FoundKey = KeyHeader | Refusal | None


def admit(head: Head, rules: EffectiveRules, methods: Collection[str], unix_time: float) -> FoundKey:
    """Returns the key to protect a request by, why it is refused, or `None` if it passes."""
    if rules.stage == "off":
        return None
    if head.method not in methods and not is_keyed_write(head, rules.key_header):
        return None
    key = read_key(head.headers, rules.key_header)
    if isinstance(key, Refusal):
        return key
    if rules.profile == "oasis" and (refusal := _check_first_sent(head.headers, key, unix_time, rules.window)):
        return refusal
    return key or (None if rules.stage == "optional" else problems.KEY_MISSING)


def is_keyed_write(head: Head, key_header: str | None) -> bool:
    """A caller that sends a key believes that it may retry, whatever the method is."""
    return head.method not in SAFE_METHODS and any(name == key_header for name, _ in head.headers)


def read_key(headers: Headers, name: str) -> FoundKey:
    lines = [value for other, value in headers if other == name]
    if len(lines) > 1:
        return Refusal("key-invalid", f"{name} was sent {len(lines)} times: send one key with one request")
    try:
        return KeyHeader(parse_header_value(lines[0].encode("latin-1")), lines[0]) if lines else None
    except InvalidKeyError as error:
        return Refusal("key-invalid", str(error))


def split_keys(value: str) -> list[str]:
    """WSGI joins repeated lines with commas. Taken for one key, two would be a third one."""
    return _KEY_LINE.findall(value) if "," in value else [value]


def endpoint_name(method: str, path: str) -> str:
    """Returns method and path. A name that is too long or not printable is cut, and a digest makes it unique."""
    name = f"{method} {path}"
    if len(name) <= 256 and name.isascii() and name.isprintable():
        return name
    return f"{re.sub(r'[^ -~]', '?', name[:180])}#{hashlib.sha256(name.encode()).hexdigest()}"


def correlation_id(headers: Headers) -> str | None:
    """Returns the id under which the service probably logs a request."""
    sent = {name: value for name, value in reversed(headers) if name in _ID_HEADERS}
    named = sent.get("correlation-id") or sent.get("x-correlation-id") or sent.get("x-request-id")
    return (named or sent.get("traceparent", "").partition("-")[2].partition("-")[0])[:_MAX_ID_LENGTH] or None


def product(headers: Headers, client_header: str = "") -> str:
    """Returns the first product, such as `acme-pay/2.3.1`, of the header that a policy names, or of `User-Agent`."""
    named = (header(headers, client_header) or "").strip(" \t") if client_header else ""
    agent = named or header(headers, "user-agent") or ""
    return next(iter(agent.split()), "")[:64] if re.fullmatch(r"[\t -~]*", agent) else ""


def described_headers(headers: Headers, selected: Collection[str] | None) -> Headers | None:
    """Returns the headers for the store's fingerprint; `None` if even the selected ones exceed the limits of a node.

    Secrets are sent only if the policy selects them, or may: `selected` is `None` while it is unknown.
    """
    lines = [line for line in headers if not is_never_stored(line[0])]
    if selected is not None:
        lines = [line for line in lines if not callers.is_secret(line[0]) or line[0] in selected]
    if not _fits(lines) and selected is not None:
        lines = [line for line in lines if line[0] in selected or line[0] in ("content-type", "content-encoding")]
    return lines if _fits(lines) else None


def kept_headers(headers: Headers, id_header: str | None) -> Headers | None:
    """Returns the headers that the receiver of a webhook needs; `None` if they exceed the limits of a node."""

    def is_kept(name: str) -> bool:
        if callers.is_secret(name):
            return not _SIGNATURE_WORDS.isdisjoint(re.split("[-_]", name))
        return not is_never_stored(name)

    lines = [line for line in headers if line[0] == id_header or is_kept(line[0])]
    return lines if _fits(lines) else None


def imf_fixdate(text: str) -> float | None:
    """Parses a date such as `Sun, 06 Nov 1994 08:49:37 GMT`, in exactly that form, into Unix time."""
    found = _FIXDATE.fullmatch(text)
    parts = found and email.utils.parsedate(f"{found[1]}:00 GMT")
    if not (found and parts):
        return None
    try:
        minute = datetime(*parts[:5], tzinfo=UTC)
    except ValueError:
        return None
    is_exact = email.utils.format_datetime(minute, usegmt=True) == f"{found[1]}:00 GMT"
    return minute.timestamp() + int(found[2]) if is_exact and minute.year >= 1970 else None


def _fits(lines: Headers) -> bool:
    size = sum(len(name) + len(value) for name, value in lines)
    return len(lines) <= MAX_LINES and size <= MAX_LINES_BYTES and all(len(name) <= MAX_NAME_BYTES for name, _ in lines)


def _check_first_sent(headers: Headers, key: KeyHeader | None, unix_time: float, window: float) -> Refusal | None:
    lines = [value for name, value in headers if name == _FIRST_SENT]
    if key is None:
        missing = Refusal("key-invalid", "repeatability-request-id is missing: send it with the time")
        return missing if lines else None
    if not lines:
        problem = "is missing: send it with the request's id"
    elif len(lines) > 1:
        problem = "was sent more than once: send it once"
    elif (sent := imf_fixdate(lines[0])) is None:
        problem = "is not a date such as Sun, 06 Nov 1994 08:49:37 GMT"
    elif sent > unix_time + _MAX_AHEAD:
        problem = "is over 24 hours ahead: check the clock of the client"
    else:
        return problems.KEY_EXPIRED if unix_time - sent > window else None
    return Refusal("key-invalid", f"{_FIRST_SENT} {problem}")
