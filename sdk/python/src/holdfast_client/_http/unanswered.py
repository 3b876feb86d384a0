"""Keeps the keys of calls without a final answer, so that a retry loop above the outgoing client repeats nothing."""

import asyncio
import base64
import hashlib
import json
import re
import threading
from dataclasses import dataclass, field
from typing import NamedTuple
from weakref import WeakKeyDictionary

from .._core.runtime import PerProcess
from ..model import Headers
from . import callers, identities
from .envelopes import header

_MAX_REQUESTS = 256
# Seconds. A later equal request is no retry: without a limit, a periodic one would get a stored failure for days.
_MAX_AGE = 600.0
# Seconds between two tries of one loop.
_MAX_LOOP_PAUSE = 60.0
_BOUNDARY = re.compile(r'multipart/.*;\s*boundary="?([^";]+)', re.IGNORECASE)
_JWT = re.compile(r"\S+ +[\w-]+\.([\w-]+)\.[\w-]*", re.ASCII)
_SIGV4 = re.compile(r"AWS4-\S+ +Credential=([^/,\s]+)/")
# Each try of a request has new values in the headers and cookies with these words.
_WORDS_OF_TRY = frozenset(
    """attempt b3 baggage correlation datadog date deadline dpop hmac invocation nonce request retry sentry sig
    signature span stainless telemetry time timeout timestamp trace""".split()
)
_WORDS_OF_SENDER = frozenset({"account", "customer", "org", "tenant", "user"})
_NEW_TOKEN = (
    "a request differs only in Authorization from the last one, which has no final answer. If it is a retry, a new key "
    "would repeat the work: set the Idempotency-Key outside the retry loop. If it is for another user, give it a key "
    "of its own. The request was not sent"
)


class RequestDigest(NamedTuple):
    """The tries of one request have equal digests."""

    authorization: bytes
    rest: bytes


@dataclass(frozen=True, slots=True)
class Sent:
    """A request whose body is in memory. Header names are in lower case."""

    method: str
    url: str = field(repr=False)
    headers: Headers = field(repr=False)
    body: bytes = field(repr=False)

    def digest(self) -> RequestDigest:
        # Each try encodes a form with another boundary.
        boundary = _BOUNDARY.match(header(self.headers, "content-type") or "")
        body = self.body.replace(boundary[1].encode(), b"") if boundary else self.body
        fields = {name: values for name, values in callers.fields_of(self.headers).items() if _names_sender(name)}
        senders = ascii([_sender_in(line) for line in fields.pop("authorization", ())])
        head = ascii((self.method, self.url, sorted(fields.items())))
        return RequestDigest(hashlib.sha256(senders.encode()).digest(), hashlib.sha256(head.encode() + body).digest())


@dataclass(frozen=True, slots=True)
class OpenKey:
    """A random key, the digest of its request, and when its first call ended without a final answer."""

    key: str = field(repr=False)
    digest: RequestDigest
    since: float


class Unanswered:
    """The last keys that are open, oldest first."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._open: dict[str, OpenKey] = {}
        self._last = WeakKeyDictionary[object, tuple[str, float]]()
        """For a thread or task whose last request has no final answer: its key, and when it was last tried."""

    def __bool__(self) -> bool:
        return bool(self._open)

    def add(self, entry: OpenKey, now: float) -> None:
        with self._lock:
            self._last[_thread_or_task()] = entry.key, now
            self._open[entry.key] = entry
            if len(self._open) > _MAX_REQUESTS:
                del self._open[next(iter(self._open))]

    def take(self, digest: RequestDigest, now: float) -> OpenKey | None:
        """Returns the key of an equal request. No second request gets it.

        Raises `RuntimeError` for what may be a retry with a new token, or else the request of another user.
        """
        with self._lock:
            self._open = {key: entry for key, entry in self._open.items() if now - entry.since < _MAX_AGE}
            if key := next((key for key, entry in self._open.items() if entry.digest == digest), None):
                return self._open.pop(key)
            key, tried_at = self._last.get(_thread_or_task(), ("", now))
            if key in self._open and self._open[key].digest.rest == digest.rest and now - tried_at < _MAX_LOOP_PAUSE:
                self._last[_thread_or_task()] = key, now
                raise RuntimeError(_NEW_TOKEN)
            return None

    def note_request(self) -> None:
        """The current thread or task sends a request, so its next one does not directly follow an earlier failure."""
        if self._last:
            with self._lock:
                self._last.pop(_thread_or_task(), None)

    def take_key(self, key: str) -> OpenKey | None:
        """The key is sent again, by a redirect or by its caller."""
        with self._lock:
            return self._open.pop(key, None)


# Not one for each transport: a retry loop may make a new client for each try.
UNANSWERED = PerProcess(Unanswered)


def _names_sender(field: str) -> bool:
    words = set(re.split(r"[^a-z0-9]", field.removeprefix(callers.COOKIE).lower()))
    others = words - _WORDS_OF_TRY
    return others == words or not others.isdisjoint(_WORDS_OF_SENDER) or callers.has_secret_word(others)


def _sender_in(authorization: str) -> str:
    """Returns what a renewed credential has in common with the last one. It is not verified, and only finds a key."""
    if signed := _SIGV4.match(authorization):
        return f"AWS4 {signed[1]}"
    token = _JWT.fullmatch(authorization)
    try:
        subject = token and identities.of_claims(json.loads(base64.urlsafe_b64decode(f"{token[1]}==")))
    except ValueError, RecursionError:
        subject = None
    return subject or authorization


def _thread_or_task() -> object:
    try:
        return asyncio.current_task() or threading.current_thread()
    except RuntimeError:
        return threading.current_thread()
