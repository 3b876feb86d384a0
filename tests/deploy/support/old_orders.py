"""Another tenant's orders, which are stored early and later requested again all at once, as by a rewound queue.

The calls come from a process of their own. In that of the test they would delay the threads that time the customers.
"""

import base64
import dataclasses
import json
import random
import ssl
import sys
import time
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from http.client import HTTPException, HTTPSConnection
from pathlib import Path
from typing import Any

from support import REPOSITORY
from support.network import Host
from support.processes import run

TENANT = "old-orders"
BODY_KIB = 16
_CALLERS = 96
#: New keys cost much more than replays: all callers at once would overload the nodes before the rehearsal begins.
_STORING_CALLERS = 16
_PAUSE_S = 0.1
_STORE_PATIENCE_S = 120


@dataclasses.dataclass(frozen=True)
class OldOrders:
    nodes: list[str]
    ca_file: str
    token_file: str
    count: int

    def store(self, host: Host) -> None:
        self._run(host, "store")

    def storm(self, host: Host, seconds: float) -> Counter[str]:
        """Counts the responses: `replay`, `wrong` for any other outcome or body, and errors by their names."""
        return self._run(host, str(seconds))

    def _run(self, host: Host, task: str) -> Counter[str]:
        command = [*host.prefix, "setsid", sys.executable, "-m", __name__, json.dumps(dataclasses.asdict(self)), task]
        return Counter(json.loads(run(command, cwd=REPOSITORY / "tests/deploy", seconds=3600).stdout))


class _Caller:
    """One connection to a node."""

    def __init__(self, orders: OldOrders, number: int) -> None:
        context = ssl.create_default_context(cafile=orders.ca_file)
        self._connection = HTTPSConnection(orders.nodes[number % len(orders.nodes)], context=context, timeout=10)
        token = Path(orders.token_file).read_text().strip()
        self._headers = {"Authorization": f"Bearer {token}", "Content-Type": "application/json"}

    def store(self, order: int) -> None:
        deadline = time.monotonic() + _STORE_PATIENCE_S
        while (response := self._reserve(order)).get("outcome") != "replay":
            assert time.monotonic() < deadline, f"order {order} was not stored: {response}"
            if "token" in response:
                envelope: dict[str, object] = {"status": 201, "headers": [], "body_base64": _body(order)}
                self._post("complete", order, token=response["token"], envelope=envelope)
            else:
                time.sleep(_PAUSE_S)

    def replay(self, order: int) -> str:
        response = self._reserve(order)
        if "outcome" not in response:
            time.sleep(_PAUSE_S)
            return response["code"]
        is_right = response["outcome"] == "replay" and response["envelope"]["body_base64"] == _body(order)
        return "replay" if is_right else "wrong"

    def _reserve(self, order: int) -> Any:
        return self._post("reserve", order, endpoint="POST /v1/orders", fingerprint="aa")

    def _post(self, verb: str, order: int, **fields: object) -> Any:
        body = json.dumps({"tenant": TENANT, "key": f"order-{order}", **fields})
        try:
            self._connection.request("POST", f"/v1/{verb}", body, self._headers)
            return json.load(self._connection.getresponse())
        except (OSError, HTTPException) as error:
            self._connection.close()
            return {"code": type(error).__name__}


def _body(order: int) -> str:
    return base64.b64encode(random.Random(order).randbytes(BODY_KIB << 10)).decode()


def _work(orders: OldOrders, task: str, number: int) -> Counter[str]:
    caller, responses = _Caller(orders, number), Counter[str]()
    if task == "store":
        for order in range(number, orders.count, _CALLERS):
            caller.store(order)
        return responses
    end, chance = time.monotonic() + float(task), random.Random(number)
    while time.monotonic() < end:
        responses[caller.replay(chance.randrange(orders.count))] += 1
    return responses


def _main(orders: OldOrders, task: str) -> None:
    with ThreadPoolExecutor(_STORING_CALLERS if task == "store" else _CALLERS) as pool:
        callers = [pool.submit(_work, orders, task, number) for number in range(_CALLERS)]
    json.dump(sum((caller.result() for caller in callers), Counter[str]()), sys.stdout)


if __name__ == "__main__":
    _main(OldOrders(**json.loads(sys.argv[1])), sys.argv[2])
