"""The guide's Celery task, with a row in PostgreSQL as its effect.

celery_worker.py send REDIS_PORT COUNT
celery_worker.py work REDIS_PORT NODE DATABASE SLOTS
"""

import sys

import psycopg
from celery import Celery
from celery.signals import worker_ready
from holdfast_client import Client
from holdfast_client.celery import idempotent_task

command, redis_port, *arguments = sys.argv[1:]
app = Celery("shop", broker=f"redis://127.0.0.1:{redis_port}")
connection: psycopg.Connection | None = None


def charge(order: dict[str, str]) -> dict[str, str]:
    global connection
    if connection is None or connection.closed:
        connection = psycopg.connect(database, autocommit=True)
    connection.execute("INSERT INTO effects (message) VALUES (%s)", [order["id"]])
    return {"charged": order["id"]}


if command == "send":
    for number in range(int(arguments[0])):
        app.send_task("charge", [{"id": f"m{number}"}])
else:
    node, database, slots = arguments
    client = Client(node, tenant="conformance")
    app.task(name="charge", base=idempotent_task(client, key=lambda order: order["id"], endpoint="charge"))(charge)
    worker_ready.connect(lambda **_: print("ready", file=sys.__stdout__, flush=True), weak=False)
    app.worker_main(["--quiet", "worker", "--concurrency", slots, "--hostname", f"{hash(database)}@shop"])
