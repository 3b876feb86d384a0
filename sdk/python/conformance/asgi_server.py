"""The routes of the suite in FastAPI and Starlette, under uvicorn."""

import asyncio
import contextlib
import logging
from collections.abc import AsyncGenerator, AsyncIterator
from typing import Any

import httpx
import scripted
import uvicorn
from fastapi import FastAPI
from scripted import Json
from starlette.applications import Starlette
from starlette.datastructures import Headers
from starlette.middleware.gzip import GZipMiddleware
from starlette.requests import ClientDisconnect, Request
from starlette.responses import JSONResponse, Response, StreamingResponse
from starlette.types import ASGIApp, Message, Receive, Scope, Send

# Importing receipts changes thread pools, so only a server with a database does it.
lazy from transactions import Transactions

from holdfast_client import AsyncClient, AsyncSaga, AsyncSteps, Envelope, Execution, Step, StoreError, current_execution
from holdfast_client import Request as Payload
from holdfast_client.asgi import IdempotencyMiddleware


class BodyParser:
    """Reads the body, and passes an empty one on."""

    def __init__(self, app: ASGIApp) -> None:
        self._app = app

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        await Request(scope, receive).body()
        messages: list[Message] = [{"type": "http.request"}]

        async def rest() -> Message:
            return messages.pop() if messages else await receive()

        await self._app(scope, rest, send)


class Service:
    def __init__(self, target: str, config: Json) -> None:
        self._target = target
        self._config = config
        self._client = AsyncClient(config["nodes"], **scripted.client_settings(config))
        self._saga = AsyncSaga("order", self._order)
        self._transactions = Transactions(config["database"]) if "database" in config else None
        self._driver = httpx.AsyncClient(
            base_url=config["driver"],
            timeout=scripted.DRIVER_TIMEOUT,
            limits=httpx.Limits(max_connections=None, max_keepalive_connections=0),
            trust_env=False,
            verify=False,
        )

    def application(self) -> Starlette:
        app = self._framework(lifespan=self._lifespan)
        app.add_route("/ready", lambda _: Response())
        app.add_route("/bare", self._bare, ["POST"])
        app.add_route("/job/bare", self._bare_job, ["POST"])
        if self._transactions:
            app.add_route("/transaction", self._transactions.serve, ["POST"])
        app.add_route("/recover", self._recover, ["POST"])
        app.add_route("/run/{policy}", self._job, ["POST"])
        app.add_route("/consume/{policy}", self._job, ["POST"])
        self._middleware: list[IdempotencyMiddleware] = []
        for name, mount in self._config["mounts"].items():
            app.mount(f"/{name}", self._mount(mount))
        return app

    def _framework(self, **settings: Any) -> Starlette:
        return FastAPI(openapi_url=None, **settings) if self._target == "fastapi" else Starlette(**settings)

    def _mount(self, mount: Json) -> Starlette:
        app = self._framework()
        add = app.add_api_route if isinstance(app, FastAPI) else app.add_route
        add("/bare", self._bare, methods=["POST"])
        if self._transactions:
            add("/transaction", self._transactions.serve, methods=["POST"])
        add("/saga", self._run_saga, methods=["POST"])
        add("/{path:path}", self._scripted, methods=scripted.METHODS)
        if mount.get("compress") == "inside":
            app.add_middleware(GZipMiddleware)

        def protect(app: ASGIApp) -> ASGIApp:
            options = scripted.options(mount, lambda scope, name: Headers(scope=scope).get(name))
            endpoint = mount.get("endpoint")
            self._middleware.append(
                IdempotencyMiddleware(app, self._client, tenant=self._tenant, endpoint=endpoint, **options)
            )
            return self._middleware[-1]

        app.add_middleware(protect)
        if mount.get("compress") == "outside":
            app.add_middleware(GZipMiddleware)
        if mount.get("body_parser"):
            app.add_middleware(BodyParser)
        return app

    @contextlib.asynccontextmanager
    async def _lifespan(self, _: Starlette) -> AsyncGenerator[None]:
        recovery = asyncio.create_task(self._recover_periodically())
        yield
        recovery.cancel()
        # Mounted applications get no lifespan events.
        await asyncio.gather(*(middleware.settle() for middleware in self._middleware))

    def _tenant(self, scope: Scope) -> str | None:
        return scripted.tenant(self._config, Headers(scope=scope).get("conformance-tenant"))

    async def _ask(self, path: str, report: Json) -> Json:
        return (await self._driver.post(path, json=report)).raise_for_status().json()

    async def _bare(self, request: Request) -> Response:
        await request.body()
        status = int(request.headers.get("conformance-status") or 201)
        return JSONResponse(scripted.bare_result(request.headers.get("conformance-padding")), status)

    async def _bare_job(self, request: Request) -> Response:
        async def work(_execution: Execution) -> Envelope:
            return Envelope.json(201, scripted.bare_result(request.headers.get("conformance-padding")))

        payload = Payload.json((await request.body()).decode())
        result = await self._client.run(request.headers["idempotency-key"], payload, work)
        return Response(result.envelope.body, 201, {"idempotency-status": result.status})

    async def _scripted(self, request: Request) -> Response:
        query: bytes = request.scope["query_string"]
        target = (request.scope["raw_path"] + (b"?" + query if query else b"")).decode()
        try:
            body = await request.body()
        except ClientDisconnect:
            # As FastAPI does for a body that it parses.
            return Response(status_code=400)
        report = scripted.effect(request.headers.get("conformance-case"), request.method, target, body)
        script = await self._ask("/effect", report)
        if (checkpoint := scripted.checkpoint(script)) and (execution := current_execution()):
            await execution.acheckpoint(checkpoint)
        scripted.decide(script)
        if "chunks" in script:
            response = StreamingResponse(self._chunks(script), script["status"])
        else:
            response = Response(scripted.decoded(script, "body_base64"), script["status"])
        for name, value in script["headers"]:
            response.headers.append(name, value)
        return response

    async def _chunks(self, script: Json) -> AsyncIterator[bytes]:
        for chunk in script["chunks"]:
            if "wait" in chunk:
                await self._driver.get(chunk["wait"])
            yield scripted.decoded(chunk, "base64")
        if script.get("break"):
            raise RuntimeError("the script breaks the body")

    async def _job(self, request: Request) -> Response:
        body = await request.body()
        path = request.url.path
        key = request.headers["idempotency-key"]
        payload = Payload.json(body.decode())
        options: Json = {"tenant": self._tenant(request.scope), "endpoint": f"POST {path}", "wait": 0}
        options["repeatable"] = request.headers.get("conformance-repeatable") == "true"

        async def work(execution: Execution) -> Envelope:
            report = scripted.effect(request.headers.get("conformance-case"), "POST", path, body)
            script = await self._ask("/effect", report)
            execution.disposition = script.get("fate")
            if script.get("not_now") == "inner":
                await self._client.run(f"{key}-inner", payload, scripted.not_now, **options)
            return scripted.job_result(script)

        call = self._client.run if path.startswith("/run/") else self._client.consume
        try:
            return JSONResponse({"done": scripted.is_done(await call(key, payload, work, **options))})
        except Exception:
            return JSONResponse({"done": False})

    async def _run_saga(self, request: Request) -> Response:
        response = await self._saga.run(await request.json())
        return Response(response.body, response.status, dict(response.headers))

    async def _order(self, steps: AsyncSteps, order: Json) -> Envelope:
        results: list[Any] = []
        for planned in order["steps"]:
            name: str = planned["name"]

            async def do(step: Step, name: str = name) -> Any:
                return scripted.step_result(
                    await self._ask("/step", scripted.step_report(order, name, "do", step, None))
                )

            async def undo(step: Step, result: Any, name: str = name) -> None:
                scripted.step_result(await self._ask("/step", scripted.step_report(order, name, "undo", step, result)))

            with contextlib.suppress(*([Exception] if order.get("catch") else [])):
                results.append(await steps.step(name, do, undo if planned.get("undo") else None))
        return scripted.saga_response(order, results)

    async def _recover(self, request: Request) -> Response:
        recoveries = await self._client.recover([self._saga], "conformance", tenant=self._tenant(request.scope))
        return JSONResponse({recovery.key: recovery.status for recovery in recoveries})

    async def _recover_periodically(self) -> None:
        while pause_ms := self._config.get("recover_every_ms"):
            try:
                await self._client.recover([self._saga], "conformance")
            except StoreError as error:
                logging.getLogger(__name__).warning("recovery failed: %s", error)
            await asyncio.sleep(pause_ms / 1000)


def serve(target: str, config: Json) -> None:
    app = Service(target, config).application()
    uvicorn.run(app, host="127.0.0.1", port=config["port"], log_level="warning", timeout_graceful_shutdown=10)
