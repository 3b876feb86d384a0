"""An order service with receipts. It reads one command from each line, and prints the result.

`service.mjs` is the same in JavaScript. A command may name a point, before or after a statement, at which the process
prints its token and stops itself.
"""

import asyncio
import contextlib
import io
import json
import os
import signal
import sys
import threading
from datetime import UTC, datetime
from typing import Any

import psycopg

from holdfast_client import Client, Envelope, Request, Rules, current_execution
from holdfast_client.receipts import ReceiptWorker, atransact, transact
from holdfast_client.wsgi import IdempotencyMiddleware

STORE, DATABASE, TENANT = sys.argv[1:]
ORDER = """WITH sold AS (UPDATE stock SET sold = sold + 1 WHERE tenant = %(tenant)s)
    INSERT INTO orders (tenant, key, item) VALUES (%(tenant)s, %(key)s, %(item)s) RETURNING id"""
client = Client(STORE, tenant=TENANT)
command: dict[str, Any] = {}


def point() -> None:
    command["points"] += 1
    if execution := current_execution():
        command["token"] = execution.token
    if command["points"] == command.get("stop_at"):
        say({"stopped": True, "token": command.get("token")})
        signal.pthread_kill(threading.get_ident(), signal.SIGSTOP)
    if command["points"] == command.get("fail_at"):
        raise psycopg.OperationalError("the reply was lost")


def say(result: object) -> None:
    os.write(1, f"{json.dumps(result)}\n".encode())


class Connection(psycopg.Connection[Any]):
    def wait(self, *args: Any, **options: Any) -> Any:
        point()
        result: Any = super().wait(*args, **options)  # pyright: ignore[reportUnknownVariableType]
        point()
        return result  # pyright: ignore[reportUnknownVariableType]


def connect(*, autocommit: bool = False) -> contextlib.closing[Connection]:
    level = command.get("isolation", "read committed").replace(" ", "\\ ")
    options = f"-c default_transaction_isolation={level}"
    return contextlib.closing(Connection.connect(DATABASE, options=options, autocommit=autocommit))


def order() -> Envelope:
    with connect() as db:

        def work() -> Envelope:
            [(number,)] = db.execute(ORDER, command).fetchall()
            for name in ("sql", "next_sql"):
                if name in command:
                    db.execute(command[name])
            response = Envelope.json(200, {"order": number})
            body = response.body + b" " * command.get("padding", 0)
            return Envelope(200, body, [*response.headers, ("set-cookie", "secret")])

        if command.get("again"):
            with contextlib.suppress(psycopg.Error):
                transact(db, current_execution(), work)
        return transact(db, current_execution(), work)


async def order_async() -> Envelope:
    async with await psycopg.AsyncConnection.connect(DATABASE) as db:

        async def work() -> Envelope:
            [(number,)] = await (await db.execute(ORDER, command)).fetchall()
            for name in ("sql", "next_sql"):
                if name in command:
                    await db.execute(command[name])
            return Envelope.json(200, {"order": number})

        return await atransact(db, current_execution(), work)


def handler(_: object, start_response: Any) -> list[bytes]:
    try:
        response = order()
    except Exception as error:
        # A status that the middleware would store.
        response = Envelope.json(400, {"error": repr(error), "token": command.get("token")})
    start_response(f"{response.status} -", list(response.headers))
    return [response.body]


def ignore(*_: object) -> Any:
    pass


def rules(_tenant: object, _endpoint: object) -> Rules:
    return Rules(lease=command["lease"], wait=0)


app = IdempotencyMiddleware(handler, client, endpoint=lambda _: command["endpoint"], rules=rules, report_traffic=False)


def execute() -> object:
    if command["do"] in ("recover", "prune"):
        since = datetime.fromtimestamp(command.get("since", 0), UTC)
        worker = ReceiptWorker(client, "python", endpoints=command.get("endpoints", ["hold"]), since=since)
        with connect(autocommit=True) as db:
            if command["do"] == "prune":
                return {"removed": worker.prune(db, command["older_than"])}
            return {recovery.key: recovery.status for recovery in worker.recover(db)}
    request = Request.json(command["item"])
    if command["do"] == "http":
        environ = {"REQUEST_METHOD": "POST", "PATH_INFO": "/", "CONTENT_TYPE": "application/json"}
        environ |= {"CONTENT_LENGTH": str(len(request.body)), "HTTP_IDEMPOTENCY_KEY": command["key"]}
        return json.loads(b"".join(app({**environ, "wsgi.input": io.BytesIO(request.body)}, ignore)))
    return client.run(
        command["key"],
        request,
        lambda _: asyncio.run(order_async()) if command["do"] == "async" else order(),
        endpoint=command["endpoint"],
        lease=command["lease"],
    ).envelope.parse_json()


say({})
for line in sys.stdin:
    command = {"tenant": TENANT, "points": 0, **json.loads(line)}
    try:
        say(execute())
    except Exception as error:
        say({"error": repr(error), "token": command.get("token")})
