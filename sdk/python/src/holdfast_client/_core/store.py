"""The calls of the store's API."""

import os
import time
from dataclasses import dataclass, replace
from typing import Any
from urllib.parse import quote, urlencode

from .. import keys, model
from .._http.callers import Sender
from .._traffic.reporter import Reporters
from ..errors import StoreError
from . import wire
from .caller import Answer, Call, Caller
from .ending import WorkKind
from .grant import GrantState
from .local_endpoints import LocalEndpoints
from .recent_completions import RecentCompletions
from .runtime import PerProcess
from .trail import Trail
from .view import parse_epoch
from .withdrawals import Withdrawals

_NONCE_BYTES = 16
# The name under which the store pauses this process, if its attempts keep ending as held.
_WORKER = PerProcess(lambda: os.urandom(8).hex())


@dataclass(slots=True)
class Reservation:
    """The arguments of a Reserve."""

    tenant: str
    key: str
    request: model.Request | model.Digest
    endpoint: str | None = None
    lease: float | None = None
    wait: float = 0.0
    client_version: str = ""
    fails_closed: bool = False
    """Nothing is executed if the call fails, so a grant that the call leaves behind can be released."""
    repeatable: bool = False
    sender: Sender | None = None
    """Who has sent a request. The key belongs to that caller, unless it is `shared`."""
    shared: bool = False
    correlation_id: str | None = None
    kind: WorkKind | None = None
    """Set if a queue or a sender delivers the work again after a refusal."""


@dataclass(slots=True)
class Reserved:
    """The outcome of a Reserve, and the header `Holdfast-Epoch` that came with it."""

    outcome: GrantState | model.Replay | model.NotGranted
    epoch: str | None
    earlier_were_definite: bool


class Store:
    """Every method raises `StoreError` if its call has no outcome."""

    def __init__(self, caller: Caller) -> None:
        self.caller = caller
        self.runtime = caller.runtime
        self.reporters = Reporters(caller)
        self._local_endpoints = LocalEndpoints()
        self._recent = PerProcess(lambda: RecentCompletions(caller))
        self._withdrawals = PerProcess(lambda: Withdrawals(caller))

    async def reserve(self, reservation: Reservation) -> Reserved:
        """Reserves a key. If the caller is cancelled, the call goes on, and its grant is released."""
        return await self.runtime.detach(lambda: self.reserve_in_place(reservation), lambda r: _abandon(r.outcome))

    async def reserve_in_place(
        self,
        reservation: Reservation,
        deadline: float | None = None,
        *,
        is_new_request: bool = False,
        trail: Trail | None = None,
    ) -> Reserved:
        """Reserves a key for a caller that is not cancelled. One that fails open passes a `trail`, for the gate."""
        tenant, key = reservation.tenant, reservation.key
        call = Call(
            "/v1/reserve",
            # In a variable, the caller's headers would be in error reports.
            self._members(reservation),
            (tenant, key),
            reservation.wait,
            deadline,
            is_reserve=True,
            is_local=self._local_endpoints.has(tenant, reservation.endpoint),
            is_new_request=is_new_request,
        )
        were_definite = True
        try:
            answer = await self._send_reserve(call, trail)
            if isinstance(answer.value, model.OtherCaller) and answer.value.digest_fields and reservation.sender:
                were_definite = answer.earlier_were_definite
                reservation.sender.add_joint_digest(answer.value.digest_fields)
                call = replace(call, body={**(call.body or {}), "sender": reservation.sender.members})
                answer = await self._send_reserve(call, trail)
        except StoreError as error:
            if reservation.fails_closed and not (error.definite and were_definite):
                self._withdrawals.get().add(call)
            raise
        outcome, were_definite = answer.value, were_definite and answer.earlier_were_definite
        if isinstance(outcome, wire.Granted):
            self._local_endpoints.record_grant(tenant, reservation.endpoint, outcome)
            outcome = self._grant(tenant, key, outcome, answer.sent_at, None if were_definite else call)
        elif reservation.fails_closed and not were_definite and not isinstance(outcome, model.Replay):
            # An outcome such as in_doubt says nothing about an earlier send that was lost.
            self._withdrawals.get().add(call)
        return Reserved(outcome, answer.reply.headers.get("holdfast-epoch"), were_definite)

    async def keep(self, reservation: Reservation, delivery: model.Request, deadline: float) -> bool:
        """Reports a delivery that has not completed its key. Returns whether the store has taken its event over."""
        reserve = {name: value for name, value in self._members(reservation).items() if value is not None}
        body = {"reserve": reserve, "delivery": wire.encode_request(delivery)}
        key = (reservation.tenant, reservation.key)
        call = Call("/v1/keep", body, key, deadline=deadline, is_background=True, is_single=True)
        return (await self.caller.call(call, wire.is_acknowledged)).value

    async def begin(self, reservation: Reservation) -> tuple[str, Reserved | StoreError]:
        """Reserves a new tagged key. One that is in doubt, though certainly never granted, gets the newer epoch."""
        while True:
            try:
                reserved = await self.reserve(reservation)
            except StoreError as error:
                return reservation.key, error
            tagged, epoch = keys.parse_key(reservation.key), parse_epoch(reserved.epoch)
            is_unused = isinstance(reserved.outcome, model.InDoubt) and reserved.earlier_were_definite
            if not (is_unused and tagged and epoch and tagged.mint_epoch < epoch[2]):
                return reservation.key, reserved
            reservation = replace(reservation, key=str(replace(tagged, mint_epoch=epoch[2])))

    def mint_key(self, tenant: str, home: str) -> str:
        key, view = keys.TaggedKey.mint(home, 0, time.time_ns() // 1_000_000, os.urandom(10)), self.caller.view
        return str(replace(key, mint_epoch=view.epoch(home, view.partition(tenant, str(key)))))

    async def claim(
        self, tenant: str, key: str, worker: str, lease: float | None, *, include_released: bool
    ) -> GrantState | model.NotClaimable | model.Limited:
        body = {
            "tenant": tenant,
            "key": key,
            "worker": worker,
            "nonce": os.urandom(_NONCE_BYTES).hex(),
            "lease_ms": None if lease is None else wire.millis(lease),
            "include_released": include_released or None,
        }

        async def claim() -> GrantState | model.NotClaimable | model.Limited:
            answer = await self.caller.call(Call("/v1/claim", body, (tenant, key)), wire.claim_outcome)
            outcome = answer.value
            return self._grant(tenant, key, outcome, answer.sent_at) if isinstance(outcome, wire.Granted) else outcome

        return await self.runtime.detach(claim, _abandon)

    async def resolve_not_executed(
        self, tenant: str, key: str, last: model.FencingToken, actor: str, reason: str
    ) -> bool:
        body = {
            "tenant": tenant,
            "key": key,
            "fencing": last._asdict(),
            "verdict": "not_executed",
            "actor": actor,
            "reason": reason,
        }
        return (await self.caller.call(Call("/v1/resolve", body, (tenant, key)), wire.is_current)).value

    async def lookup(self, tenant: str, key: str) -> model.Record | None:
        call = Call(f"/v1/keys/{_segment(tenant)}/{_segment(key)}", key=(tenant, key))
        try:
            return (await self.caller.call(call, wire.record)).value
        except StoreError as error:
            if error.code == "key-unknown":
                return None
            raise

    async def key_page(
        self, tenant: str, state: str | None, endpoint: str | None, after: str | None, limit: int | None = None
    ) -> tuple[list[model.KeySummary], str | None]:
        if state == "held":
            raise ValueError(
                'the filter "held" is gone: call list_keys_in_progress for the keys that are in_progress, '
                'or pass "outcome_unknown" for those that are held for an operator'
            )
        target = _target(f"/v1/keys/{_segment(tenant)}", state=state, endpoint=endpoint, after=after, limit=limit)
        return (await self.caller.call(Call(target, is_regional=True), wire.key_page)).value

    async def watch(self, tenant: str, after: str | None, wait: float) -> model.Changes:
        target = _target("/v1/watch", tenant=tenant, after=after)
        call = Call(target, wait=0 if after is None else wait, is_watch=True, is_regional=True)
        return (await self.caller.call(call, wire.changes)).value

    async def contract(
        self,
        tenant: str,
        endpoint: str,
        known: tuple[model.Contract, str | None] | None = None,
        deadline: float | None = None,
    ) -> tuple[model.Contract, str | None]:
        """Returns the contract and its entity tag; `known` if that is still current."""
        target = _target("/v1/contract", tenant=tenant, endpoint=endpoint)
        call = Call(target, etag=known[1] if known else None, deadline=deadline)
        answer = await self.caller.call(
            call, lambda fields: known[0] if known and not fields else wire.contract(fields)
        )
        is_local = answer.value.consistency == "local" and answer.value.on_lapse != "hold"
        self._local_endpoints.record(tenant, endpoint, is_local=is_local)
        return answer.value, answer.reply.headers.get("etag", call.etag)

    async def conflict_page(self, tenant: str | None, after: str | None) -> tuple[list[model.Conflict], str | None]:
        call = Call(_target("/v1/conflicts", tenant=tenant, after=after), is_regional=True)
        return (await self.caller.call(call, wire.conflict_page)).value

    async def take_conflict(self, conflict_id: str, worker: str, instead_of: str | None) -> None:
        body = {"id": conflict_id, "worker": worker, "instead_of": instead_of}
        await self.caller.call(Call("/v1/conflicts/take", body), dict)

    async def close_conflict(self, conflict_id: str, worker: str, reason: str, *, compensated: bool) -> None:
        body = {"id": conflict_id, "worker": worker, "reason": reason, "compensated": compensated}
        await self.caller.call(Call("/v1/conflicts/close", body), dict)

    def _members(self, reservation: Reservation) -> dict[str, Any]:
        return wire.encode_fingerprint(reservation.request) | {
            "tenant": reservation.tenant,
            "key": reservation.key,
            "endpoint": reservation.endpoint,
            "nonce": os.urandom(_NONCE_BYTES).hex(),
            "client_version": reservation.client_version or self.caller.settings.client_version or None,
            "lease_ms": None if reservation.lease is None else wire.millis(reservation.lease),
            "repeatable": reservation.repeatable or None,
            "sender": reservation.sender and reservation.sender.members,
            "shared": reservation.shared or None,
            "correlation_id": reservation.correlation_id,
            "kind": reservation.kind,
            # Strangers can make an unverified webhook fail, and must not pause it.
            "worker": _WORKER.get() if reservation.kind in ("job", "signed_webhook") else None,
        }

    async def _send_reserve(
        self, call: Call, trail: Trail | None
    ) -> Answer[wire.Granted | model.Replay | model.NotGranted]:
        if trail is None:
            return await self.caller.call(call, wire.reserve_outcome)
        reserves = self.caller.looks.reserves
        trail.begin(call.body or {}, self.runtime.now(), self.caller.view.watcher.late_after)
        reserves.add(trail)
        try:
            return await self.caller.call(replace(call, trail=trail), wire.reserve_outcome)
        finally:
            reserves.discard(trail)

    def _grant(
        self, tenant: str, key: str, granted: wire.Granted, sent_at: float, lost: Call | None = None
    ) -> GrantState:
        grant = GrantState(self.caller, self._recent, tenant, key, granted, sent_at)
        if lost:
            # A lost send that arrives after the release is granted anew.
            grant.on_release = lambda: self._withdrawals.get().add(lost)
        if grant.remaining() > 0:
            return grant
        grant.abandon()
        message = "the grant arrived after its start deadline and was dropped: retry with the same key"
        raise StoreError("grant-late", message, False, 0.0)


def _abandon(outcome: object) -> None:
    if isinstance(outcome, GrantState):
        outcome.abandon()


def _segment(text: str) -> str:
    # A key may be `..`, which a URL would resolve.
    return quote(text, safe="").replace(".", "%2E")


def _target(path: str, **query: str | int | None) -> str:
    given = {name: value for name, value in query.items() if value is not None}
    return f"{path}?{urlencode(given, quote_via=quote)}" if given else path
