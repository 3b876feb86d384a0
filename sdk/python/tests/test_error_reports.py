"""Sentry sends the variables of all frames by default, those of an exception's causes too. None has a credential."""

import contextlib
import json
import secrets
import socket
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import fastapi
import flask
import pytest
import sentry_sdk
import support
from fastapi.testclient import TestClient
from sentry_sdk.transport import Transport

import holdfast_client as holdfast
from holdfast_client import AsyncClient, Client, asgi, wsgi

# A report also has lines of the source, so the secret is in none.
SECRET = secrets.token_hex(10)
TOKEN = f"hfat_{SECRET:x<43}"
HEADERS = {"authorization": f"Bearer {SECRET}", "cookie": f"session={SECRET}", "x-shop-key": SECRET}


class Reports(Transport):
    """Keeps the reports in the process."""

    def __init__(self) -> None:
        super().__init__()
        self.events: list[Any] = []

    def capture_envelope(self, envelope: Any) -> None:
        self.events.append(envelope.get_event())

    def leaks(self, expected: type[BaseException], work: Callable[[], object]) -> list[str]:
        with pytest.raises(expected) as raised:
            work()
        sentry_sdk.capture_exception(raised.value)
        errors = self.events.pop()["exception"]["values"]
        assert not any(SECRET in error["value"] for error in errors)
        frames = [frame for error in errors if "stacktrace" in error for frame in error["stacktrace"]["frames"]]
        own = [frame for frame in frames if frame["module"].startswith("holdfast_client")]
        assert own
        return [
            f"{frame['function']}: {name}"
            for frame in own
            for name, value in frame["vars"].items()
            # The server's own request is in the frames of the framework too.
            if SECRET in json.dumps(value) and name not in ("scope", "environ")
        ]


@pytest.fixture
def reports() -> Iterator[Reports]:
    transport = Reports()
    # Integrations would patch the frameworks for all later tests.
    client = sentry_sdk.Client("http://key@127.0.0.1/1", transport=transport, default_integrations=False)
    with contextlib.closing(client), sentry_sdk.new_scope() as scope:
        scope.set_client(client)
        yield transport


def fail() -> str:
    raise ZeroDivisionError


@pytest.mark.parametrize("key", [{}, {"idempotency-key": "k"}])
def test_an_exception_of_a_handler(reports: Reports, store: str, client: Client, key: dict[str, str]) -> None:
    fast, async_client = fastapi.FastAPI(), AsyncClient(store, tenant=support.new_name())
    fast.add_middleware(asgi.IdempotencyMiddleware, client=async_client)
    fast.post("/")(fail)
    caller: Any = TestClient(fast)
    with caller:
        leaks = reports.leaks(ZeroDivisionError, lambda: caller.post("/", headers=HEADERS | key))
        caller.portal.call(async_client.aclose)

    app: Any = flask.Flask(__name__)
    app.testing, app.wsgi_app = True, wsgi.IdempotencyMiddleware(app.wsgi_app, client)
    app.post("/")(fail)
    assert leaks + reports.leaks(ZeroDivisionError, lambda: app.test_client().post("/", headers=HEADERS | key)) == []


def test_an_error_of_the_store(reports: Reports, make_client: Callable[..., Client]) -> None:
    def leaks_at(address: str) -> list[str]:
        client = make_client(address, token=TOKEN, attempt_timeout=0.2, retry=holdfast.RetryPolicy(attempts=1))
        request = holdfast.Request("POST", "/", list(HEADERS.items()))
        return reports.leaks(holdfast.StoreError, lambda: client.reserve("k", request))

    with (
        socket.create_server(("127.0.0.1", 0)) as silent,
        support.server(lambda _: None) as closing,
        support.server(lambda _: (503, {}, b"")) as refusing,
    ):
        ports = (silent.getsockname()[1], support.free_port())
        for address in (*(f"127.0.0.1:{port}" for port in ports), closing, refusing):
            assert leaks_at(address) == []


def test_invalid_settings(reports: Reports, tmp_path: Path) -> None:
    file, address = tmp_path / "secret", f"127.0.0.1:{support.free_port()}"
    file.write_text(f"-----BEGIN PRIVATE KEY-----\n{SECRET}")
    assert [
        *reports.leaks(ValueError, lambda: Client(address, token=TOKEN + "x")),
        *reports.leaks(ValueError, lambda: AsyncClient(address, token_file=TOKEN)),
        *reports.leaks(ValueError, lambda: holdfast.AccessToken.from_file(file)),
        *reports.leaks(OSError, lambda: holdfast.Tls(certificate_files=(file, file))),
        *reports.leaks(ValueError, lambda: holdfast.Webhook("stripe", [SECRET, ""])),
    ] == []


def test_a_response_prints_no_cookie() -> None:
    printed = repr(holdfast.Envelope(201, b"", [("Set-Cookie", SECRET), ("holdfast-cookie", SECRET), ("etag", "e1")]))
    assert SECRET not in printed
    assert "e1" in printed
