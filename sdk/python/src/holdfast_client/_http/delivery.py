"""Leaves the delivery of a webhook with the store, so that its event outlasts the retries of its sender."""

from dataclasses import dataclass, field

from .._core.store import Reservation
from ..errors import StoreError
from ..model import Envelope, Request
from .admission import kept_headers
from .engine import Admitted
from .envelopes import with_length

KEPT = with_length(Envelope(200, b"", [("idempotency-status", "kept")]))
"""The answer for a sender whose event the store has taken over."""


@dataclass(frozen=True, slots=True)
class Delivery:
    """A delivery whose whole body has arrived. Nothing is copied unless `keep` is called."""

    admitted: Admitted
    reservation: Reservation
    body: bytearray = field(repr=False)

    async def keep(self) -> bool:
        """Returns whether the sender gets `KEPT`. A failure is only logged: the sender still retries."""
        head, endpoint = self.admitted.head, self.admitted.endpoint
        if (headers := kept_headers(head.headers, self.admitted.id_header)) is None:
            return False
        request = Request(head.method, head.target, headers, bytes(self.body))
        try:
            return await endpoint.shared.store.keep(self.reservation, request, endpoint.shared.record_limit)
        except StoreError as error:
            endpoint.shared.log_failure(endpoint.name, "not-kept", error)
            return False
