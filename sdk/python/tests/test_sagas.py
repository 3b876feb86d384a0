"""Sagas as jobs against a real store, and what only Python can get wrong. The vectors have the rest."""

import asyncio
import contextlib
import os
from typing import Any

import httpx
import pytest
import support
from simulation import execution_of
from support import LIMIT, REQUEST, Received, Response, eventually, state_of

from holdfast_client import (
    AsyncClient,
    AsyncSaga,
    AsyncSteps,
    Checkpoint,
    Client,
    Envelope,
    NotNow,
    Refused,
    Rules,
    Saga,
    Step,
    Steps,
    asgi,
)


class Shop:
    """A saga whose shipment fails as `errors` says."""

    def __init__(self, *errors: Exception) -> None:
        self.errors = list(errors)
        self.calls: list[str] = []
        self.saga = Saga("order", self.order)

    def order(self, steps: Steps, cents: int) -> Envelope:
        charge = steps.step("charge", lambda step: self.call(step, cents), self.call)
        steps.step("ship", self.ship)
        return Envelope(201, b"%d" % charge, [("set-cookie", "a=b")])

    def call(self, step: Step, value: int) -> int:
        self.calls.append(step.name)
        return value

    def ship(self, step: Step) -> None:
        self.call(step, 0)
        if self.errors:
            raise self.errors.pop(0)


def test_a_retry_goes_on_at_the_suspended_step_and_undoes_after_a_refusal(client: Client) -> None:
    shop = Shop(NotNow(), Refused("sold out"))
    results = [client.run_saga("k", shop.saga, 5) for _ in range(3)]
    assert [(r.status, r.envelope.status) for r in results] == [("released", 503), ("executed", 422), ("replayed", 422)]
    assert shop.calls == ["charge", "ship", "ship", "undo:charge"]


def test_an_erased_checkpoint_runs_no_step(client: Client, caplog: pytest.LogCaptureFixture) -> None:
    shop, grant = Shop(), support.granted(client.reserve("k", REQUEST))
    grant.checkpoint(Checkpoint("saga:order", b""))
    grant.release()
    [recovery] = eventually(lambda: client.recover([shop.saga], "ada"))
    assert (recovery.status, shop.calls) == ("suspended", [])
    assert "the checkpoint was erased" in caplog.text


def test_recover_continues_only_its_sagas_and_survives_a_failure(client: Client) -> None:
    shop = Shop(NotNow(), NotNow(), NotNow(), ValueError())
    client.run_saga("foreign", Saga("other", shop.order), 1)
    for key in "ab":
        client.run_saga(key, shop.saga, 7)
    eventually(lambda: len(list(client.list_keys(state="unfinished"))) == 3)
    assert sorted(found.status for found in client.recover([shop.saga], "ada")) == ["completed", "suspended"]
    assert [found.envelope for found in client.recover([shop.saga], "ada")] == [Envelope(201, b"7", [])]
    assert [state_of(client, key) for key in ("a", "b", "foreign")] == ["completed", "completed", "released"]


def test_a_result_that_the_store_refuses_is_returned_as_unrecorded(client: Client, store: str) -> None:
    def refuse_completions(received: Received) -> Response | None:
        problem = b'{"code": "token-invalid", "detail": "", "definite": true, "retryable": false}'
        return (400, {}, problem) if received.target == "/v1/complete" else support.forward(store, received)

    shop = Shop(NotNow())
    client.run_saga("suspended", shop.saga, 7)
    with support.server(refuse_completions) as proxy, Client(proxy, tenant=client.tenant) as refused:
        result = refused.run_saga("k", shop.saga, 5)
        [recovery] = eventually(lambda: refused.recover([shop.saga], "ada"))
    assert (result.status, result.envelope.body) == ("unrecorded", b"5")
    assert (recovery.status, getattr(recovery.error, "code", None)) == ("failed", "token-invalid")


@pytest.mark.filterwarnings("ignore:.*fork.*:DeprecationWarning")
def test_an_async_worker_recovers_the_saga_of_a_dead_process(client: Client, store: str) -> None:
    def die(steps: Steps, cents: int) -> Envelope:
        steps.step("charge", lambda _: cents)
        steps.step("ship", lambda _: os._exit(0))
        return Envelope(500)

    if (pid := os.fork()) == 0:
        try:
            client.run("k", REQUEST, lambda execution: Saga("order", die).run(9, execution), lease=1.5)
        finally:
            os._exit(1)
    assert os.waitpid(pid, 0)[1] == 0
    eventually(lambda: state_of(client, "k") == "outcome_unknown")

    async def name(step: Step) -> object:
        return step.name

    async def order(steps: AsyncSteps, cents: int) -> Envelope:
        return Envelope.json(201, [cents, await steps.step("charge", name), await steps.step("ship", name)])

    async def recover() -> list[Any]:
        async with AsyncClient(store, tenant=client.tenant) as worker:
            return [found.envelope for found in await worker.recover([AsyncSaga("order", order)], "ada")]

    assert asyncio.run(recover()) == [Envelope.json(201, [9, 9, "ship"])]


def test_an_undo_that_has_yet_to_work_suspends_the_saga(client: Client) -> None:
    def order(steps: Steps, cents: int) -> Envelope:
        steps.step("charge", lambda _: cents, lambda _step, _charge: iter(["refund"]))
        raise Refused("sold out")

    assert client.run_saga("k", Saga("order", order), 9).status == "released"


def test_concurrent_steps_suspend_and_do_not_release_the_key() -> None:
    running = asyncio.Queue[str]()

    async def slow(step: Step) -> None:
        running.put_nowait(step.name)
        await asyncio.sleep(LIMIT)

    async def order(steps: AsyncSteps, _: None) -> Envelope:
        first = asyncio.create_task(steps.step("a", slow))
        await running.get()
        await asyncio.gather(first, steps.step("b", slow))
        return Envelope(201)

    execution = execution_of("k", None, lambda _: True)
    assert asyncio.run(AsyncSaga("order", order).run(None, execution)).status == 503
    assert (execution.disposition, running.empty()) == ("lapses", True)


@pytest.mark.parametrize(("name", "result"), [("a", 1), ("undo:a", 1), ("", 1), ("b", float("nan")), ("b", b"bytes")])
def test_a_mistake_suspends_even_if_it_is_caught(name: str, result: object, caplog: pytest.LogCaptureFixture) -> None:
    def order(steps: Steps, _: None) -> Envelope:
        assert steps.step("a", lambda _: (1, 2)) == [1, 2]
        with contextlib.suppress(Exception):
            steps.step(name, lambda _: result)
        return Envelope(201)

    execution = execution_of("k", None, lambda _: True)
    assert (Saga("order", order).run(None, execution).status, execution.disposition) == (503, "released")
    assert "AssertionError" not in caplog.text
    assert "suspended after an error" in caplog.text


def test_an_async_undo_in_a_blocking_saga_does_not_count_as_undone() -> None:
    def order(steps: Steps, _: None) -> Envelope:
        steps.step("a", lambda _: 0, lambda _step, seconds: asyncio.sleep(seconds))
        raise Refused("sold out")

    assert Saga("order", order).run(None, execution_of("k", None, lambda _: True)).status == 503


@pytest.mark.parametrize("status", [202, 500, 504, None])
def test_a_saga_that_its_handler_abandons_is_recovered(status: int | None, client: Client, store: str) -> None:
    async def app(_scope: Any, _receive: Any, send: Any) -> None:
        is_shipping = asyncio.Event()

        async def ship(_: Step) -> None:
            is_shipping.set()
            await asyncio.sleep(LIMIT)

        async def order(steps: AsyncSteps, cents: int) -> Envelope:
            await steps.step("charge", lambda _: asyncio.sleep(0, cents))
            await steps.step("ship", ship)
            return Envelope(201)

        running = asyncio.create_task(AsyncSaga("order", order).run(5))
        await is_shipping.wait()
        running.cancel()
        await asyncio.wait([running])
        if status is None:
            raise TimeoutError
        await send({"type": "http.response.start", "status": status, "headers": []})
        await send({"type": "http.response.body"})

    async def post() -> None:
        async with AsyncClient(store, tenant=client.tenant) as own:
            protected = asgi.IdempotencyMiddleware(app, own, rules=Rules(lease=1.0))
            async with httpx.AsyncClient(transport=httpx.ASGITransport(protected, raise_app_exceptions=False)) as http:
                await http.post("http://localhost/", headers={"idempotency-key": "k"})

    asyncio.run(post())
    shop = Shop()
    [recovery] = eventually(lambda: client.recover([shop.saga], "ada"))
    assert (recovery.status, shop.calls) == ("completed", ["ship"])


@pytest.mark.parametrize("errors", [[], [NotNow()]])
def test_a_second_saga_of_an_execution_runs_no_step(errors: list[Exception]) -> None:
    shop, execution = Shop(*errors), execution_of("k", None, lambda _: True)
    shop.saga.run(1, execution)
    with pytest.raises(RuntimeError, match="job with a child key"):
        shop.saga.run(2, execution)
    assert (shop.calls, execution.disposition) == (["charge", "ship"], "released" if errors else "stored")


def test_a_saga_needs_an_execution_and_a_valid_name() -> None:
    with pytest.raises(RuntimeError, match="needs an execution"):
        Shop().saga.run(1)
    with pytest.raises(ValueError, match="1 to 59"):
        Saga("x" * 60, Shop().order)
