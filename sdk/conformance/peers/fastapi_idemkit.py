"""FastAPI with idemkit. Arguments: the folder of idemkit, its port, the port of Redis, and the certificate of Redis."""

import importlib
import logging
import secrets
import sys

import uvicorn
from fastapi import FastAPI, Request, Response
from fastapi.responses import JSONResponse

packages, port, redis_port, ca_file = sys.argv[1:]
sys.path.append(packages)
logging.basicConfig(level=logging.WARNING)
idemkit = importlib.import_module("idemkit")
app, mount = FastAPI(), FastAPI()
padding = secrets.token_hex(500_000)


@mount.post("/bare")
async def bare(request: Request) -> Response:
    await request.body()
    return JSONResponse({"padding": padding[: int(request.headers["conformance-padding"])]}, 201)


# At its defaults the client fails a call, and so the request with 503, beyond 100 connections or 5 s.
limits = {"max_connections": 1000, "socket_connect_timeout": 60, "socket_timeout": 60}
backend = idemkit.RedisBackend.from_url(f"rediss://127.0.0.1:{redis_port}?ssl_ca_certs={ca_file}", **limits)
mount.add_middleware(idemkit.IdempotencyMiddleware, backend=backend, config=idemkit.HttpConfig(scope=lambda _: "shop"))
app.mount("/plain", mount)
uvicorn.run(app, host="127.0.0.1", port=int(port), log_level="warning")
