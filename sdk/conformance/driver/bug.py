"""A planted bug: changes of the messages around a conforming server, which make the whole behave like a faulty one."""

from collections.abc import Callable, Mapping
from dataclasses import dataclass, field

from .values import Object
from .wire import Request, Response


def _unchanged(*_: object) -> None:
    return None


@dataclass(frozen=True)
class Bug:
    """Each function changes its argument in place."""

    #: What the faulty middleware does.
    does: str
    #: A request of a caller, before the server gets it.
    request: Callable[[Request], None] = _unchanged
    #: A response, before the caller gets it.
    response: Callable[[Response], None] = _unchanged
    #: A call of the store, by its name. It may return another name, and an answer that replaces the store's.
    call: Callable[[str, Object], tuple[str, Object | None] | None] = _unchanged
    #: The store's answer to a call, by the call's name.
    reply: Callable[[str, Object], None] = _unchanged
    #: What a handler or step reports about its execution.
    report: Callable[[Object], None] = _unchanged
    #: Faults that happen in place of others.
    faults: Mapping[str, str] = field(default_factory=dict[str, str])
    #: Time that is added to each call of the store.
    call_delay_s: float = 0

    def changes_store_traffic(self) -> bool:
        """Returns true if the bug is planted between server and store."""
        return self.call is not _unchanged or self.reply is not _unchanged


NO_BUG = Bug("nothing wrong")
