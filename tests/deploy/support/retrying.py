"""Customers and a bank who send each request again, with its first key, until its response is final."""

import base64
import hmac
import json
import threading
import time
import uuid
from collections import Counter
from collections.abc import Callable, Generator
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

from support.web import Response, call

#: The pause after a failure without `Retry-After`.
PAUSE_S = 2
#: Longer than the time between two orders, so that every fault finds one at the bank.
CHARGE_S = 0.4


@dataclass(frozen=True)
class Final:
    response: Response
    #: By `time.monotonic`.
    at: float


class Senders:
    """Each request has a thread of its own."""

    def __init__(self) -> None:
        self.sent: list[str] = []
        self.finals: dict[str, Final] = {}
        self._closed = threading.Event()

    def send(self, name: str, request: Callable[[], Response]) -> None:
        self.sent.append(name)
        threading.Thread(target=self._retry, args=(name, request), daemon=True).start()

    def is_idle(self) -> bool:
        return len(self.finals) == len(self.sent)

    def close(self) -> None:
        self._closed.set()

    def _retry(self, name: str, request: Callable[[], Response]) -> None:
        pause_s = 0
        while not self._closed.wait(pause_s):
            pause_s = PAUSE_S
            with suppress(OSError):
                response = request()
                if _is_final(response):
                    self.finals[name] = Final(response, time.monotonic())
                    return
                pause_s = int(response.headers.get("Retry-After", PAUSE_S))


def _is_final(response: Response) -> bool:
    if response.headers.get("Idempotency-Status") == "replayed" or b'"outcome-unknown"' in response.body:
        return True
    return response.status < 500 and "Retry-After" not in response.headers


class Customers(Senders):
    """A customer has one order, whose key is the customer's name."""

    @contextmanager
    def ordering(self, url: str, per_second: float) -> Generator[None]:
        ended = threading.Event()

        def order() -> None:
            while not ended.wait(1 / per_second):
                name = str(uuid.uuid4())
                self.send(name, lambda name=name: call("POST", url, {"customer": name}, {"Idempotency-Key": name}))

        thread = threading.Thread(target=order)
        thread.start()
        try:
            yield
        finally:
            ended.set()
            thread.join()


class ReportingBank(Senders):
    """Counts the charges of each customer, and reports each one as a Standard Webhook."""

    def __init__(self, webhook_url: str, secret: str) -> None:
        super().__init__()
        self.charges = Counter[str]()
        self._url, self._key = webhook_url, base64.b64decode(secret.removeprefix("whsec_"))
        self._lock = threading.Lock()

    @contextmanager
    def serving(self) -> Generator[str]:
        """Yields the URL to which a shop posts the name of a customer."""
        charge = self._charge

        class Charges(BaseHTTPRequestHandler):
            def do_POST(self) -> None:
                charge(self.rfile.read(int(self.headers["Content-Length"])).decode())
                with suppress(ConnectionError):
                    self.send_response(204)
                    self.end_headers()

            def log_message(self, format: str, *args: object) -> None:
                pass

        class Server(ThreadingHTTPServer):
            request_queue_size = 1024

        with Server(("127.0.0.1", 0), Charges) as server:
            threading.Thread(target=server.serve_forever, daemon=True).start()
            try:
                yield f"http://127.0.0.1:{server.server_port}/"
            finally:
                server.shutdown()

    def _charge(self, customer: str) -> None:
        with self._lock:
            self.charges[customer] += 1
        event = f"msg_{uuid.uuid4().hex}"
        self.send(event, lambda: self._deliver(event, json.dumps({"customer": customer}).encode()))
        time.sleep(CHARGE_S)

    def _deliver(self, event: str, body: bytes) -> Response:
        now = str(int(time.time()))
        signature = base64.b64encode(hmac.digest(self._key, f"{event}.{now}.".encode() + body, "sha256")).decode()
        headers = {"webhook-id": event, "webhook-timestamp": now, "webhook-signature": f"v1,{signature}"}
        return call("POST", self._url, body, headers | {"Content-Type": "application/json"})
