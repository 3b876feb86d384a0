"""The package where the process is frozen between requests, and on systems other than Linux."""

import asyncio
import subprocess
import sys
from typing import Any

import pytest
import support
from fastapi import FastAPI
from mangum import Mangum
from support import LIMIT, Received, Response, state_of

from holdfast_client import AsyncClient, Client, RetryPolicy
from holdfast_client.asgi import IdempotencyMiddleware

EVENT = {
    "version": "2.0",
    "requestContext": {"http": {"method": "POST", "path": "/", "sourceIp": "127.0.0.1"}},
    "headers": {"idempotency-key": "k"},
    "body": "order",
}


def test_a_function_records_its_outcome_before_it_is_frozen(store: str, client: Client) -> None:
    """Between two invocations the event loop does not run, as in a frozen process."""
    failures = [None]

    def fail_first_completion(received: Received) -> Response | None:
        return failures.pop() if failures and received.target == "/v1/end" else support.forward(store, received)

    loop = asyncio.new_event_loop()
    asyncio.set_event_loop(loop)
    with support.server(fail_first_completion) as proxy:
        api, calls = FastAPI(), AsyncClient(proxy, tenant=client.tenant, retry=RetryPolicy(attempts=1))
        api.add_middleware(IdempotencyMiddleware, client=calls, report_traffic=False, record_limit=0.2)
        api.post("/")(lambda: "paid")
        handler: Any = Mangum(api)
        try:
            assert handler(EVENT, None)["headers"]["idempotency-status"] == "unrecorded"
            assert state_of(client, "k") == "completed"
            assert handler(EVENT, None)["headers"]["idempotency-status"] == "replayed"
        finally:
            loop.run_until_complete(calls.aclose())
            asyncio.set_event_loop(None)
            loop.close()


@pytest.mark.parametrize(
    ("platform", "missing"),
    [("darwin", "time.CLOCK_BOOTTIME"), ("win32", "time.CLOCK_BOOTTIME, time.clock_gettime, os.fork")],
)
def test_nothing_of_linux_alone_is_needed(store: str, client: Client, platform: str, missing: str) -> None:
    program = f"""if True:
        import asyncio, http.client, logging, os, random, ssl, sys, tempfile, time, uuid, concurrent.futures.thread
        sys.platform = "{platform}"
        del {missing}, os.register_at_fork
        import holdfast_client.asgi, holdfast_client.wsgi
        from holdfast_client import *
        with Client("{store}", tenant="{client.tenant}") as client:
            print(*(client.run("k", Digest(b"1"), lambda _: Envelope(204)).status for _ in range(2)))
    """
    assert subprocess.check_output([sys.executable, "-c", program], text=True, timeout=LIMIT) == "executed replayed\n"
