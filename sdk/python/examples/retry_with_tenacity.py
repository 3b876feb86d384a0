"""Retries with tenacity above `IdempotentTransport`, with one key for all tries."""

import uuid

import httpx
from tenacity import retry, retry_if_exception_type, stop_after_attempt, wait_random_exponential

from holdfast_client import current_execution


def charge(payments: httpx.Client, cents: int) -> httpx.Response:
    # The transport recognizes a retry only by an equal request. With its own key, a try may also have a new token.
    execution = current_execution()
    key = execution.child("charge") if execution else str(uuid.uuid4())

    @retry(
        retry=retry_if_exception_type(httpx.TransportError),
        stop=stop_after_attempt(3),
        wait=wait_random_exponential(0.1),
        reraise=True,
    )
    def send() -> httpx.Response:
        return payments.post("/charges", json={"cents": cents}, headers={"Idempotency-Key": key})

    return send()
