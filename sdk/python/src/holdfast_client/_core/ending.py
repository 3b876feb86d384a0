"""The facts about an attempt that has ended. The store decides from them what happens to its key."""

from collections.abc import Collection
from dataclasses import dataclass, field
from typing import Literal

from ..model import Disposition, Envelope, Headers
from . import wire

type WorkKind = Literal["job", "signed_webhook", "unverified_webhook"]

_MAX_RECEIVED_STATUSES = 64
# To the store an empty list means that of the policy. No attempt ends with this status.
_NO_STATUS = [100]


@dataclass(slots=True, kw_only=True)
class Ending:
    """The arguments of an End. proto/holdfast/v1/reservations.proto describes them, except for the last two."""

    kind: WorkKind | None = None
    response: Envelope | None = field(default=None, repr=False)
    other_headers: Headers = field(default=(), repr=False)
    unavailable: wire.Unavailable | None = None
    body_sha256: str | None = None
    exception: str | None = None
    interruption: Literal["timeout", "disconnect", "upload"] | None = None
    received_statuses: Collection[int] = ()
    may_continue: bool = False
    recoverable: bool = False
    disposition: Disposition | None = None
    on_failure: Literal["release", "lapse"] | None = None
    statuses: Collection[int] | None = None
    profile: str | None = None
    retention: float | None = None
    sender: wire.Json | None = None
    path: str | None = None
    grace: float = 0.0
    """Seconds that the lease lasts at least, if the key is left to lapse."""
    is_retried_at_once: bool = False
    """A queue delivers the job again now, so the rest of the lease would only delay it."""

    def members(self, lease: float) -> wire.Json:
        """`lease` is the time from now after which an unsettled key lapses."""
        members = {
            "kind": self.kind,
            "response": self.response and wire.encode_envelope(self.response),
            "other_headers": self.other_headers,
            "unavailable": self.unavailable,
            "body_sha256": self.body_sha256,
            "exception": self.exception,
            "interruption": self.interruption,
            "received_statuses": _valid(self.received_statuses)[-_MAX_RECEIVED_STATUSES:],
            "may_continue": self.may_continue,
            "lease_ms": wire.millis(lease),
            "recoverable": self.recoverable,
            "disposition": self.disposition,
            "on_failure": self.on_failure,
            "statuses": None if self.statuses is None else _valid(self.statuses) or _NO_STATUS,
            "profile": self.profile,
            "retention_ms": self.retention and wire.millis(self.retention),
            "sender": self.sender,
            "path": self.path,
        }
        return {name: value for name, value in members.items() if value}


def _valid(statuses: Collection[int]) -> list[int]:
    return sorted({status for status in statuses if 100 <= status <= 599})
