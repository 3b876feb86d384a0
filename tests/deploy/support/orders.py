"""Customers who order at a fixed rate and retry as the guides say, and the judgement of what they got."""

import itertools
import math
import random
import threading
import time
import uuid
from collections import Counter, defaultdict
from collections.abc import Generator, Iterable, Mapping, Sequence
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import contextmanager, nullcontext
from dataclasses import dataclass
from typing import Literal

from support.bank import ORDER
from support.network import Host
from support.web import Response, call

SLOW_S = 2
#: How long a customer waits for one response, and retries one order.
_TIMEOUT_S = 10
_PATIENCE_S = 30
_RETRY_PAUSE_S = 0.25
#: Every so many orders, one is sent to two shops at once.
_DOUBLE_CLICK = 10


@dataclass(frozen=True)
class Shop:
    """A gateway or a middleware, on the loopback address of a host."""

    name: str
    port: int
    host: Host | None = None

    def post(self, key: str) -> Response:
        headers = {"Idempotency-Key": key, ORDER: key}
        with self.host.entered() if self.host else nullcontext():
            return call("POST", f"http://127.0.0.1:{self.port}/v1/charges", {"amount": 5}, headers, seconds=_TIMEOUT_S)


@dataclass(frozen=True)
class Order:
    """What one customer got. The time includes all retries."""

    key: str
    event: str
    shop: str
    began: float
    seconds: float
    outcome: Literal["confirmed", "held", "failed"]
    receipt: bytes | None
    errors: tuple[str, ...]

    @property
    def is_fast(self) -> bool:
        return self.outcome == "confirmed" and self.seconds < SLOW_S


class Customers:
    """An order begins at each shop in turn. A retry goes to any shop, as behind a load balancer."""

    def __init__(self, shops: Sequence[Shop]) -> None:
        #: What happens now. An order belongs to the event during which it began.
        self.event = ""
        self._shops = shops
        self._placed: list[Future[Order]] = []

    @contextmanager
    def ordering(self, per_second: float) -> Generator[None]:
        """Begins orders on schedule, however slow the earlier ones are. Its end waits for the last of them."""
        is_over = threading.Event()
        with ThreadPoolExecutor(math.ceil(2 * per_second * (_PATIENCE_S + _TIMEOUT_S))) as pool:
            schedule = pool.submit(self._schedule, pool, per_second, is_over)
            try:
                yield
            finally:
                is_over.set()
                schedule.result()

    def orders(self) -> list[Order]:
        return [placed.result() for placed in self._placed]

    def repeat_all(self) -> dict[str, Order]:
        """Sends each order once more, to any shop."""

        def repeat(key: str) -> Order:
            return self._order(key, "repeated", random.choice(self._shops), time.time())

        with ThreadPoolExecutor(16) as pool:
            return {order.key: order for order in pool.map(repeat, {order.key for order in self.orders()})}

    def _schedule(self, pool: ThreadPoolExecutor, per_second: float, is_over: threading.Event) -> None:
        first = time.time()
        for number, shop in enumerate(itertools.cycle(self._shops)):
            due = first + number / per_second
            if is_over.wait(due - time.time()):
                return
            key = str(uuid.uuid4())
            shops = [shop] if number % _DOUBLE_CLICK else [shop, random.choice(self._shops)]
            self._placed += [pool.submit(self._order, key, self.event, each, due) for each in shops]

    def _order(self, key: str, event: str, first: Shop, began: float) -> Order:
        errors: list[str] = []
        shop = first
        while True:
            receipt, error = _attempt(shop, key)
            seconds = time.time() - began
            if receipt is not None:
                return Order(key, event, first.name, began, seconds, "confirmed", receipt, tuple(errors))
            errors.append(error)
            if error == "outcome-unknown" or seconds > _PATIENCE_S:
                outcome = "held" if error == "outcome-unknown" else "failed"
                return Order(key, event, first.name, began, seconds, outcome, None, tuple(errors))
            time.sleep(_RETRY_PAUSE_S)
            shop = random.choice(self._shops)


def _attempt(shop: Shop, key: str) -> tuple[bytes | None, str]:
    """Returns the receipt, or the name of the error."""
    try:
        response = shop.post(key)
    except OSError as error:
        return None, type(error).__name__
    if response.status == 201:
        return response.body, ""
    is_problem = response.headers.get_content_type() == "application/problem+json"
    return None, response.json()["code"] if is_problem else str(response.status)


def violations(orders: Iterable[Order], repeated: Mapping[str, Order], charges: Mapping[str, int]) -> list[str]:
    """Names each order that was charged twice, and each confirmed one whose repetition lacks its receipt."""
    found = [f"{key} was charged {count} times" for key, count in charges.items() if count > 1]
    for order in orders:
        again = repeated[order.key]
        if order.outcome == "confirmed" and again.receipt != order.receipt:
            found.append(f"{order.key} was confirmed during '{order.event}', and is lost: now {again.outcome}")
    return found


def table(orders: Sequence[Order]) -> str:
    """A row for each event. An order is slow if it was confirmed after `SLOW_S` or later."""
    events = defaultdict[str, list[Order]](list)
    for order in orders:
        events[order.event].append(order)
    lines = [f"{'event':24} orders failed   slow   held  p50 s  p99 s  max s  orders that met an error"]
    for event, group in (events | {"all": list(orders)}).items():
        outcomes = Counter("slow" if o.outcome == "confirmed" and not o.is_fast else o.outcome for o in group)
        counts = [len(group), outcomes["failed"], outcomes["slow"], outcomes["held"]]
        seconds = sorted(order.seconds for order in group)
        times = [seconds[math.ceil(share * len(seconds)) - 1] for share in (0.5, 0.99, 1)]
        errors = Counter(error for order in group for error in set(order.errors))
        cells = [f"{event:24}", *(f"{count:6}" for count in counts), *(f"{each:6.2f}" for each in times)]
        lines.append(" ".join([*cells, "", ", ".join(f"{count} {error}" for error, count in errors.most_common())]))
    return "\n".join(line.rstrip() for line in lines)
