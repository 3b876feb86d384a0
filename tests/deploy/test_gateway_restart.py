"""A gateway restarts on a socket that outlives it. The test passes the socket as sd_listen_fds(3) describes."""

import contextlib
import socket
import subprocess
import threading
from collections.abc import Generator
from concurrent.futures import ThreadPoolExecutor
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path

from support.waiting import wait_until
from support.web import Response, call

LIMIT_S = 60


@contextlib.contextmanager
def activated(port: socket.socket, log: Path, *command: str | Path) -> Generator[subprocess.Popen[bytes]]:
    shell = ["sh", "-c", 'LISTEN_FDS=1 LISTEN_PID=$$ exec "$@" 3<&0 </dev/null', "sh", *command]
    with log.open("w") as output, subprocess.Popen(shell, stdin=port.fileno(), stdout=output, stderr=output) as process:
        try:
            yield process
        finally:
            process.kill()


def test_no_order_is_refused_or_waits_for_a_slow_payment(holdfast: Path, tmp_path: Path) -> None:
    has_begun, may_end, log = threading.Event(), threading.Event(), tmp_path / "log"

    class Payments(BaseHTTPRequestHandler):
        def do_POST(self) -> None:
            if self.path == "/slow":
                has_begun.set()
                may_end.wait(LIMIT_S)
            self.send_response(201)
            self.end_headers()

    with contextlib.ExitStack() as stack:
        pool = stack.enter_context(ThreadPoolExecutor())
        service = stack.enter_context(ThreadingHTTPServer(("127.0.0.1", 0), Payments))
        pool.submit(service.serve_forever)
        stack.callback(service.shutdown)
        port = stack.enter_context(socket.create_server(("127.0.0.1", 0)))
        address, file = f"127.0.0.1:{port.getsockname()[1]}", tmp_path / "gateway.toml"
        file.write_text(f"""listen = "{address}"
            admin_listen = "127.0.0.1:0"
            drain = "60s"
            route = [{{ path = "/{{*rest}}", upstream = ["http://127.0.0.1:{service.server_port}"] }}]""")
        subprocess.run([holdfast, "init", "--data-dir", tmp_path / "data"], check=True)
        command = [holdfast, "gateway", "--config", file, "--embedded", "--data-dir", tmp_path / "data"]

        def order(key: str) -> Response:
            return call("POST", f"http://{address}/{key}", headers={"idempotency-key": key})

        with activated(port, log, *command) as gateway:
            wait_until("the gateway", lambda: "Ctrl-C" in log.read_text() or gateway.poll())
            assert gateway.poll() is None, log.read_text()
            slow = pool.submit(order, "slow")
            assert has_begun.wait(LIMIT_S)
            gateway.terminate()
            wait_until("the signal", lambda: "SIGTERM" in log.read_text())
            assert [order(f"meanwhile-{number}").status for number in range(5)] == [201] * 5
            may_end.set()
            assert (slow.result().status, gateway.wait(LIMIT_S)) == (201, 0)

        with socket.create_connection(port.getsockname(), LIMIT_S) as retry:
            retry.sendall(b"POST /slow HTTP/1.0\r\nidempotency-key: slow\r\n\r\n")
            with activated(port, log, *command):
                assert b"idempotency-status: replayed" in retry.recv(4096)

        with activated(port, log, *command, "--listen", "127.0.0.1:0") as gateway:
            assert gateway.wait(LIMIT_S) == 2
            assert "ListenStream=" in log.read_text()
