"""The shop of docs/guides/tutorial.md: charges a card at the bank, once for each user and key."""

import os
import socket
from typing import Any

import httpx
import uvicorn
from fastapi import FastAPI, HTTPException, Request
from pydantic import BaseModel
from standardwebhooks import Webhook

from holdfast_client import AsyncClient, current_execution
from holdfast_client.asgi import IdempotencyMiddleware


class Order(BaseModel):
    """The body of a request."""

    cents: int


def user_of(scope: Any) -> str | None:
    """A real service takes the user from its authentication, which runs before the middleware."""
    return Request(scope).headers.get("x-user-id")


bank = httpx.AsyncClient(base_url="http://127.0.0.1:8082", timeout=60, trust_env=False)
webhook = Webhook(os.environ["CHECK_SECRET"])
app = FastAPI()
app.add_middleware(IdempotencyMiddleware, client=AsyncClient("127.0.0.1:7400"), tenant="shop", scope=user_of)


@app.post("/charges", status_code=201)
async def charge(order: Order) -> dict[str, str]:
    """A failure of the bank becomes a 500, and the key is held until the check answers."""
    execution = current_execution()
    assert execution, "a charge needs a key"
    charge = {"reference": execution.key, "token": str(execution.fencing), "cents": order.cents}
    return (await bank.post("/charges", json=charge)).raise_for_status().json()


@app.post("/check")
async def check(request: Request) -> dict[str, object]:
    """Tells the store whether a held key has charged."""
    question = webhook.verify(await request.body(), dict(request.headers))
    inquiry = {"reference": question["key"], "token": question["fencing_token"]}
    match (await bank.post("/inquiries", json=inquiry)).json():
        case {"state": "charged", "charge": charge}:
            return {"verdict": "executed", "response": {"status": 201, "body": {"charge": charge}}}
        case {"state": "cancelled"}:
            return {"verdict": "not_executed"}
        case _:
            raise HTTPException(503)


if __name__ == "__main__":
    listener = socket.create_server(("127.0.0.1", 8080))
    print("the shop listens on 127.0.0.1:8080", flush=True)  # noqa: T201
    uvicorn.Server(uvicorn.Config(app, log_level="warning")).run([listener])
