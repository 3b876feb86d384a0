"""The route `transaction`: an order in PostgreSQL, with a receipt if the request has a key."""

import asyncio

import psycopg
import scripted
from starlette.requests import Request
from starlette.responses import Response

from holdfast_client import Envelope, current_execution
from holdfast_client.receipts import atransact

_CONNECTIONS = 10


class Transactions:
    def __init__(self, url: str) -> None:
        self._url = url
        self._turns = asyncio.Semaphore(_CONNECTIONS)
        self._idle: list[psycopg.AsyncConnection] = []

    async def serve(self, request: Request) -> Response:
        async def work() -> Envelope:
            await db.execute("INSERT INTO orders (item) VALUES (%s)", ["book"])
            return Envelope.json(201, scripted.bare_result(request.headers.get("conformance-padding")))

        await request.body()
        async with self._turns:
            db = self._idle.pop() if self._idle else await psycopg.AsyncConnection.connect(self._url)
            response = await atransact(db, current_execution(), work)
            self._idle.append(db)
        return Response(response.body, response.status, dict(response.headers))
