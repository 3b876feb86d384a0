"""Responses of gRPC-Web, whose failures have the HTTP status 200."""

import json
from collections.abc import Callable
from typing import Any

import pytest
from adapters import ADAPTERS, Script, Service
from support import state_of

from holdfast_client import Client, Rules

TYPE = ("content-type", "application/grpc-web+proto")
MESSAGE = b"\0\0\0\0\2\x08\x01"
Make = Callable[..., Service]


def frame(flags: int, data: bytes) -> bytes:
    return bytes([flags]) + len(data).to_bytes(4, "big") + data


def ending(code: int, *messages: bytes, is_stream: bool = False) -> Script:
    return Script(200, (TYPE,), (*messages, frame(0x80, b"grpc-status: %d\r\n" % code)), is_stream)


def retry_of(service: Service, script: Script, key: str = "k") -> str:
    """Returns what the retry of a call with this response does."""
    before = len(service.executions)
    first, second = service.post(script, key), service.post(ending(0), key)
    assert (first.status, first.body) == (200, b"".join(script.chunks))
    if len(service.executions) == before + 1:
        return (
            second.header("idempotency-outcome")
            or second.header("idempotency-status")
            or json.loads(second.body)["code"]
        )
    execution = service.executions[-1]
    return "flagged" if execution and execution.possible_duplicate else "runs"


@pytest.fixture(params=ADAPTERS)
def make(request: pytest.FixtureRequest, store: str, client: Client, database: object) -> Make:
    def make(**rules: Any) -> Service:
        return Service(request.param, store, client, rules=Rules(**rules))

    return make


@pytest.mark.parametrize(
    ("trailer", "retry"),
    [
        (b"grpc-retry-pushback-ms: 0", "runs"),
        (b"grpc-retry-pushback-ms: -1", "replayed"),
    ],
)
def test_the_store_gets_the_trailers_of_a_call(make: Make, trailer: bytes, retry: str) -> None:
    assert retry_of(make(), Script(200, (TYPE,), (frame(0x80, b"grpc-status: 8\r\n" + trailer),))) == retry


def test_a_failure_of_repeatable_work_is_not_stored(make: Make) -> None:
    service = make(repeatable=True)
    assert retry_of(service, ending(14), "whole") == "flagged"
    assert retry_of(service, ending(7, MESSAGE, is_stream=True), "chunks") == "flagged"
    assert retry_of(service, Script(200, (TYPE, ("grpc-status", "14")), (b"",)), "headers") == "flagged"


def test_a_failure_keeps_its_lease_where_a_500_would(make: Make, client: Client) -> None:
    answer = make(on_failure="lapse").post(ending(14))
    assert (answer.header("idempotency-status"), state_of(client, "k")) == ("unknown", "held")


def test_a_replay_has_the_status_of_its_call(make: Make) -> None:
    lines = {"grpc-status": "5", "grpc-message": "no", "grpc-status-details-bin": "CAU", "grpc-encoding": "gzip"}
    service, script = make(), Script(200, (TYPE, *lines.items()), (b"",))
    _, replay = service.post(script), service.post(script)
    assert (replay.header("idempotency-status"), {name: replay.header(name) for name in lines}) == ("replayed", lines)


def test_a_response_that_is_too_long_is_judged_by_its_http_status(make: Make, client: Client) -> None:
    assert retry_of(make(max_response_bytes=8), ending(14, MESSAGE)) == "replay-unavailable"
    answer = make(max_response_bytes=8, statuses=[201]).post(ending(0, MESSAGE), "unlisted")
    assert (answer.body, state_of(client, "unlisted")) == (b"".join(ending(0, MESSAGE).chunks), "held")
