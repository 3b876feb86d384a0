"""What the conformance suite cannot show of the WSGI middleware: the corners of PEP 3333, and Flask's contexts."""

import contextlib
import sqlite3
import sys
import time
from collections.abc import Iterator
from typing import Any
from unittest.mock import Mock
from wsgiref.validate import validator

import flask
import pytest
import werkzeug.test
from simulation import execution_of
from support import state_of

from holdfast_client import Client, Rules, current_execution, current_step
from holdfast_client.flask import protect
from holdfast_client.wsgi import IdempotencyMiddleware

TEXT = [("Content-Type", "text/plain")]


def post(app: Any, **options: Any) -> werkzeug.test.TestResponse:
    return werkzeug.test.Client(app).post("/", headers={"idempotency-key": "k"}, buffered=True, **options)


def generator(environ: Any, start: Any) -> Iterator[bytes]:
    start("201 Created", TEXT)
    yield b""
    yield environ["wsgi.input"].readline()
    yield environ["wsgi.input"].read(100)


def writer(environ: Any, start: Any) -> list[bytes]:
    start("201 Created", TEXT)(environ["wsgi.input"].read(2))
    return [environ["wsgi.input"].read(100)]


@pytest.mark.parametrize("app", [generator, writer])
def test_both_sides_keep_to_the_specification(client: Client, app: Any) -> None:
    protected = validator(IdempotencyMiddleware(validator(app), client))
    responses = [post(protected, data=b"one\ntwo") for _ in range(2)]
    assert [(r.status, r.data, r.headers["idempotency-status"]) for r in responses] == [
        ("201 Created", b"one\ntwo", "executed"),
        ("201 Created", b"one\ntwo", "replayed"),
    ]


def test_a_stream_keeps_the_request_and_the_execution(client: Client) -> None:
    def chunks() -> Iterator[str]:
        yield flask.request.get_data(as_text=True)
        yield getattr(current_execution(), "key", "none")

    app, teardowns = flask.Flask(__name__), list[object]()
    app.post("/")(lambda: flask.Response(flask.stream_with_context(chunks())))
    app.teardown_request(teardowns.append)
    protect(app, client)
    assert [post(app, data="body ").text for _ in range(2)] == ["body k"] * 2
    assert set(teardowns) == {None}
    assert current_execution() is None


def test_a_stream_uses_the_connection_that_its_view_opened(client: Client) -> None:
    def rows(database: sqlite3.Connection) -> Iterator[str]:
        with contextlib.closing(database):
            yield from (str(row) for row in database.execute("SELECT 7"))

    app = flask.Flask(__name__)
    app.post("/")(lambda: flask.Response(rows(sqlite3.connect(":memory:"))))
    protect(app, client)
    assert [post(app).text for _ in range(2)] == ["(7,)"] * 2


def test_a_stream_keeps_its_step_between_chunks(client: Client) -> None:
    def stepping(_: Any, start: Any) -> Iterator[bytes]:
        start("200 OK", TEXT)
        execution: Any = current_execution()
        with execution.step("call"):
            yield b"in "
            yield getattr(current_step(), "name", "none").encode()

    assert (post(IdempotencyMiddleware(stepping, client)).text, current_step()) == ("in call", None)


@pytest.mark.parametrize(("timeout", "sent"), [(0.0, b"1"), (0.1, b"12")])
def test_a_body_is_passed_on_from_the_chunk_that_ends_its_silence(client: Client, timeout: float, sent: bytes) -> None:
    def slow(_: Any, start: Any) -> Iterator[bytes]:
        start("200 OK", TEXT)
        yield b"1"
        time.sleep(timeout)
        yield b"2"
        yield b"3"

    environ = werkzeug.test.create_environ(method="POST", headers={"idempotency-key": "k"})
    body: Any = IdempotencyMiddleware(slow, client, buffer_idle_timeout=timeout)(environ, Mock())
    with contextlib.closing(body):
        assert (next(iter(body)), state_of(client, "k")) == (sent, "held")
        assert (sent + b"".join(body), state_of(client, "k")) == (b"123", "completed")


def test_the_head_can_be_replaced_until_the_first_byte(client: Client) -> None:
    def failing(start: Any) -> Iterator[bytes]:
        yield b""
        try:
            raise ZeroDivisionError
        except ZeroDivisionError:
            start("500 Internal Server Error", TEXT, sys.exc_info())
        yield b"failed"

    def app(_: Any, start: Any) -> Iterator[bytes]:
        start("201 Created", TEXT)
        return failing(start)

    response = post(IdempotencyMiddleware(app, client))
    assert (response.status_code, response.text, response.headers["idempotency-status"]) == (500, "failed", "executed")


def test_a_long_response_that_is_never_read_is_recorded_and_frees_its_slot(client: Client) -> None:
    def download(_: Any, start: Any) -> list[bytes]:
        start("200 OK", [*TEXT, ("Content-Length", "2")])
        return [b"1", b"2"]

    app = IdempotencyMiddleware(download, client, rules=Rules(max_response_bytes=1), max_protected=1)
    environ = werkzeug.test.create_environ(method="POST", headers={"idempotency-key": "k"}, data=b"one\ntwo")
    body: Any = app(environ, Mock())
    assert state_of(client, "k") == "held"
    body.close()
    assert b'"reason":"size-exceeded"' in post(app, data=b"one\ntwo").data
    assert app.settle(0)


def test_an_exception_reaches_the_server_when_it_is_stored(client: Client) -> None:
    executions: list[Any] = []

    def broken(*_: Any) -> list[bytes]:
        executions.append(current_execution())
        raise ZeroDivisionError

    app = IdempotencyMiddleware(broken, client)
    with pytest.raises(ZeroDivisionError):
        post(app)
    assert (state_of(client, "k"), app.settle(0)) == ("completed", True)
    assert executions[0].is_finished


def test_a_call_within_the_process_is_outside_the_step_of_its_caller(client: Client) -> None:
    app = flask.Flask(__name__)
    app.post("/")(lambda: str(current_step()))
    protect(app, client)
    with execution_of("outer", None, lambda _: True).step("call"):
        assert post(app).text == "None"
