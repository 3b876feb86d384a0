"""The handlers of the suite for Flask and Django, and gunicorn with workers that are forked after the client exists."""

import contextlib
import http.client
import json
import logging
import threading
import time
from collections.abc import Iterator
from typing import Any

import scripted
from gunicorn.app.base import BaseApplication  # pyright: ignore[reportMissingTypeStubs]
from scripted import Json

from holdfast_client import Client, Envelope, Execution, Request, Saga, Step, Steps, StoreError, current_execution


class Service:
    def __init__(self, config: Json) -> None:
        self.config = config
        self.client = Client(config["nodes"], **scripted.client_settings(config))
        self.saga = Saga("order", self._order)
        # The workers inherit an open connection, which they must not use.
        with contextlib.suppress(StoreError):
            self.client.connect()

    def tenant(self, environ: Json) -> str | None:
        return scripted.tenant(self.config, environ.get("HTTP_CONFORMANCE_TENANT"))

    def execute(self, environ: Json, body: bytes) -> tuple[Json, bytes | Iterator[bytes]]:
        report = scripted.effect(
            environ.get("HTTP_CONFORMANCE_CASE"), environ["REQUEST_METHOD"], environ["RAW_URI"], body
        )
        script = json.loads(self._ask("/effect", report))
        if (checkpoint := scripted.checkpoint(script)) and (execution := current_execution()):
            execution.checkpoint(checkpoint)
        scripted.decide(script)
        return script, self._chunks(script) if "chunks" in script else scripted.decoded(script, "body_base64")

    def job(self, environ: Json, body: bytes) -> Json:
        path: str = environ["RAW_URI"]
        key: str = environ["HTTP_IDEMPOTENCY_KEY"]
        payload = Request.json(body.decode())
        options: Json = {"tenant": self.tenant(environ), "endpoint": f"POST {path}", "wait": 0}
        options["repeatable"] = environ.get("HTTP_CONFORMANCE_REPEATABLE") == "true"

        def work(execution: Execution) -> Envelope:
            report = scripted.effect(environ.get("HTTP_CONFORMANCE_CASE"), "POST", path, body)
            script = json.loads(self._ask("/effect", report))
            execution.disposition = script.get("fate")
            if script.get("not_now") == "inner":
                self.client.run(f"{key}-inner", payload, scripted.not_now, **options)
            return scripted.job_result(script)

        call = self.client.run if path.startswith("/run/") else self.client.consume
        try:
            return {"done": scripted.is_done(call(key, payload, work, **options))}
        except Exception:
            return {"done": False}

    def recover(self, tenant: str | None) -> Json:
        return {found.key: found.status for found in self.client.recover([self.saga], "conformance", tenant=tenant)}

    def serve(self, app: object) -> None:
        def start_recovery(_worker: object) -> None:
            threading.Thread(target=self._recover_periodically, daemon=True).start()

        settings = {"bind": f"127.0.0.1:{self.config['port']}", "workers": self.config["workers"], "threads": 32}
        settings |= {"loglevel": "warning", "control_socket_disable": True, "post_worker_init": start_recovery}

        class Server(BaseApplication):
            def load_config(self) -> None:
                for name, value in settings.items():
                    vars(self)["cfg"].set(name, value)

            def load(self) -> Any:
                return app

        Server().run()

    def _ask(self, path: str, report: Json | None) -> bytes:
        address = self.config["driver"].removeprefix("http://")
        with contextlib.closing(http.client.HTTPConnection(address, timeout=scripted.DRIVER_TIMEOUT)) as connection:
            body = None if report is None else json.dumps(report).encode()
            connection.request("POST" if body else "GET", path, body, {"content-type": "application/json"})
            response = connection.getresponse()
            if response.status >= 300:
                raise RuntimeError(f"the driver answered {response.status}")
            return response.read()

    def _chunks(self, script: Json) -> Iterator[bytes]:
        for chunk in script["chunks"]:
            if "wait" in chunk:
                self._ask(chunk["wait"], None)
            yield scripted.decoded(chunk, "base64")
        if script.get("break"):
            raise RuntimeError("the script breaks the body")

    def _order(self, steps: Steps, order: Json) -> Envelope:
        results: list[Any] = []
        for planned in order["steps"]:
            name: str = planned["name"]

            def act(step: Step, result: Any = None, name: str = name) -> Any:
                action = "undo" if step.name.startswith("undo:") else "do"
                answer = self._ask("/step", scripted.step_report(order, name, action, step, result))
                return scripted.step_result(json.loads(answer))

            with contextlib.suppress(*([Exception] if order.get("catch") else [])):
                results.append(steps.step(name, act, act if planned.get("undo") else None))
        return scripted.saga_response(order, results)

    def _recover_periodically(self) -> None:
        while pause_ms := self.config.get("recover_every_ms"):
            try:
                self.recover(None)
            except StoreError as error:
                logging.getLogger(__name__).warning("recovery failed: %s", error)
            time.sleep(pause_ms / 1000)
