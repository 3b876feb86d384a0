"""The contracts of endpoints, cached by tenant and endpoint."""

import threading
from collections import OrderedDict
from dataclasses import dataclass

from .._core.runtime import Signal, log
from .._core.store import Store
from ..errors import StoreError
from ..model import Contract

_MAX_ENTRIES = 4096
_RENEW_AFTER = 5.0
_RETRY_UNKNOWN_AFTER = 1.0
# The first request after a longer pause waits for the renewal, so that it does not run under outdated rules.
_MAX_IDLE = 25.0
# For a renewal, during an outage, or where no key is required. A server may kill a worker that waits longer.
_SHORT_LIMIT = 3.0


@dataclass(slots=True)
class _Entry:
    fetched: Signal | None
    """Present while requests wait for a fetch."""
    renew_at: float
    known: tuple[Contract, str | None] | None = None
    limit: float = _SHORT_LIMIT
    """How long the current fetch may take."""


class Contracts:
    """Fetches a contract at its first use, renews it in the background, and keeps it while the store is away."""

    def __init__(self, store: Store) -> None:
        self._store = store
        self._lock = threading.Lock()
        self._entries: OrderedDict[tuple[str, str], _Entry] = OrderedDict()

    async def get(self, tenant: str, endpoint: str, own_stage: str | None = None) -> Contract | None:
        runtime, name = self._store.runtime, (tenant, endpoint)
        now = runtime.now()
        with self._lock:
            if name not in self._entries:
                self._entries[name] = _Entry(runtime.signal(), now)
                if len(self._entries) > _MAX_ENTRIES:
                    self._entries.popitem(last=False)
            self._entries.move_to_end(name)
            entry = self._entries[name]
            is_due = now >= entry.renew_at
            if now >= entry.renew_at + _MAX_IDLE:
                entry.fetched = entry.fetched or runtime.signal()
            if is_due:
                entry.limit = self._wait_limit(own_stage) if entry.fetched and not entry.known else _SHORT_LIMIT
                entry.renew_at = now + entry.limit + _RENEW_AFTER
        if is_due and not runtime.spawn(lambda: self._fetch(tenant, endpoint, entry), is_upkeep=True):
            # No fetch runs, so a long wait would be in vain.
            entry.limit, entry.renew_at = _SHORT_LIMIT, now + _RETRY_UNKNOWN_AFTER
        if fetched := entry.fetched:
            await fetched.wait(entry.limit)
        return entry.known[0] if entry.known else None

    async def holding_policy(
        self, tenant: str, path_name: str, named: Contract | None, own_stage: str | None
    ) -> str | None:
        """Returns the name of the policy of a request's path, if that policy holds keys."""
        if named is None or not path_name.startswith(named.path_prefixes):
            return None
        found = await self.get(tenant, path_name, own_stage)
        if found is None or not found.policy or found.stage in ("off", "observe"):
            return None
        return found.policy if found.on_lapse == "hold" and not found.hold_by_default else None

    def _wait_limit(self, own_stage: str | None) -> float:
        # Without its contract, a request that lacks a required key would run. So it waits for the resends too, unless
        # every node has failed already, or the middleware's own stage requires no key.
        if own_stage in ("observe", "optional"):
            return _SHORT_LIMIT
        caller = self._store.caller
        return caller.settings.deadline if caller.view.has_untried_node((), may_leave_region=True) else _SHORT_LIMIT

    async def _fetch(self, tenant: str, endpoint: str, entry: _Entry) -> None:
        try:
            entry.known = await self._store.contract(tenant, endpoint, entry.known, entry.limit)
        except StoreError as error:
            log.info("the contract of an endpoint was not renewed: %s", error)
        finally:
            entry.renew_at = self._store.runtime.now() + (_RENEW_AFTER if entry.known else _RETRY_UNKNOWN_AFTER)
            fetched, entry.fetched = entry.fetched, None
            if fetched:
                fetched.set()
