"""Gives each receiver of a signed event its own key, although their endpoints have one name.

The first receiver has the key that all versions use. Before its handler runs, it writes an owner record under a child
key, with its mark as the fingerprint. A receiver that finds the mark of another goes on to the next key.
Marks cannot tell two receivers from one that has moved, so only the first run of an event is without the flag.
"""

from __future__ import annotations

import contextlib
from dataclasses import replace

from .._core.grant import GrantState
from .._core.store import Reservation, Reserved
from ..errors import StoreError
from ..model import Digest, Envelope, InProgress, Mismatch, OutcomeUnknown, Replay
from . import problems
from .engine import Endpoint
from .key_advice import CHANGES_KEYS
from .webhooks import Receiver, compare_marks, owner_key

_OWNER_ENDPOINT = "(webhook receivers)"
_ASSUMED = (
    "an event came again with another address or other secrets, and counts as a duplicate: "
    f"if these are two receivers, give each its own endpoint name. A new name {CHANGES_KEYS}: endpoint=%r"
)
_OTHER = (
    "an event may have run at another address with other secrets, so it runs as a possible duplicate: "
    "give each of two receivers its own endpoint name, or keep the old secret of one that has moved. "
    f"A new name {CHANGES_KEYS}: endpoint=%r"
)


class KeySearch:
    """Finds the key of one delivery. `run` raises `StoreError`."""

    def __init__(self, endpoint: Endpoint, receiver: Receiver) -> None:
        self._endpoint = endpoint
        self._store = endpoint.shared.store
        self._receiver = receiver

    async def run(self, first: Reservation, reserved: Reserved) -> tuple[Reservation, Reserved]:
        """`reserved` is the outcome of `first` without its wait. If all keys are taken, the result is a mismatch."""
        for key in self._receiver.candidate_keys():
            reservation = replace(first, key=key)
            if key != first.key:
                reserved = await self._store.reserve_in_place(replace(reservation, wait=0.0))
            if await self._leave_to_other(reservation, reserved):
                continue
            if isinstance(reserved.outcome, InProgress) and reservation.wait > 0:
                reserved = await self._store.reserve_in_place(reservation)
                if await self._leave_to_other(reservation, reserved):
                    continue
            return reservation, reserved
        return first, replace(reserved, outcome=Mismatch())

    async def may_have_run_elsewhere(self, grant: GrantState) -> bool:
        """Whether a grant needs the flag: another receiver, which may be this one after a move, has the event."""
        is_first = grant.key == next(self._receiver.candidate_keys())
        was_released = grant.granted.attempt > 1 and not grant.granted.possible_duplicate
        is_shared = not is_first or (was_released and await self.may_have_second_receiver(grant.tenant))
        if is_shared:
            self._endpoint.shared.warn_once(_OTHER, self._endpoint.name)
        return is_shared

    @property
    def second_key(self) -> str:
        _, second, *_ = self._receiver.candidate_keys()
        return second

    async def may_have_second_receiver(self, tenant: str) -> bool:
        try:
            return await self._store.lookup(tenant, self.second_key) is not None
        except StoreError:
            return True

    async def _leave_to_other(self, reservation: Reservation, reserved: Reserved) -> bool:
        """Returns whether the key is that of another receiver. Releases a grant that will not be used."""
        outcome = reserved.outcome
        if not isinstance(outcome, GrantState):
            return isinstance(outcome, Replay | InProgress | OutcomeUnknown) and await self._belongs_to_other(
                reservation
            )
        # An earlier attempt that may have run had the key first, even if its version wrote no owner record.
        is_unused = outcome.granted.attempt == 1 or not outcome.granted.possible_duplicate
        try:
            if (is_unused and await self._try_own(reservation)) or not await self._belongs_to_other(reservation):
                return False
        except StoreError as error:
            if self._endpoint.rules.fails_open and problems.is_outage(error):
                return False
            await outcome.try_release()
            raise
        await outcome.try_release()
        return True

    async def _try_own(self, reservation: Reservation) -> bool:
        key, mark = owner_key(reservation.key), Digest(self._receiver.mark)
        owner = Reservation(reservation.tenant, key, mark, _OWNER_ENDPOINT, fails_closed=reservation.fails_closed)
        outcome = (await self._store.reserve_in_place(owner)).outcome
        if isinstance(outcome, GrantState):
            # The record has the mark in any state.
            with contextlib.suppress(StoreError):
                await outcome.complete(Envelope(204), self._endpoint.rules.given.retention)
            return True
        if isinstance(outcome, Replay | Mismatch | InProgress | OutcomeUnknown):
            return isinstance(outcome, Replay)
        raise StoreError(problems.of_outcome(outcome).code, "the receiver of an event was not recorded", False, 1.0)

    async def _belongs_to_other(self, reservation: Reservation) -> bool:
        owner = await self._store.lookup(reservation.tenant, owner_key(reservation.key))
        result = compare_marks(self._receiver.mark, owner.fingerprint) if owner else "same"
        if result == "assumed":
            self._endpoint.shared.warn_once(_ASSUMED, self._endpoint.name)
        return result == "other"
