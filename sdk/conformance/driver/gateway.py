"""The target `gateway`: settings of `holdfast gateway` for the mounts, and a plain upstream with the suite's routes."""

import asyncio
import base64
import gzip
import json
import secrets
from pathlib import Path
from typing import cast

from . import wire
from .ledger import Ledger
from .store import TENANT
from .values import Object, sha256

#: Options of a mount that are settings of a whole gateway. Such a mount gets a process of its own.
PROCESS_OPTIONS = {"methods": "protect", "pages": "pages"}
_ROUTE_OPTIONS = ("profile", "in_flight", "on_failure", "stage", "max_request_bytes", "endpoint", "key", "scope_header")
_ROUTE_FLAGS = ("repeatable", "shared_keys")
_ROUTE_DURATIONS = ("lease", "retention", "wait", "work_limit")
_PADDING = secrets.token_hex(500_000)


def settings(port: int, nodes: list[str], upstream_port: int, mounts: dict[str, Object], folder: Path) -> str:
    """Returns the settings file of a gateway for these mounts, and writes their secrets into the folder."""
    upstream = [f"http://{wire.HOST}:{upstream_port}"]
    top: Object = {"listen": f"{wire.HOST}:{port}", "admin_listen": f"{wire.HOST}:0", "nodes": nodes, "tenant": TENANT}
    routes: list[Object] = [{"path": path, "upstream": upstream, "stage": "off"} for path in ("/ready", "/bare")]
    for name, options in mounts.items():
        top |= {setting: options[option] for option, setting in PROCESS_OPTIONS.items() if option in options}
        route: Object = {"path": f"/{name}/{{*rest}}", "upstream": upstream, "grace": "1s"}
        route |= {"endpoint_by_path": "endpoint" not in options}
        route |= {option: options[option] for option in (*_ROUTE_OPTIONS, *_ROUTE_FLAGS) if option in options}
        route |= {option: f"{options[f'{option}_ms']}ms" for option in _ROUTE_DURATIONS if f"{option}_ms" in options}
        if "caller_header" in options:
            route["caller"] = {"header": options["caller_header"]}
        webhook = options.get("webhook", {})
        if "receiver" in webhook:
            route["webhook"] = webhook
        elif webhook:
            file = folder / f"{name}-{port}.secret"
            file.write_text("\n".join(webhook["secrets"]))
            route["webhook"] = {"sender": webhook["sender"], "secret_file": str(file)}
        routes.append(route)
    tables = ("".join(f"{name} = {_toml(value)}\n" for name, value in table.items()) for table in (top, *routes))
    return "\n[[route]]\n".join(tables)


def credentials(ca_file: str, token_file: str) -> str:
    """Returns the first lines of the settings of a gateway that calls the store with TLS and an access token."""
    return f"store_tls = {_toml({'ca': ca_file})}\ntoken_file = {_toml(token_file)}\n"


class Upstream:
    """A service that knows nothing of the store. It reads the execution from the headers that the gateway adds."""

    def __init__(self, ledger: Ledger, mounts: dict[str, Object]) -> None:
        self._ledger = ledger
        self._mounts = mounts

    async def handle(self, request: wire.Request, writer: asyncio.StreamWriter) -> None:
        """Serves one request."""
        if request.target == "/ready" or request.target.endswith("/bare"):
            result = {"padding": _PADDING[: int(request.header("conformance-padding") or 0)]}
            status = int(request.header("conformance-status") or (200 if request.method == "GET" else 201))
            writer.write(wire.json_response(result, status).encode())
            return
        answer = await self._ledger.report(_report(request))
        if answer.get("throw"):
            raise ConnectionResetError
        headers = [(name, value) for name, value in answer["headers"]]
        if "fate" in answer:
            headers.append(("holdfast-disposition", answer["fate"]))
        if "chunks" in answer:
            await self._stream(answer, headers, writer)
            return
        response = wire.Response(answer["status"], headers=headers, body=base64.b64decode(answer["body_base64"]))
        compresses = self._mounts[request.target.split("/")[1]].get("compress") == "inside"
        if compresses and "gzip" in (request.header("accept-encoding") or ""):
            response.body = gzip.compress(response.body)
            response.set_header("content-encoding", "gzip")
        writer.write(response.encode())

    async def _stream(self, answer: Object, headers: wire.Headers, writer: asyncio.StreamWriter) -> None:
        writer.write(wire.head(f"HTTP/1.1 {answer['status']} -", [*headers, ("transfer-encoding", "chunked")]))
        for part in answer["chunks"]:
            if "wait" in part:
                await self._ledger.wait(part["wait"])
            writer.write(wire.chunk(base64.b64decode(part["base64"])))
        if answer.get("break"):
            raise ConnectionResetError
        writer.write(wire.chunk(b""))


def _toml(value: object) -> str:
    if not isinstance(value, dict):
        return json.dumps(value)
    return "{" + ", ".join(f"{name} = {_toml(item)}" for name, item in cast(Object, value).items()) + "}"


def _report(request: wire.Request) -> Object:
    execution = None
    if token := request.header("holdfast-fencing-token"):
        key = request.header("idempotency-key") or request.header("repeatability-request-id") or ""
        execution = {
            "tenant": TENANT,
            "key": json.loads(key) if key.startswith('"') else key,
            "attempt": int(request.header("holdfast-attempt") or 0),
            "possible_duplicate": request.header("holdfast-possible-duplicate") == "true",
            "fencing_token": token,
        }
    return {
        "case": request.header("conformance-case"),
        "pid": 0,
        "method": request.method,
        "target": request.target,
        "body_sha256": sha256(request.body),
        "execution": execution,
    }
