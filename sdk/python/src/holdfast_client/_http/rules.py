"""Rules of an endpoint: the store's contract, with the overrides of the middleware."""

from __future__ import annotations

import re
from collections.abc import Collection
from dataclasses import dataclass, replace
from typing import Literal, TypeAlias, TypeVar

from ..model import Contract, Disposition

T = TypeVar("T")
Stage: TypeAlias = Literal["off", "observe", "optional", "required", "strict"]
Profile: TypeAlias = Literal["default", "ietf", "stripe", "oasis"]
WebhookKind: TypeAlias = Literal["signed", "unverified"]

MAX_BODY_BYTES = 1024 * 1024
REDIRECTS = (307, 308)
# Statuses with which a rate limiter, a proxy or a body parser turns a request away before its handler.
_TURNED_AWAY = (407, 411, 415, 417, 421, 425, 426, 428, 429, 431)
HEADER_NAME = re.compile(r"[!#$%&'*+.^_`|~0-9A-Za-z-]+")
_STORED_HEADERS = """access-control-allow-credentials access-control-allow-origin access-control-expose-headers
    cache-control content-disposition content-encoding content-language content-type etag last-modified link location
    vary"""
# They belong to one connection, moment, caller or trace.
_NEVER_STORED = frozenset(
    """b3 connection content-length date keep-alive proxy-authenticate proxy-authorization proxy-connection server
    server-timing set-cookie set-cookie2 te traceparent tracestate trailer transfer-encoding uber-trace-id upgrade
    www-authenticate x-amzn-trace-id x-b3-flags x-b3-parentspanid x-b3-sampled x-b3-spanid x-b3-traceid
    x-cloud-trace-context x-correlation-id x-request-id""".split()
)
_OWN_PREFIXES = ("holdfast-", "idempotency-", "idempotent-", "repeatability-")
# The client sends the same key again: later, or after it has done what is requested.
_UNSTORED = frozenset({307, 308, 401, 402, 403, 407, 408, 409, 411, 412, 415, 417, 421, 423, 425, 426, 428, 429, 431})
_DEFAULT_STATUSES = frozenset(range(200, 500)) - _UNSTORED
_STRIPE_STATUSES = _DEFAULT_STATUSES | {402, *range(500, 600)}
_DEFAULT_BODY_BYTES = 256 * 1024
_DAY = 86_400.0
_CHOICES = {
    "stage": (None, "off", "observe", "optional", "required", "strict"),
    "profile": ("default", "ietf", "stripe", "oasis"),
    "fail": (None, "open", "closed"),
    "on_failure": (None, "release", "lapse"),
    "in_flight": ("conflict", "locked"),
}
_BOUNDS = {
    "lease": (0.05, 3600),
    "retention": (1, 400 * _DAY),
    "wait": (0, 60),
    "work_limit": (0, 400 * _DAY),
    "max_request_bytes": (0, MAX_BODY_BYTES),
    "max_response_bytes": (0, MAX_BODY_BYTES),
}

UNKNOWN_CONTRACT = Contract(
    policy=None,
    revision=0,
    severity="high",
    stage="optional",
    consistency="home",
    fail="closed",
    on_lapse="regrant",
    lease=30.0,
    retention=3 * _DAY,
    statuses=None,
    headers=frozenset(_STORED_HEADERS.split()),
    max_body_bytes=_DEFAULT_BODY_BYTES,
    fingerprint_headers=frozenset(),
)


class _Default(int):
    """A number that the application has not set."""


_DEFAULT_REQUEST_BYTES = _Default(_DEFAULT_BODY_BYTES)


def is_never_stored(name: str) -> bool:
    return name in _NEVER_STORED or name.startswith(_OWN_PREFIXES)


@dataclass(frozen=True, slots=True, kw_only=True)
class Rules:
    """Overrides of the store's policy for an endpoint; `None` leaves a value to it. Raises `ValueError`.

    Attributes:
        stage: Which requests are protected.
        profile: The conventions of the clients.
        fail: Whether requests are refused (`closed`) or executed (`open`) while the store is unavailable.
        on_failure: What happens to the key after a 5xx, a 408, or most webhook 4xx. `release` states that nothing was
            executed; with `lapse` the lease expires. Default: under `on_lapse = "regrant"` the retry runs at once, as
            a possible duplicate; else `lapse`.
        in_flight: The status of `in-progress`: 409 (`conflict`) or 423 (`locked`).
        lease: Seconds that an attempt may go without an extension.
        retention: Seconds for which a response is kept.
        wait: Seconds that a request waits for a running attempt of its key.
        work_limit: Seconds for which the lease of an execution is extended.
        statuses: The statuses that are stored.
        headers: The response headers that are stored.
        max_request_bytes: Of a longer request only this part is compared, and its response is not replayed.
        max_response_bytes: Of a longer response only the outcome is stored.
    """

    stage: Stage | None = None
    profile: Profile = "default"
    fail: Literal["open", "closed"] | None = None
    on_failure: Literal["release", "lapse"] | None = None
    in_flight: Literal["conflict", "locked"] = "conflict"
    lease: float | None = None
    retention: float | None = None
    wait: float = 10.0
    work_limit: float = 300.0
    statuses: Collection[int] | None = None
    headers: Collection[str] | None = None
    max_request_bytes: int = _DEFAULT_REQUEST_BYTES
    max_response_bytes: int | None = None

    def __post_init__(self) -> None:
        for name, choices in _CHOICES.items():
            if (value := getattr(self, name)) not in choices:
                raise ValueError(f"{name} is {value!r}: write one of {', '.join(filter(None, choices))}")
        for name, (least, most) in _BOUNDS.items():
            if (value := getattr(self, name)) is not None and not least <= value <= most:
                raise ValueError(f"{name} is {value}: write {least} to {most}")
        if isinstance(self.headers, str) or len(self.headers or ()) > 128:
            raise ValueError("headers is not a list of at most 128 names")
        for name in self.headers or ():
            if not HEADER_NAME.fullmatch(name):
                raise ValueError(f"{name!r} is not a header name: write one such as location")
            if is_never_stored(name.lower()) and name.lower() != "set-cookie":
                raise ValueError(f"{name} is never stored: it belongs to one connection, moment, caller or trace")


class EffectiveRules:
    """What applies to one request. `contract` is `None` while it is unknown."""

    def __init__(self, rules: Rules, contract: Contract | None, webhook: WebhookKind | None = None) -> None:
        if webhook:
            rules = _with_webhook_defaults(rules)
        known = contract or UNKNOWN_CONTRACT
        self.given = rules
        self.webhook = webhook
        self.regrants = known.on_lapse == "regrant"
        self.stage: Stage = rules.stage or known.stage
        self.profile: Profile = rules.profile
        self.key_header = "repeatability-request-id" if rules.profile == "oasis" else "idempotency-key"
        self.fails_open = (rules.fail or known.fail) == "open" and self.stage != "strict"
        self.window = _first(rules.retention, known.retention)
        self.max_response_bytes = _first(rules.max_response_bytes, known.max_body_bytes)
        self.fingerprint_headers = contract.fingerprint_headers if contract else None
        self.client_header = known.client_header
        releases_failures = rules.on_failure == "release" if rules.on_failure else self.regrants
        self.after_failure: Disposition = "released" if releases_failures else "lapses"
        of_profile = _STRIPE_STATUSES if rules.profile == "stripe" else _DEFAULT_STATUSES
        self._statuses = _first(rules.statuses, _first(known.statuses, of_profile))
        self._headers = known.headers if rules.headers is None else {name.lower() for name in rules.headers}

    def disposition(self, status: int) -> Disposition:
        """Returns what happens to a key whose request was answered with this status."""
        if status in self._statuses:
            return "stored"
        if self.is_failure(status):
            return self.after_failure
        return "released" if status in REDIRECTS or 400 <= status <= 499 else "lapses"

    def is_failure(self, status: int) -> bool:
        """Whether a status that is not stored leaves open what was executed."""
        if self.webhook and 400 <= status <= 499 and status not in _TURNED_AWAY:
            # A sender retries after any status, so handlers choose theirs freely. But a forgery must not hold an id.
            return self.webhook == "signed" or status not in (401, 403)
        # Timeout middleware answers 408 after the handler has begun.
        return status == 408 or 500 <= status <= 599

    def names_header(self, name: str) -> bool:
        return name in self._headers

    def stores_header(self, name: str) -> bool:
        # A body cannot be read without its type and encoding.
        return (name in ("content-type", "content-encoding") or name in self._headers) and not is_never_stored(name)


def _with_webhook_defaults(rules: Rules) -> Rules:
    """A sender retries whatever is no success, and none delivers an event again after 31 days."""
    return replace(
        rules,
        statuses=_first(rules.statuses, range(200, 300)),
        retention=_first(rules.retention, 31 * _DAY),
        max_request_bytes=MAX_BODY_BYTES if isinstance(rules.max_request_bytes, _Default) else rules.max_request_bytes,
    )


def _first(value: T | None, default: T) -> T:
    return default if value is None else value
