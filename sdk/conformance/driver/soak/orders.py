"""The load with which cost is measured: orders of several sizes, from callers that keep their connections."""

import asyncio
import contextlib
import functools
import hmac
import json
import uuid
from collections.abc import Iterator
from dataclasses import dataclass

from .. import wire

#: The status of a response, and its `Idempotency-Status`.
type Answer = tuple[int | None, str | None]

#: An order with this many bytes takes about twice as long as a tiny one.
_DOUBLING_BYTES = 15_000


@dataclass(frozen=True)
class Size:
    """The lines of the cart in a request, about 130 bytes each, and the bytes of the response."""

    lines: int
    response_bytes: int
    callers: int

    def new_order(self, path: str, status: int = 201) -> wire.Request:
        """Returns an order with a new key, whose handler responds with that status.

        For the mounts of webhooks it is signed like a delivery of GitHub.
        """
        key = str(uuid.uuid4())
        body = f'{{"order": "{key}", "cart": {self._cart}}}'.encode()
        headers = [*wire.JSON, ("conformance-padding", str(self.response_bytes))]
        if status != 201:
            headers.append(("conformance-status", str(status)))
        if path.startswith("/hook"):
            signature = hmac.digest(b"conformance", body, "sha256").hex()
            headers += [("x-github-delivery", key), ("x-hub-signature-256", f"sha256={signature}")]
        else:
            headers.append(("idempotency-key", key))
        return wire.Request("POST", path, headers=headers, body=body)

    def share_of(self, tiny_orders: int) -> int:
        """Returns how many orders of this size take about as long as that many tiny ones."""
        return max(tiny_orders * _DOUBLING_BYTES // (_DOUBLING_BYTES + len(self._cart) + self.response_bytes), 1)

    @functools.cached_property
    def _cart(self) -> str:
        def line(number: int) -> object:
            names = {"sku": f"{number:012}", "name": f"Café no. {number}"}
            return {**names, "quantity": number % 7, "price": number * 137 / 100, "tags": ["a", "b"], "gift": False}

        return json.dumps([line(number) for number in range(self.lines)])


SIZES = {
    "tiny": Size(0, 0, callers=64),
    "4kB": Size(33, 4_000, callers=64),
    "200kB-in": Size(1_650, 0, callers=16),
    "200kB-out": Size(0, 200_000, callers=16),
}


async def send_all(port: int, orders: list[bytes], callers: int) -> set[Answer]:
    """Sends the orders from that many callers, each of which waits for its last response."""
    unsent = iter(orders)
    return set[Answer]().union(*await asyncio.gather(*(_call(port, unsent) for _ in range(callers))))


async def _call(port: int, unsent: Iterator[bytes]) -> set[Answer]:
    answers: set[Answer] = set()
    is_closed = True
    while is_closed:
        is_closed = False
        reader, writer = await asyncio.open_connection(wire.HOST, port)
        with contextlib.closing(writer):
            for order in unsent:
                response = wire.Response()
                writer.write(order)
                await wire.read_response(reader, response)
                answers.add((response.status, response.header("idempotency-status")))
                # Tomcat closes the connection after a 500.
                if is_closed := response.header("connection") == "close":
                    break
    return answers
