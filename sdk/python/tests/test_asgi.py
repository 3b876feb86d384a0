"""What the conformance suite cannot show of the ASGI middleware under uvicorn."""

import asyncio
from collections.abc import AsyncIterator
from typing import Any

import httpx
import pytest
from fastapi import BackgroundTasks, FastAPI, HTTPException, Request, Response
from simulation import execution_of
from starlette.responses import StreamingResponse
from support import LIMIT, state_of

import holdfast_client as hf
from holdfast_client.asgi import IdempotencyMiddleware


class Service:
    """The middleware wraps the whole application here, so Starlette answers exceptions inside it."""

    def __init__(self, store: str, client: hf.Client, **options: Any) -> None:
        self.api = FastAPI()
        self.verdicts: list[str] = []
        self.client = hf.AsyncClient(store, tenant=client.tenant)
        self.app = IdempotencyMiddleware(self.api, self.client, on_verdict=self._note, **options)

    async def post(self, key: str = "k", **options: Any) -> httpx.Response:
        transport = httpx.ASGITransport(self.app, raise_app_exceptions=False)
        async with httpx.AsyncClient(transport=transport, base_url="http://shop.invalid") as caller:
            return await caller.post("/", headers={"idempotency-key": key}, **options)

    def _note(self, event: hf.RequestEvent) -> None:
        self.verdicts.append(event.verdict)


@pytest.mark.parametrize(("error", "status"), [(ValueError(), "unknown"), (HTTPException(503), "released")])
def test_only_an_unhandled_exception_of_repeatable_work_lapses(
    store: str, client: hf.Client, error: Exception, status: str
) -> None:
    executions: list[Any] = []

    def fail() -> None:
        executions.append(hf.current_execution())
        raise error

    service = Service(store, client, rules=hf.Rules(repeatable=True))
    service.api.post("/")(fail)
    assert asyncio.run(service.post()).headers["idempotency-status"] == status
    assert executions[0].is_finished


def test_a_call_within_the_process_is_outside_the_step_of_its_caller(store: str, client: hf.Client) -> None:
    service = Service(store, client)
    service.api.post("/")(lambda: Response(str(hf.current_step())))
    with execution_of("outer", None, lambda _: True).step("call"):
        assert asyncio.run(service.post()).text == "None"


def test_a_def_handler_runs_a_blocking_saga(store: str, client: hf.Client) -> None:
    saga = hf.Saga[int]("order", lambda steps, cents: hf.Envelope.json(201, steps.step("charge", lambda _: cents)))
    service = Service(store, client)
    service.api.post("/")(lambda: Response(saga.run(5).body))
    assert asyncio.run(service.post()).content == b"5"


def test_a_cancelled_request_is_recorded_before_the_shutdown(store: str, client: hf.Client) -> None:
    service, began, may_end = Service(store, client), asyncio.Event(), asyncio.Event()
    messages = [{"type": "lifespan.shutdown"}, {"type": "lifespan.startup"}]
    states: list[str] = []

    async def chunks() -> AsyncIterator[bytes]:
        began.set()
        await may_end.wait()
        yield b"paid"

    async def receive() -> Any:
        if len(messages) == 1:
            asyncio.get_running_loop().call_soon(may_end.set)
        return messages.pop()

    async def send(_: Any) -> None:
        states.append(state_of(client, "k"))

    async def scenario() -> None:
        request = asyncio.create_task(service.post())
        await began.wait()
        request.cancel()
        await service.app({"type": "lifespan"}, receive, send)

    service.api.post("/")(lambda: StreamingResponse(chunks()))
    asyncio.run(scenario())
    assert (states, service.verdicts) == (["held", "completed"], ["executed"])


def test_an_execution_that_outlasts_the_stop_keeps_its_key(store: str, client: hf.Client) -> None:
    service, executions = Service(store, client, max_protected=1), asyncio.Queue[hf.Execution | None]()

    async def endless() -> None:
        executions.put_nowait(hf.current_execution())
        await asyncio.sleep(LIMIT)

    async def scenario() -> None:
        request = asyncio.create_task(service.post())
        execution = await executions.get()
        assert (await service.post("another")).json()["code"] == "gateway-overloaded"
        assert not await service.app.settle(0.01)
        assert execution is not None
        assert 200 < execution.remaining() <= 300
        request.cancel()

    service.api.post("/")(endless)
    asyncio.run(scenario())


def test_background_tasks_run_after_the_response_is_recorded(store: str, client: hf.Client) -> None:
    service, states = Service(store, client), list[str]()

    def handle(tasks: BackgroundTasks) -> None:
        tasks.add_task(lambda: states.append(state_of(client, "k")))

    service.api.post("/")(handle)
    asyncio.run(service.post())
    assert states == ["completed"]


def test_between_function_middleware_of_starlette(store: str, client: hf.Client) -> None:
    async def read_body(request: Request, call_next: Any) -> Response:
        await request.body()
        return await call_next(request)

    async def handle(request: Request) -> Response:
        body = await request.body()
        assert not await request.is_disconnected()
        return Response(body + getattr(hf.current_execution(), "key", "").encode())

    api = FastAPI()
    api.post("/")(handle)
    api.middleware("http")(read_body)
    api.add_middleware(IdempotencyMiddleware, client=hf.AsyncClient(store, tenant=client.tenant))
    api.middleware("http")(read_body)
    service = Service(store, client, rules=hf.Rules(stage="off"))
    service.api.mount("/", api)
    responses = [asyncio.run(service.post(content=b"body ")) for _ in range(2)]
    found = [(response.text, response.headers["idempotency-status"]) for response in responses]
    assert found == [("body k", "executed"), ("body k", "replayed")]


def test_observed_requests_report_what_would_have_happened(store: str, client: hf.Client) -> None:
    service = Service(store, client, rules=hf.Rules(stage="observe"), max_observed=1)

    async def handle(order: dict[str, int]) -> dict[str, int]:
        return order

    async def scenario() -> None:
        for key, cents in (("k", 1), ("k", 1), ("k", 2), ("not valid", 1)):
            response = await service.post(key, json={"cents": cents})
            assert (response.json(), response.headers.get("idempotency-status")) == ({"cents": cents}, None)
            assert await service.app.settle()

    service.api.post("/")(handle)
    asyncio.run(scenario())
    assert service.verdicts == ["executed", "replayed", "key-reused", "key-invalid"]
    assert state_of(client, "k") == "absent"


def test_wrong_settings_are_refused_at_once(store: str, client: hf.Client) -> None:
    blocking: Any = client
    with pytest.raises(TypeError, match="needs an AsyncClient"):
        IdempotencyMiddleware(FastAPI(), blocking)
    with pytest.raises(TypeError, match="unknown options"):
        Service(store, client, stage="required")
    wrong: list[dict[str, Any]] = [{"stage": "on"}, {"lease": 0}, {"headers": ["Server"]}, {"headers": "etag"}]
    wrong += [{"repeatable": "false"}, {"shared_keys": 1}]
    for rules in wrong:
        with pytest.raises(ValueError, match=r"write|never stored|not a list"):
            hf.Rules(**rules)
