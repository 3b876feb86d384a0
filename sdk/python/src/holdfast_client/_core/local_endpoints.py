"""The endpoints that a client knows to be `local`.

Their reserves stay with a silent region for one send: if the region has only paused, it grants one copy of a request,
and another region would grant the next copy without a flag.
"""

from .wire import Granted

# Names may contain ids. At least this many of the latest are kept.
_GENERATION = 1024


class LocalEndpoints:
    """It has no lock, so a forked worker can keep using it."""

    def __init__(self) -> None:
        self._newer, self._older = set[tuple[str, str | None]](), set[tuple[str, str | None]]()

    def has(self, tenant: str, endpoint: str | None) -> bool:
        return (tenant, endpoint) in self._newer or (tenant, endpoint) in self._older

    def record_grant(self, tenant: str, endpoint: str | None, granted: Granted) -> None:
        """A `local` grant has epoch 0. A flagged one shows nothing: any endpoint that fails open may get it."""
        if not granted.possible_duplicate:
            self.record(tenant, endpoint, is_local=granted.fencing.epoch == 0)

    def record(self, tenant: str, endpoint: str | None, *, is_local: bool) -> None:
        if not is_local:
            self._newer.discard((tenant, endpoint))
            self._older.discard((tenant, endpoint))
            return
        self._newer.add((tenant, endpoint))
        if len(self._newer) >= _GENERATION:
            self._older, self._newer = self._newer, set[tuple[str, str | None]]()
