"""Sample traffic for the dashboards: a few payments a second, some of which time out and are retried with their key.

python3 customers.py HOST:PORT
"""

import contextlib
import random
import signal
import sys
import threading
import time
import uuid
from http.client import HTTPConnection, HTTPException

# One customer for each entry: the path, the client's version, and the share of requests that outlast its timeout.
CUSTOMERS = [
    ("/v1/charges", "shop-app/2.3", 0.4),
    ("/v1/charges", "shop-app/2.4", 0.1),
    ("/v1/refunds", "back-office/1.0", 0.2),
]
TIMEOUT_SECONDS = 1
PAUSE_SECONDS = 0.5
MAX_ATTEMPTS = 5


def pay(path: str, version: str) -> None:
    headers = {"Idempotency-Key": str(uuid.uuid4()), "User-Agent": version, "Content-Type": "application/json"}
    for _ in range(MAX_ATTEMPTS):
        time.sleep(PAUSE_SECONDS)
        connection = HTTPConnection(sys.argv[1], timeout=TIMEOUT_SECONDS)
        with contextlib.closing(connection), contextlib.suppress(OSError, HTTPException):
            connection.request("POST", path, b'{"amount":100}', headers)
            if connection.getresponse().status == 201:
                return
    sys.stderr.write(f"no response to POST {path} after {MAX_ATTEMPTS} attempts\n")


def keep_paying(path: str, version: str, slow_share: float) -> None:
    while True:
        pay(f"{path}?slow" if random.random() < slow_share else path, version)


# The first process of a container has no default action for SIGTERM.
signal.signal(signal.SIGTERM, lambda _signal, _frame: sys.exit())
for customer in CUSTOMERS:
    threading.Thread(target=keep_paying, args=customer, daemon=True).start()
signal.pause()
