"""Remembers a 307 or 308, so that a retry at the first address is redirected again.

The redirect releases the key, and the request that follows it takes the key for another address. A retry at the first
address then differs from that request. The redirect is therefore stored under a child key, with its own request.
"""

import contextlib
from dataclasses import replace

from .._core.grant import GrantState
from .._core.store import Reservation, Reserved, Store
from ..errors import StoreError
from ..keys import child_key
from ..model import Envelope, Headers, Replay
from . import problems
from .engine import Admitted
from .rules import REDIRECTS


async def remember(admitted: Admitted, reservation: Reservation, status: int, headers: Headers, until: float) -> None:
    """Stores the redirect of a request, if the store does so before `until`."""
    rules, store = admitted.endpoint.rules, admitted.endpoint.shared.store
    lines = [(name.lower(), value) for name, value in headers if not name.lower().startswith("content-")]
    stored = Envelope(status, b"", [line for line in lines if line[0] == "location" or rules.stores_header(line[0])])
    if (left := until - store.runtime.now()) <= 0:
        return
    with contextlib.suppress(StoreError):
        grant = (await store.reserve_in_place(_of_redirect(admitted, reservation), left)).outcome
        if isinstance(grant, GrantState):
            await grant.complete(stored, rules.given.retention, until - store.runtime.now())


async def recall(store: Store, admitted: Admitted, reservation: Reservation) -> Reserved | None:
    """Returns the replay of the redirect that this request got before, if there is one. Raises `StoreError`."""
    child = _of_redirect(admitted, reservation)
    try:
        # A Reserve alone would leave a record for every reused key.
        record = await store.lookup(child.tenant, child.key)
        if record is None or record.state != "completed":
            return None
        reserved = await store.reserve_in_place(child)
    except StoreError as error:
        # After a restore every absent key gets grant-unknown, which must not turn the refusal into a 500.
        if error.code in (problems.NOT_COMPARABLE.code, "grant-unknown"):
            return None
        raise
    outcome = reserved.outcome
    if isinstance(outcome, GrantState):
        await outcome.try_release()
    return reserved if isinstance(outcome, Replay) and outcome.envelope.status in REDIRECTS else None


def _of_redirect(admitted: Admitted, reservation: Reservation) -> Reservation:
    path = admitted.head.target.partition("?")[0]
    key = child_key(reservation.key, f"redirect {path}")
    return replace(reservation, key=key, wait=0.0, repeatable=True, kind=None)
