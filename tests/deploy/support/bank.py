"""A bank that knows nothing of idempotency, and counts the charges of each order."""

import base64
import json
import random
import secrets
import threading
import time
from collections import Counter
from collections.abc import Generator
from contextlib import contextmanager
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

#: The header that names the order. The servers of the conformance suite report it as `case`.
ORDER = "Conformance-Case"
_RECEIPT_BYTES = 512


class Bank:
    def __init__(self, max_work_s: float) -> None:
        self.charges = Counter[str]()
        self._max_work_s = max_work_s
        self._lock = threading.Lock()

    def charge(self, order: str) -> bytes:
        """Returns a receipt that no other charge has. It takes a while, so that every fault finds running orders."""
        with self._lock:
            self.charges[order] += 1
        time.sleep(random.uniform(0, self._max_work_s))
        return secrets.token_hex(_RECEIPT_BYTES // 2).encode()

    @contextmanager
    def serving(self, port: int) -> Generator[None]:
        """Listens on the loopback address of the calling thread's host."""
        with _Server(self, port) as server:
            threading.Thread(target=server.serve_forever, daemon=True).start()
            try:
                yield
            finally:
                server.shutdown()


class _Server(ThreadingHTTPServer):
    request_queue_size = 1024

    def __init__(self, bank: Bank, port: int) -> None:
        super().__init__(("127.0.0.1", port), _Handler)
        self.bank = bank


class _Handler(BaseHTTPRequestHandler):
    """`/effect` is the call of a scripted handler (sdk/conformance/README.md). Other paths are a gateway's upstream."""

    def do_POST(self) -> None:
        assert isinstance(self.server, _Server)
        request = self.rfile.read(int(self.headers["Content-Length"]))
        if self.path == "/effect":
            receipt = base64.b64encode(self.server.bank.charge(json.loads(request)["case"])).decode()
            status, body = 200, json.dumps({"status": 201, "headers": [], "body_base64": receipt}).encode()
        else:
            status, body = 201, self.server.bank.charge(self.headers[ORDER])
        self.send_response(status)
        self.send_header("Content-Length", str(len(body)))
        self.send_header("Connection", "close")
        self.end_headers()
        self.wfile.write(body)

    def log_message(self, format: str, *args: object) -> None:
        pass
