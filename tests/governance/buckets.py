"""Proxies that stop a backup at a chosen request, break its connection, or answer in place of the S3 server."""

import select
import socket
import socketserver
import threading
from collections.abc import Callable, Generator
from contextlib import closing, contextmanager, suppress
from http.client import HTTPConnection
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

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
        self.breaks_after: int | None = None
        """Bytes of responses after which one connection is closed."""


class _Forwarder(socketserver.BaseRequestHandler):
    def handle(self) -> None:
        gate = self.server
        assert isinstance(gate, Gate)
        with suppress(OSError), socket.create_connection(("127.0.0.1", gate.target)) as server:
            while True:
                source = select.select([self.request, server], [], [])[0][0]
                if not (data := source.recv(1 << 16)):
                    return
                if source is server and gate.breaks_after is not None:
                    gate.breaks_after -= len(data)
                    if gate.breaks_after < 0:
                        gate.breaks_after = None
                        return
                if source is not server and all(text in data for text in gate.texts):
                    gate.reached.set()
                    gate.opened.wait()
                (self.request if source is server else server).sendall(data)


class Provider(ThreadingHTTPServer):
    """Forwards requests to the S3 server, unless `refusal` returns a status and a text for them."""

    request_queue_size = 128

    def __init__(self, s3: S3) -> None:
        self.port, self.target = free_port(), s3.port
        super().__init__(("127.0.0.1", self.port), _Relay)
        self.refusal: Callable[[BaseHTTPRequestHandler], tuple[int, str] | None] = lambda _: None
        self.stored: list[int] = []
        """The sizes of the forwarded bodies."""


class _Relay(BaseHTTPRequestHandler):
    def relay(self) -> None:
        provider = self.server
        assert isinstance(provider, Provider)
        with suppress(OSError), closing(HTTPConnection("127.0.0.1", provider.target)) as server:
            length = int(self.headers.get("Content-Length", 0))
            if len(body := self.rfile.read(length)) < length:
                return
            if refusal := provider.refusal(self):
                status, headers, content = refusal[0], [], refusal[1].encode()
            else:
                provider.stored.append(length)
                server.request(self.command, self.path, body or None, dict(self.headers))
                response = server.getresponse()
                status, headers, content = response.status, response.getheaders(), response.read()
            self.send_response_only(status)
            for name, value in headers:
                if name != "Transfer-Encoding":
                    self.send_header(name, value)
            self.end_headers()
            self.wfile.write(content)

    do_GET = do_PUT = do_POST = do_DELETE = relay


@contextmanager
def serving(server: socketserver.BaseServer) -> Generator[None]:
    with server:
        threading.Thread(target=server.serve_forever, args=(0.05,), daemon=True).start()
        try:
            yield
        finally:
            server.shutdown()


@contextmanager
def gate_before(s3: S3, *texts: bytes) -> Generator[Gate]:
    with serving(gate := Gate(s3.port, texts)):
        yield gate
