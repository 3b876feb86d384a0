"""Rules of an endpoint: the store's contract, with the overrides of the middleware."""

import re
from collections.abc import Collection
from dataclasses import dataclass, replace
from typing import Literal

from ..model import Contract

type Stage = Literal["off", "observe", "optional", "required", "strict"]
type Profile = Literal["default", "ietf", "stripe", "oasis"]
type WebhookKind = Literal["signed", "unverified"]

MAX_BODY_BYTES = 1024 * 1024
HEADER_NAME = re.compile(r"[!#$%&'*+.^_`|~0-9A-Za-z-]+")
_ALL_HEADERS = "*"
# They belong to one connection, moment, caller or trace.
_NEVER_STORED = frozenset(
    """b3 connection content-length date keep-alive proxy-authenticate proxy-authorization proxy-connection server
    server-timing set-cookie set-cookie2 te traceparent tracestate trailer transfer-encoding uber-trace-id upgrade
    x-amzn-trace-id x-b3-flags x-b3-parentspanid x-b3-sampled x-b3-spanid x-b3-traceid
    x-cloud-trace-context x-correlation-id x-request-id""".split()
)
# Endings of headers that hand out a credential. Whoever may look up keys could act as the caller with one.
_CREDENTIALS = tuple(
    """access-token api-key api-token auth-token authorization csrf-token id-token jwt private-token refresh-token
    secret security-token session-id session-token set-cookie subject-token vault-token x-token xsrf-token""".split()
)
_OWN_PREFIXES = ("holdfast-", "idempotency-", "idempotent-", "repeatability-")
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
    on_lapse="hold",
    lease=30.0,
    retention=3 * _DAY,
    statuses=None,
    headers=frozenset({_ALL_HEADERS}),
    max_body_bytes=_DEFAULT_BODY_BYTES,
    fingerprint_headers=frozenset(),
    hold_by_default=True,
)


class _Default(int):
    """A number that the application has not set."""


_DEFAULT_REQUEST_BYTES = _Default(_DEFAULT_BODY_BYTES)


def key_header(profile: Profile) -> str:
    return "repeatability-request-id" if profile == "oasis" else "idempotency-key"


def is_never_stored(name: str) -> bool:
    return name in _NEVER_STORED or name.startswith(_OWN_PREFIXES)


def is_withheld(name: str) -> bool:
    """Whether a response header that is not stored also stays out of an End: a credential, or one of the protocol."""
    return name.endswith((*_CREDENTIALS, "set-cookie2")) or name.startswith(_OWN_PREFIXES)


@dataclass(frozen=True, slots=True, kw_only=True)
class Rules:
    """Overrides of the store's policy for an endpoint; `None` leaves a value to it. Raises `ValueError`.

    Attributes:
        stage: Which requests are protected.
        profile: The conventions of the clients.
        fail: Whether requests are refused (`closed`) or executed (`open`) while the store is unavailable.
        repeatable: The work is safe to repeat: after a failure or a crash the retry runs, as a possible duplicate.
            The severity `critical`, or a policy with `on_lapse = "hold"`, overrules it.
        shared_keys: All callers are one, so a key does not belong to the credentials and the host name that used it.
        on_failure: What happens to the key after a 5xx, a 408, or most webhook 4xx. `release` states that nothing was
            executed, which `critical` or a written `hold` overrules. With `lapse` the lease expires, and the policy
            decides.
        in_flight: The status of `in-progress`: 409 (`conflict`) or 423 (`locked`).
        lease: Seconds that an attempt may go without an extension.
        retention: Seconds for which a response is kept.
        wait: Seconds that a request waits for a running attempt of its key.
        work_limit: Seconds for which the lease of an execution is extended.
        statuses: The statuses that are stored.
        headers: The response headers that are stored. `*` stands for all but cookies and other credentials.
        max_request_bytes: The store compares this part of a request. The response to a longer one is not replayed.
        max_response_bytes: Of a longer response only the outcome is stored.
    """

    stage: Stage | None = None
    profile: Profile = "default"
    fail: Literal["open", "closed"] | None = None
    repeatable: bool = False
    shared_keys: bool = False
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
        for name in ("repeatable", "shared_keys"):
            # The text "false" from an environment variable would count as true.
            if not isinstance(value := getattr(self, name), bool):
                raise ValueError(f"{name} is {value!r}: write True or False")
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
        self.stage: Stage = rules.stage or known.stage
        self.profile: Profile = rules.profile
        self.key_header = key_header(rules.profile)
        self.fails_open = (rules.fail or known.fail) == "open" and self.stage != "strict"
        self.window = _first(rules.retention, known.retention)
        self.max_response_bytes = _first(rules.max_response_bytes, known.max_body_bytes)
        self.fingerprint_headers = contract.fingerprint_headers if contract else None
        self.client_header = known.client_header
        self._headers = known.headers if rules.headers is None else {name.lower() for name in rules.headers}

    def names_header(self, name: str) -> bool:
        return name in self._headers

    def stores_header(self, name: str) -> bool:
        # A body cannot be read without its type and encoding.
        is_named = name in self._headers or (_ALL_HEADERS in self._headers and not name.endswith(_CREDENTIALS))
        return (is_named or name in ("content-type", "content-encoding")) and not is_never_stored(name)


def _with_webhook_defaults(rules: Rules) -> Rules:
    """No sender delivers an event again after 31 days."""
    return replace(
        rules,
        retention=_first(rules.retention, 31 * _DAY),
        max_request_bytes=MAX_BODY_BYTES if isinstance(rules.max_request_bytes, _Default) else rules.max_request_bytes,
    )


def _first[T](value: T | None, default: T) -> T:
    return default if value is None else value
