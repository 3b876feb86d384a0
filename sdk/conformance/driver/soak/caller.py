"""The caller of one service in a row of the table of faults: sends orders, and judges their answers."""

import asyncio
import statistics
import time
from collections import Counter, defaultdict
from collections.abc import Awaitable, Iterable, Sequence

from ..relay import Relay
from ..shop import Service

#: The policies of an endpoint that fails open, and of one that fails closed.
OPEN, CLOSED = "medium", "long"
#: Begins every completed key.
MARK = "completed-"
REPLAYED, UNPROTECTED, REFUSED = "201 replayed", "201 unprotected", "503"
_FAILS = {OPEN: "fails open", CLOSED: "fails closed"}
_NAMES = {REPLAYED: "replayed", UNPROTECTED: "unprotected", "None": "unanswered"}
#: Time limit of an order. It covers the deadline of a Reserve and that of a further call.
_ORDER_LIMIT_S = 40


class Answers:
    """What the orders of one service were answered with."""

    def __init__(self) -> None:
        #: The answers to retries of completed keys, by policy.
        self.retries = defaultdict[str, Counter[str]](Counter)
        #: The answers to new orders with their times in seconds, by phase.
        self.new = defaultdict[str, list[tuple[str, float]]](list)
        #: The number of times that the handler has reported a completed key.
        self.executions = 0

    def ran_again(self) -> int:
        """A handler without free files cannot report, so the mark on its response counts as well."""
        marked = sum("unprotected" in answer for answers in self.retries.values() for answer in answers.elements())
        return max(self.executions, marked)

    def violations(self, replayed: Sequence[str], refusing: Sequence[str]) -> list[str]:
        """Returns what is wrong. 503 is right for retries on policies not `replayed`, and in the phases `refusing`."""
        if again := self.ran_again():
            return [f"{again} ran again"]
        found: list[str] = []
        for policy, answers in self.retries.items():
            allowed = (REPLAYED,) if policy in replayed else (REPLAYED, REFUSED)
            if wrong := [answer for answer in answers.elements() if answer not in allowed]:
                found.append(f"retries on an endpoint that {_FAILS[policy]} got {_counted(wrong)}")
        for phase, orders in self.new.items():
            allowed = (UNPROTECTED, REFUSED) if phase in refusing else (UNPROTECTED,)
            if wrong := [answer for answer, _ in orders if answer not in allowed]:
                found.append(f"new orders of the {phase} got {_counted(wrong)}")
        return found

    def figures(self) -> list[str]:
        """Returns the counts of all answers, and the times of new orders."""
        figures = [f"{self.ran_again()} ran again"]
        for policy, answers in sorted(self.retries.items(), reverse=True):
            figures.append(f"{_FAILS[policy]}: {_counted(answers.elements())}")
        for phase, orders in self.new.items():
            times = [took_s for _, took_s in orders]
            took = f"median {statistics.median(times):.1f} s, longest {max(times):.1f} s"
            figures.append(f"{phase}: {_counted(answer for answer, _ in orders)}, {took}")
        return figures


class Caller:
    """`ways` are the relays between the service's client and the store. `completed` has the keys of each policy."""

    def __init__(self, service: Service, ways: list[Relay], completed: dict[str, list[str]], size: int) -> None:
        self.service = service
        self.ways = ways
        #: The number of orders that it sends at once.
        self.at_once = min(size, service.server.target.threads or size)
        #: The most calls that were seen in flight when a fault began, if the row counts them.
        self.in_flight: int | None = None
        self.answers = Answers()
        self._completed = completed

    def retry(self, count: int, policies: Sequence[str] = (OPEN,), over_s: float = 0) -> Awaitable[object]:
        """Starts retries of completed keys, under these policies in turn, at even distances within `over_s`."""

        async def retry(number: int) -> None:
            await asyncio.sleep(over_s * number / count)
            policy = policies[number % len(policies)]
            keys = self._completed[policy]
            answer = await self._order(keys[number % len(keys)], policy)
            self.answers.retries[policy][answer] += 1
            self.answers.executions = sum(len(each) for key, each in self.service.executions.items() if MARK in key)

        return asyncio.gather(*map(retry, range(count)))

    def order(self, count: int, phase: str, over_s: float = 0) -> Awaitable[object]:
        """Starts new orders on the endpoint that fails open, at even distances within `over_s`."""

        async def order(number: int) -> None:
            await asyncio.sleep(over_s * number / count)
            began = time.monotonic()
            answer = await self._order(None, OPEN)
            self.answers.new[phase].append((answer, time.monotonic() - began))

        return asyncio.gather(*map(order, range(count)))

    async def is_warm(self) -> bool:
        """Returns true if retries are replayed. The client then has both contracts, and a session if it uses any."""
        orders = (self._order(key, policy) for policy, keys in self._completed.items() for key in keys)
        return set(await asyncio.gather(*orders)) == {REPLAYED}

    async def _order(self, key: str | None, policy: str) -> str:
        try:
            return await asyncio.wait_for(self.service.order(key, policy), _ORDER_LIMIT_S)
        except TimeoutError:
            return "None"


def _counted(answers: Iterable[str]) -> str:
    counts = sorted(Counter(answers).items())
    return ", ".join(f"{count} {_NAMES.get(answer) or f'x {answer}'}" for answer, count in counts)
