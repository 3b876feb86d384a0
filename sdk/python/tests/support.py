"""Processes, servers and waits that the tests share. Everything listens on free ports of the loopback address."""

import asyncio
import contextlib
import http.client
import inspect
import os
import random
import re
import signal
import socket
import subprocess
import threading
import time
import uuid
from collections.abc import Callable, Generator, Mapping
from dataclasses import dataclass
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from typing import Any

from holdfast_client import AsyncGrant, Client, Grant, Request

PACKAGE = Path(__file__).parents[1]
GUIDES = PACKAGE.parents[1] / "docs/guides/python"
LIMIT = 60.0
REQUEST = Request.json({"cents": 1999})
# Below the ports from which the system chooses, and apart from those of the other test suites.
_PORTS = iter(random.sample(range(24_000, 26_000), 2_000))


def new_name() -> str:
    return uuid.uuid4().hex


def free_port() -> int:
    """Returns a port that is unused, and that no earlier call returned."""
    for port in _PORTS:
        with contextlib.suppress(OSError), socket.create_server(("127.0.0.1", port)):
            return port
    raise AssertionError("no port is free")


def eventually[T](find: Callable[[], T | None]) -> T:
    """Returns the first result that is true."""
    deadline = time.monotonic() + LIMIT
    while not (found := find()):
        assert time.monotonic() < deadline, "the condition was not met in time"
        time.sleep(0.01)
    return found


def example(page: str, file: str, store: str) -> dict[str, Any]:
    """Runs one block of a guide against `store`, and returns what it defines."""
    [source] = re.findall(rf"```python\n# {file}\n(.*?)```", (GUIDES / page).read_text(), re.DOTALL)
    names: dict[str, Any] = {"__name__": "example"}
    exec(source.replace("127.0.0.1:7400", store), names)
    return names


def state_of(client: Client, key: str) -> str:
    record = client.lookup(key)
    return record.state if record else "absent"


def granted(outcome: object) -> Grant:
    assert isinstance(getattr(outcome, "wrapped", outcome), Grant | AsyncGrant), outcome
    result: Any = outcome
    return result


@contextlib.contextmanager
def background(command: list[str], log: Path, **options: Any) -> Generator[subprocess.Popen[Any]]:
    with log.open("wb") as output:
        process = subprocess.Popen(command, stdout=output, stderr=output, start_new_session=True, **options)
    try:
        yield process
    finally:
        with contextlib.suppress(ProcessLookupError):
            os.killpg(process.pid, signal.SIGKILL)
        process.wait()


@contextlib.contextmanager
def holdfast(folder: Path, *arguments: str, ahead: str | None = None) -> Generator[str]:
    """Runs `holdfast` until it serves, and returns the first address that it prints. Its clock may be `ahead`."""
    log, environment = folder / "holdfast.log", {**os.environ, "TMPDIR": str(folder)}
    if ahead:
        # The program `faketime` would stand between the test and the node, and pass no signal on.
        preload = subprocess.check_output(["faketime", "-m", "-f", "+0", "printenv", "LD_PRELOAD"], text=True).strip()
        environment |= {"LD_PRELOAD": preload, "FAKETIME": ahead, "FAKETIME_DONT_FAKE_MONOTONIC": "1"}
    with background([os.environ["HOLDFAST_BIN"], *arguments], log, env=environment) as process:
        eventually(lambda: "Ctrl-C" in log.read_text() or process.poll() is not None)
        assert process.poll() is None, log.read_text()
        # libfaketime has opened these by now, and would leave them behind.
        for name in ("faketime_shm", "sem.faketime_sem") if ahead else ():
            Path(f"/dev/shm/{name}_{process.pid}").unlink(missing_ok=True)
        yield re.findall(r"127\.0\.0\.1:\d+", log.read_text())[0]


def dev(folder: Path, *flags: str, ahead: str | None = None) -> contextlib.AbstractContextManager[str]:
    ports = ("--listen", "127.0.0.1:0", "--health-listen", "127.0.0.1:0")
    return holdfast(folder, "dev", *ports, "--data-dir", str(folder / "data"), *flags, ahead=ahead)


def ctl(store: str, *arguments: str) -> None:
    command = [os.environ["HOLDFAST_BIN"], "ctl", "--address", f"http://{store}", *arguments]
    done = subprocess.run(command, capture_output=True, text=True, timeout=LIMIT)
    assert done.returncode == 0, done.stdout + done.stderr


def resolve_all(client: Client) -> None:
    """Records for each held key that it was not executed."""
    for held in client.list_keys(state="outcome_unknown"):
        assert client.resolve_not_executed(granted(client.claim(held.key, "test")), "test", "test")


@dataclass(frozen=True)
class Received:
    method: str
    target: str
    headers: Mapping[str, str]
    body: bytes


Response = tuple[int, Mapping[str, str], bytes]


@contextlib.contextmanager
def server(respond: Callable[[Received], Response | None]) -> Generator[str]:
    """An HTTP server. It closes the connection without a response if `respond` returns `None`."""

    class Handler(BaseHTTPRequestHandler):
        def handle_any(self) -> None:
            body = self.rfile.read(int(self.headers.get("content-length", 0)))
            headers = {name.lower(): value for name, value in self.headers.items()}
            if response := respond(Received(self.command, self.path, headers, body)):
                self.send_response(response[0])
                for name, value in {**response[1], "content-length": str(len(response[2]))}.items():
                    self.send_header(name, value)
                with contextlib.suppress(ConnectionError):
                    self.end_headers()
                    self.wfile.write(response[2])

        do_GET = do_POST = do_PUT = handle_any

        def log_message(self, format: str, *args: object) -> None:
            pass

    with ThreadingHTTPServer(("127.0.0.1", 0), Handler) as listener:
        threading.Thread(target=listener.serve_forever, args=(0.01,), daemon=True).start()
        try:
            yield f"127.0.0.1:{listener.server_port}"
        finally:
            listener.shutdown()


def forward(store: str, received: Received) -> Response | None:
    """Passes a request on to the store. Its topology is withheld, so that the client does not bypass the proxy."""
    if received.target == "/v1/topology":
        return 404, {}, b""
    with contextlib.closing(http.client.HTTPConnection(store, timeout=LIMIT)) as connection:
        connection.request(received.method, received.target, received.body, dict(received.headers))
        response = connection.getresponse()
        return response.status, {name.lower(): value for name, value in response.getheaders()}, response.read()


@contextlib.contextmanager
def recording(store: str, refused: str = "") -> Generator[tuple[str, list[Received]]]:
    """A proxy without sessions. Returns its address, and the POSTs that it gets. It lacks the path `refused`."""
    calls: list[Received] = []

    def respond(received: Received) -> Response | None:
        if received.method == "POST":
            calls.append(received)
        return (404, {}, b"") if received.target in ("/v1/session", refused) else forward(store, received)

    with server(respond) as address:
        yield address, calls


class Blocking:
    """Calls an asynchronous client on a loop in another thread, so that one test covers both clients."""

    def __init__(self, wrapped: object, loop: asyncio.AbstractEventLoop) -> None:
        self.wrapped = wrapped
        self._loop = loop

    def __getattr__(self, name: str) -> Any:
        member = getattr(self.wrapped, "aclose" if name == "close" else name)

        async def call(args: tuple[Any, ...], kwargs: dict[str, Any]) -> Any:
            result = member(*map(_for_asyncio, args), **kwargs)
            if inspect.isasyncgen(result):
                return [item async for item in result]
            result = await result if inspect.isawaitable(result) else result
            return Blocking(result, self._loop) if isinstance(result, AsyncGrant) else result

        def blocking(*args: Any, **kwargs: Any) -> Any:
            return asyncio.run_coroutine_threadsafe(call(args, kwargs), self._loop).result(LIMIT)

        return blocking if callable(member) else member


def _for_asyncio(value: Any) -> Any:
    if isinstance(value, Blocking):
        return value.wrapped
    return _in_thread(value) if inspect.isfunction(value) else value


def _in_thread(function: Callable[[Any], Any]) -> Callable[[Any], Any]:
    return lambda argument: asyncio.to_thread(function, argument)
