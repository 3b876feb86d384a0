"""Responses that do not come from the application: problems (RFC 9457), each with a page in the error reference."""

import math
import re
from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import NamedTuple

from .. import model
from ..errors import StoreError
from .envelopes import Outcome
from .rules import EffectiveRules

PAGES = "/errors/"
CHALLENGE = 'Bearer realm="api"'


class _Facts(NamedTuple):
    status: int
    title: str
    retryable: bool = False
    should_retry: bool | None = None
    rejected: bool = False


_CATALOG = {
    "key-missing": _Facts(400, "The idempotency key is missing", rejected=True),
    "key-invalid": _Facts(400, "The idempotency key is not valid", rejected=True),
    "signature-invalid": _Facts(400, "The signature of the webhook is not valid"),
    "tenant-missing": _Facts(401, "The tenant of the request is unknown"),
    "request-unreadable": _Facts(400, "The request cannot be read", True),
    "request-timeout": _Facts(408, "The request did not arrive in time", True),
    "key-reused": _Facts(409, "The idempotency key was used for another request", False, False, True),
    "request-not-comparable": _Facts(409, "The request cannot be compared with the key's first one", False, False),
    "other-caller": _Facts(409, "The idempotency key was used by another caller", False, False),
    "in-progress": _Facts(409, "The same request is being executed", True, True),
    "outcome-unknown": _Facts(409, "It is not known whether an earlier attempt was executed", False, False),
    "in-doubt": _Facts(503, "A failed region may have executed the request", True),
    "superseded": _Facts(503, "This region is behind", True),
    "store-unavailable": _Facts(503, "The store is not available", True),
    "store-refused": _Facts(500, "The store rejects the call of the service", False, False),
    "handler-failed": _Facts(500, "The service has failed to execute the request", False, False),
    "key-expired": _Facts(400, "The idempotency key is older than the retention", rejected=True),
    "rate-limited": _Facts(429, "Too many new keys at a time", True),
    "quota-exceeded": _Facts(429, "A quota of stored keys is used up", True),
    "replay-unavailable": _Facts(409, "The request was executed, and its response is not stored", False, False),
    "gateway-overloaded": _Facts(503, "The service has too many requests", True),
    "body-consumed": _Facts(500, "The request body was read before it could be compared", False, False),
    "saga-suspended": _Facts(503, "The operation is suspended", True, True),
    "saga-refused": _Facts(422, "The operation was refused and undone"),
    "compensation-failed": _Facts(500, "The operation was refused and could not be undone"),
}
_PROFILE_STATUSES = {
    ("key-reused", "ietf"): 422,
    ("key-reused", "stripe"): 400,
    ("key-reused", "oasis"): 400,
    ("key-expired", "oasis"): 412,
}


@dataclass(frozen=True, slots=True)
class Refusal:
    """Why a request gets no response of the application."""

    code: str
    detail: str
    retry_after: float | None = None
    headers: model.Headers = ()
    members: Mapping[str, object] = field(default_factory=dict[str, object])
    status: int | None = None

    def response(
        self, rules: EffectiveRules | None, epoch: str | None = None, pages: str = PAGES, challenge: str = CHALLENGE
    ) -> model.Envelope:
        facts, profile = _CATALOG[self.code], rules.profile if rules else "default"
        status = self.status or _PROFILE_STATUSES.get((self.code, profile), facts.status)
        if self.code == "in-progress" and rules and rules.given.in_flight == "locked":
            status = 423
        problem: dict[str, object] = {"type": pages + self.code, "title": facts.title, "status": status}
        problem |= {"detail": self.detail, "code": self.code, "retryable": facts.retryable, **self.members}
        if profile == "stripe":
            problem["error"] = self._stripe_error(status)
        headers = {
            "content-type": "application/problem+json",
            "retry-after": None if self.retry_after is None else str(math.ceil(self.retry_after)),
            "stripe-should-retry": None if facts.should_retry is None else str(facts.should_retry).lower(),
            "holdfast-epoch": epoch,
            "repeatability-result": "rejected" if facts.rejected and profile == "oasis" else None,
            "link": f'<{pages}{self.code}>; rel="describedby"' if self.code == "key-missing" else None,
            "www-authenticate": challenge if self.code == "tenant-missing" else None,
        }
        lines = [(name, value) for name, value in headers.items() if value is not None]
        return model.Envelope(status, model.compact_json(problem), (*lines, *self.headers))

    def _stripe_error(self, status: int) -> dict[str, str]:
        kind = "api_error" if status >= 500 else "invalid_request_error"
        return {
            "type": "idempotency_error" if self.code == "key-reused" else kind,
            "code": "idempotency_key_in_use" if self.code == "in-progress" else self.code,
            "message": self.detail,
        }


KEY_MISSING = Refusal(
    "key-missing",
    "this request needs an idempotency key and has none: send a new key for each operation, "
    "and the same one for its retries",
)
# Equal protobuf messages can have other bytes, so the usual advice to take a new key could repeat the effect.
MESSAGE_REUSED = Refusal(
    "key-reused",
    "the key was used for a message with other bytes. If this is a retry, the message was serialized differently, "
    "as happens with map fields: send the first bytes again, or serialize deterministically. "
    "With a new key the operation may be executed twice",
)
TENANT_MISSING = Refusal("tenant-missing", "the tenant of this request is unknown: send it with credentials")
REQUEST_UNREADABLE = Refusal("request-unreadable", "the request body ended early: send the request again")
OTHER_CALLER = Refusal(
    "other-caller",
    "the key was first used with other credentials or another host name, and that request may have been executed: "
    "if it was yours, look up its result, and do not send it again under a new key",
)
NOT_COMPARABLE = Refusal(
    "request-not-comparable",
    "this request cannot be compared with the first one of its key, so it may be another request. "
    "It was not executed: send it the same way as the first one",
)
KEY_EXPIRED = Refusal(
    "key-expired",
    "the key is older than the retention, so it is unknown whether it was executed before. "
    "The request was not executed now",
)
OVERLOADED = Refusal(
    "gateway-overloaded",
    "this gateway has too many requests in progress. The request was not executed: retry later",
    1.0,
)
BODY_CONSUMED = Refusal(
    "body-consumed",
    "the request body was read before it reached the idempotency middleware. The request was not executed: "
    "mount the middleware before the body parser",
)


def key_missing(place: str) -> Refusal:
    return Refusal("key-missing", f"{KEY_MISSING.detail}. The key is {place}")


def request_timeout(limit: float) -> Refusal:
    return Refusal("request-timeout", f"the request body did not arrive within {round(limit * 1000)} ms")


def store_unavailable(detail: str, retry_after: float) -> Refusal:
    return Refusal("store-unavailable", f"{detail}. The request was not executed: retry with the same key", retry_after)


def store_refused(detail: str) -> Refusal:
    return Refusal("store-refused", f"the store rejects the call of this service: {detail}")


def handler_failed(status: int | None = None, headers: model.Headers = ()) -> Refusal:
    detail = (
        "the service failed while it executed this request, and the work may have happened: "
        "look up its result before you send it again under a new key"
    )
    return Refusal("handler-failed", detail, headers=headers, status=status)


def replay_unavailable(outcome: Outcome, *, is_request_partial: bool = False) -> Refusal:
    why = "its response was too large, is not kept by policy, or was erased"
    if is_request_partial:
        why = "is longer than max_request_bytes, so its response was not stored"
    elif outcome.reason == "streaming":
        why = "its response was streamed, not stored"
    detail = f"the request was executed with status {outcome.status}, and {why}: do not send it again"
    members = {"reason": outcome.reason, "response": {"status": outcome.status, "sha256": outcome.sha256}}
    if outcome.is_sealed:
        # The status of a seal was never sent by the service.
        detail = (
            "a request with this key was executed, and an operator sealed the key because its response was lost: "
            "do not send it again, and ask the service for the result"
        )
        return Refusal("replay-unavailable", detail, members={**members, "sealed": True})
    return Refusal("replay-unavailable", detail, members=members)


def of_outcome(outcome: model.NotGranted) -> Refusal:
    match outcome:
        case model.OtherCaller():
            return OTHER_CALLER
        case model.Mismatch():
            return Refusal("key-reused", "the key was used for another request: use a new key for a new operation")
        case model.InProgress(retry_after):
            detail = "the same request has begun, and its outcome is not known yet: keep the key, and retry with it"
            return Refusal("in-progress", detail, retry_after)
        case model.OutcomeUnknown(attempt):
            detail = (
                f"attempt {attempt} may have been executed, and its outcome is unknown: this is not a failure. "
                "Keep the key, and check for the effect, or wait until the outcome is resolved"
            )
            return Refusal("outcome-unknown", detail)
        case model.InDoubt(retry_after):
            detail = (
                "an earlier request with this key may have been executed by a region that has failed, or before the "
                "store lost data. This request was not executed: retry with the same key until that region returns "
                "or is declared lost, or an operator runs `holdfast ctl accept-loss`. Use a new key only if this "
                "operation was never sent before"
            )
            return Refusal("in-doubt", detail, retry_after)
        case model.Superseded(epoch):
            detail = (
                f"this region is in epoch {epoch}, which is older than that of the key. "
                "The request was not executed: retry with the same key in another region"
            )
            return Refusal("superseded", detail, 0.0)
        case model.Expired():
            return KEY_EXPIRED
        case model.Limited():
            return _limited(outcome)


def of_error(error: StoreError) -> Refusal:
    """Addresses and settings in the error are for the operator, and stay out of the response."""
    if error.code == "key-invalid":
        return Refusal("key-invalid", error.message)
    if error.code == NOT_COMPARABLE.code:
        return NOT_COMPARABLE
    if error.code == "client-overloaded":
        return OVERLOADED
    # Refused credentials are no outage, even if an earlier send of the call had no response.
    if (error.retry_after is None and error.definite) or error.is_access_denied:
        return store_refused(error.code)
    detail = "the store is overloaded" if error.code == "overloaded" else f"the store did not respond ({error.code})"
    if error.code in ("status-foreign", "answer-unknown") and error.retry_after is not None:
        detail = f"something other than the store answered ({error.code})"
    return store_unavailable(detail, max(error.retry_after or 0, 1.0))


def is_outage(error: StoreError) -> bool:
    """An overload is no outage: the store can still show whether a key is in use."""
    # With a wrong address, every request would run unprotected, and nobody would notice.
    if error.code == "status-foreign" and error.definite:
        return False
    return error.code != "overloaded" and of_error(error).code == "store-unavailable"


def _limited(limited: model.Limited) -> Refusal:
    name, quotable = model.compact_json(limited.limit).decode(), re.sub(r'[^ -~]|["\\]', "", limited.limit)
    headers = [("ratelimit", f'"{quotable}";r=0;t={math.ceil(limited.retry_after)}')]
    if limited.quota is not None:
        window = "" if limited.window is None else f";w={limited.window}"
        headers.append(("ratelimit-policy", f'"{quotable}";q={limited.quota}{window}'))
    if limited.limit.endswith(("-keys", "-bytes")) or limited.limit == "endpoints":
        detail = f"the quota {name} is used up: retry later, or request a higher quota"
        return Refusal("quota-exceeded", detail, limited.retry_after, headers)
    return Refusal("rate-limited", f"the limit {name} allows no new key now: retry later", limited.retry_after, headers)
