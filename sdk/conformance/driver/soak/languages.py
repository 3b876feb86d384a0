"""Executes keys through each target, and replays them through all others."""

import base64
import hmac
import itertools
import random
from dataclasses import dataclass

from .. import expectations, wire
from ..scenario import build_request
from ..targets import Server
from ..values import Object, Violation, require
from .fleet import Fleet, Setup

_HEADERS = {"content-type": "application/octet-stream", "location": "/v1/charges/7"}


@dataclass
class _Operation:
    body: bytes
    effects: int = 0

    async def observe(self, report: Object) -> Object:
        self.effects += 1
        return {"status": 201, "headers": list(_HEADERS.items()), "body_base64": base64.b64encode(self.body).decode()}


async def run(setup: Setup, rounds: int) -> Object:
    """Runs the test and returns its figures. Raises a `Violation` unless every retry gets the first response."""
    mounts = tuple(_requests(""))
    fleet, dice = Fleet(setup, replicated=False, mounts=mounts), random.Random(setup.seed)
    cases = list(itertools.product(fleet.servers, mounts)) * rounds
    async with fleet.running():
        for number, (first, mount) in enumerate(cases):
            key = f"language-{number}"
            operation = fleet.ledger.observers[key] = _Operation(dice.randbytes(300))
            request = build_request(_requests(key)[mount], key)
            for server in (first, *(other for other in fleet.servers if other is not first)):
                await _check(first, server, request, operation)
    return {"keys": len(cases), "replays through other targets": len(cases) * (len(fleet.servers) - 1)}


def _requests(key: str) -> dict[str, Object]:
    """Returns a request for each way in which a middleware arrives at the key of the store, by its mount."""
    signature = f"sha256={hmac.digest(b'conformance', b'[1]', 'sha256').hex()}"
    delivery = {"x-github-delivery": key, "x-hub-signature-256": signature}
    return {
        "plain": {"path": "/plain/default?q=a+b%26c"},
        "scoped": {"path": "/scoped/default", "headers": {"conformance-caller": "user 7"}},
        "body": {"path": "/body/default", "key": None, "json": {"id": f"{key}: Zürich", "line": 2**53 + 1}},
        "hook": {"path": "/hook/default", "key": None, "body": "[1]", "headers": delivery},
    }


async def _check(first: Server, server: Server, request: wire.Request, operation: _Operation) -> None:
    response = await wire.send(server.port_of(request.target), request)
    headers = {**_HEADERS, "idempotency-status": "executed" if server is first else "replayed"}
    try:
        require(operation.effects == 1, f"there are {operation.effects} effects, after the status {response.status}")
        expectations.check({"status": 201, "headers": headers, "effect": 1}, request, response, {}, {1: operation.body})
    except Violation as violation:
        raise Violation(f"{request.target}, from {first.target.name} to {server.target.name}: {violation}") from None
