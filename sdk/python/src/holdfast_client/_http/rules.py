"""Rules of an endpoint: the store's contract, with the overrides of the middleware."""

import re
from collections.abc import Collection
from dataclasses import dataclass, replace
from typing import Literal

from ..model import Contract

type Stage = Literal["off", "observe", "optional", "required", "strict"]
type Profile = Literal["default", "ietf", "stripe", "oasis"]
type WebhookKind = Literal["signed", "unverified"]
type Ending = Literal["stored", "stored_failure", "refused", "released", "failed", "lapses"]
"""What happens to a key. `stored_failure`: stored, and marked as an unknown outcome. `refused`: stored for the caller's
credentials only. `failed`: the lease ends at once. `lapses`: it runs out."""

MAX_BODY_BYTES = 1024 * 1024
REDIRECTS = (307, 308)
RECORDED = ("stored", "stored_failure", "refused")
# They refuse the form of a message, before any handler, and the client sends it again in another form.
_OF_FORM = frozenset({*REDIRECTS, 407, 411, 415, 417, 421, 425, 426, 428, 431})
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
_SUCCESSES = range(200, 300)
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


def is_failure(status: int) -> bool:
    # Timeout middleware answers 408 after the handler has begun.
    return status >= 500 or status == 408


def is_never_stored(name: str) -> bool:
    return name in _NEVER_STORED or name.startswith(_OWN_PREFIXES)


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
            executed; with `lapse` the lease expires, and the policy decides.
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
        self.regrants = known.on_lapse == "regrant" or (known.hold_by_default and rules.repeatable)
        self._holds_by_default = known.hold_by_default and not self.regrants
        self.stage: Stage = rules.stage or known.stage
        self.profile: Profile = rules.profile
        self.key_header = key_header(rules.profile)
        self.fails_open = (rules.fail or known.fail) == "open" and self.stage != "strict"
        self.window = _first(rules.retention, known.retention)
        self.max_response_bytes = _first(rules.max_response_bytes, known.max_body_bytes)
        self.fingerprint_headers = contract.fingerprint_headers if contract else None
        self.client_header = known.client_header
        self._statuses = _first(rules.statuses, known.statuses)
        self._headers = known.headers if rules.headers is None else {name.lower() for name in rules.headers}

    @property
    def stores_exceptions(self) -> bool:
        """Whether an exception is stored as a 500. Otherwise its key lapses."""
        return self._holds_by_default and self.given.on_failure is None and self._statuses is None

    def ending(self, status: int, *, has_retry_after: bool, has_credentials: bool, is_grpc: bool = False) -> Ending:
        """Returns what happens to a key whose request was answered so. No list of statuses applies to gRPC."""
        listed = self._listed(is_grpc)
        if listed is None or status not in listed:
            if status in _OF_FORM or (has_retry_after and (400 <= status < 500 or status == 503)):
                return "released"
            if is_failure(status):
                return self.after_failure(status, is_grpc=is_grpc)
            if status < 200 or (status < 400 and listed is not None):
                return "lapses"
            # A sender retries after any status, so handlers choose theirs freely. But a forgery must not hold an id.
            if self.webhook == "signed" or (self.webhook and status not in (401, 403)):
                return self.after_failure(status)
            if listed is not None:
                return "released"
        if is_failure(status):
            return "stored_failure"
        if status == 402 and self.profile == "stripe":
            return "stored"
        # Otherwise anyone could fill the store with refusals.
        if status == 401 and not has_credentials:
            return "released"
        return "refused" if 401 <= status <= 403 else "stored"

    def after_failure(self, status: int = 500, *, is_grpc: bool = False) -> Ending:
        """Returns the ending of a response that leaves open what was executed."""
        has_list = self._listed(is_grpc) is not None
        if self.profile == "stripe" and not has_list and status != 408:
            return "stored_failure"
        if self.given.on_failure:
            return "released" if self.given.on_failure == "release" else "lapses"
        if self.regrants:
            return "failed"
        return "stored_failure" if self._holds_by_default and not has_list else "lapses"

    def names_header(self, name: str) -> bool:
        return name in self._headers

    def stores_header(self, name: str) -> bool:
        # A body cannot be read without its type and encoding.
        is_named = name in self._headers or (_ALL_HEADERS in self._headers and not name.endswith(_CREDENTIALS))
        return (is_named or name in ("content-type", "content-encoding")) and not is_never_stored(name)

    def _listed(self, is_grpc: bool) -> Collection[int] | None:
        return None if is_grpc and not self.webhook else self._statuses


def _with_webhook_defaults(rules: Rules) -> Rules:
    """A sender retries whatever is no success, and none delivers an event again after 31 days."""
    return replace(
        rules,
        statuses=_first(rules.statuses, _SUCCESSES),
        retention=_first(rules.retention, 31 * _DAY),
        max_request_bytes=MAX_BODY_BYTES if isinstance(rules.max_request_bytes, _Default) else rules.max_request_bytes,
    )


def _first[T](value: T | None, default: T) -> T:
    return default if value is None else value
