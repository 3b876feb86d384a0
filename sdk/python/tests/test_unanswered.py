"""Which request gets the key of one that has no final answer."""

import base64
import json
from concurrent.futures import ThreadPoolExecutor

import httpx
import pytest
from support import new_name

from holdfast_client import RetryPolicy
from holdfast_client._http.outgoing import Outgoing
from holdfast_client._http.unanswered import Sent
from holdfast_client.httpx import IdempotentTransport

ONCE = RetryPolicy(attempts=1)
Lines = dict[str, str]


class Provider:
    def __init__(self) -> None:
        self._url = f"http://service.invalid/{new_name()}"

    def key_of(self, headers: Lines, status: int = 503, answer: Lines | None = None, body: str = "order") -> str:
        transport = IdempotentTransport(
            httpx.MockTransport(lambda _: httpx.Response(status, headers=answer)), retry=ONCE
        )
        with httpx.Client(transport=transport) as client:
            return client.post(self._url, headers=headers, content=body).request.headers["idempotency-key"]


def jwt(**claims: object) -> Lines:
    payload = base64.urlsafe_b64encode(json.dumps({"jti": new_name(), **claims}).encode()).decode().rstrip("=")
    return {"authorization": f"Bearer e30.{payload}.{new_name()}"}


def sigv4(access_key: str) -> Lines:
    scope = f"{access_key}/20270109/eu-west-1/execute-api/aws4_request"
    authorization = f"AWS4-HMAC-SHA256 Credential={scope}, SignedHeaders=host, Signature={new_name()}"
    return {"authorization": authorization, "x-amz-date": new_name()}


@pytest.mark.parametrize(
    ("first", "second", "is_retry"),
    [
        (jwt(iss="a", sub="ada"), jwt(iss="a", sub="ada"), True),
        (jwt(iss="a", sub="ada"), jwt(iss="a", sub="bob"), False),
        (jwt(iss="a", sub="ada"), jwt(iss="b", sub="ada"), False),
        (jwt(sub="ada", act={"sub": "1"}), jwt(sub="ada", act={"sub": "2"}), False),
        (jwt(iss="a"), jwt(iss="a"), False),
        ({"authorization": "Bearer a.b.c"}, {"authorization": "Bearer a.c.c"}, False),
        (sigv4("ADA"), sigv4("ADA"), True),
        (sigv4("ADA"), sigv4("BOB"), False),
        *(({name: "1"}, {name: "2"}, True) for name in ("x-signature", "dpop", "x-hmac-nonce", "x-request-id")),
        *(({name: "1"}, {name: "2"}, False) for name in ("x-request-user", "x-request-token", "x-amz-shop")),
        ({"cookie": "trace_id=1"}, {"cookie": "trace_id=2"}, True),
        ({"cookie": "sid=1"}, {"cookie": "sid=2"}, False),
    ],
)
def test_a_key_is_kept_for_the_same_sender(first: Lines, second: Lines, is_retry: bool) -> None:
    provider = Provider()
    key = provider.key_of(first)
    with ThreadPoolExecutor(1) as other_thread:
        assert (other_thread.submit(provider.key_of, second).result() == key) == is_retry


def test_a_loop_with_a_new_opaque_token_for_each_try_fails_until_it_ends() -> None:
    provider = Provider()
    key = provider.key_of({"authorization": "Bearer 0"})
    for number in (1, 2):
        with pytest.raises(RuntimeError, match="outside the retry loop"):
            provider.key_of({"authorization": f"Bearer {number}"})
    provider.key_of({}, 201, body="another order")
    assert provider.key_of({"authorization": "Bearer 3"}, 201) != key


def test_a_loop_ends_with_a_minute_of_silence() -> None:
    def send(at: float) -> None:
        clock[0] = at
        sent = Sent("POST", url, [("authorization", new_name())], b"")
        outgoing.begin("POST", "http://a", "/", {}, lambda: sent).fail()

    clock, url = [0.0], f"http://a/{new_name()}"
    outgoing = Outgoing(ONCE, ["POST"], 60, lambda: clock[0])
    send(0)
    for at in (50, 100):
        with pytest.raises(RuntimeError):
            send(at)
    send(161)


@pytest.mark.parametrize(
    ("status", "answer", "is_final"),
    [
        (403, {"idempotency-status": "executed"}, True),
        (403, {"idempotent-replayed": "true"}, True),
        (403, {}, False),
        (401, {"idempotent-replayed": "true"}, False),
    ],
)
def test_a_stored_403_is_final(status: int, answer: Lines, is_final: bool) -> None:
    provider = Provider()
    key = provider.key_of({})
    assert provider.key_of({}, status, answer) == key
    assert (provider.key_of({}, 201) != key) == is_final
