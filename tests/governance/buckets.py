"""A proxy before the S3 server, which stops a backup at a chosen request."""

import select
import socket
import socketserver
import threading
from collections.abc import Generator
from contextlib import contextmanager, suppress

from support.s3 import S3
from support.web import free_port


class Gate(socketserver.ThreadingTCPServer):
    """Forwards connections, and holds back the requests that contain all of some texts."""

    daemon_threads = True

    def __init__(self, target: int, texts: tuple[bytes, ...]) -> None:
        self.port = free_port()
        super().__init__(("127.0.0.1", self.port), _Forwarder)
        self.target, self.texts = target, texts
        self.reached, self.opened = threading.Event(), threading.Event()


class _Forwarder(socketserver.BaseRequestHandler):
    def handle(self) -> None:
        gate = self.server
        assert isinstance(gate, Gate)
        with suppress(OSError), socket.create_connection(("127.0.0.1", gate.target)) as server:
            while True:
                source = select.select([self.request, server], [], [])[0][0]
                if not (data := source.recv(1 << 16)):
                    return
                if source is not server and all(text in data for text in gate.texts):
                    gate.reached.set()
                    gate.opened.wait()
                (self.request if source is server else server).sendall(data)


@contextmanager
def gate_before(s3: S3, *texts: bytes) -> Generator[Gate]:
    with Gate(s3.port, texts) as gate:
        threading.Thread(target=gate.serve_forever, daemon=True).start()
        try:
            yield gate
        finally:
            gate.shutdown()
