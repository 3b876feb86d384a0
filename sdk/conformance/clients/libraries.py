"""Sends calls through stripe, requests and httpx, set up to retry as their users do.

Each line of the input is a call, and each line of the output the result of one. driver/clients.py has the members.
"""

import base64
import json
import sys
import threading
import time
from collections.abc import Callable, Iterator, Mapping
from typing import Any
from urllib.parse import urlsplit

import httpx
import requests
import stripe
from requests.adapters import HTTPAdapter
from urllib3.util import Retry

Object = dict[str, Any]
RETRIED = (429, 500, 502, 503, 504)
PRINTING = threading.Lock()
HTTPX = httpx.Client(trust_env=False)


def result(status: int | None, headers: Mapping[str, str], body: bytes) -> Object:
    return {"status": status, "headers": dict(headers), "body_base64": base64.b64encode(body).decode()}


def content(call: Object) -> bytes | Iterator[bytes]:
    body: bytes = call["body"].encode()
    return iter([body[:5], body[5:]]) if call["chunked"] else body


def with_requests(call: Object) -> Object:
    retry = Retry(total=call["retries"], backoff_factor=0.1, status_forcelist=RETRIED, allowed_methods=None)
    with requests.Session() as session:
        session.trust_env = False
        session.mount("http://", HTTPAdapter(max_retries=retry))
        timeout = call["timeout_ms"] / 1000
        response = session.post(call["url"], data=content(call), headers=call["headers"], timeout=timeout)
        return result(response.status_code, response.headers, response.content)


def with_httpx(call: Object) -> Object:
    # httpx retries only failed connections by itself.
    for attempt in range(call["retries"]):
        try:
            timeout = call["timeout_ms"] / 1000
            response = HTTPX.post(call["url"], content=content(call), headers=call["headers"], timeout=timeout)
            if response.status_code not in RETRIED:
                return result(response.status_code, response.headers, response.content)
        except httpx.TimeoutException:
            pass
        time.sleep(0.1 * 2**attempt)
    return {"error": "no attempt is left"}


def with_stripe(call: Object) -> Object:
    url = urlsplit(str(call["url"]))
    headers = {name: value for name, value in call["headers"].items() if name.startswith("conformance-")}
    with requests.Session() as session:
        session.trust_env = False
        client = stripe.StripeClient(
            "sk_test_conformance",
            base_addresses={"api": f"http://{url.netloc}"},
            max_network_retries=call["retries"],
            http_client=stripe.RequestsClient(timeout=call["timeout_ms"] / 1000, session=session),
        )
        options: Object = {"idempotency_key": call["headers"].get("idempotency-key"), "headers": headers}
        try:
            response = client.raw_request("post", url.path, **json.loads(call["body"]), **options)  # pyright: ignore[reportUnknownMemberType]
        except stripe.StripeError as error:
            return {**result(error.http_status, error.headers or {}, b""), "error": type(error).__name__}
        return result(response.code, response.headers, response.body.encode())


CLIENTS: dict[str, Callable[[Object], Object]] = {"requests": with_requests, "httpx": with_httpx, "stripe": with_stripe}


def answer(call: Object) -> None:
    try:
        outcome = CLIENTS[call["client"]](call)
    except Exception as error:
        outcome = {"error": repr(error)}
    with PRINTING:
        print(json.dumps({"number": call["number"], **outcome}), flush=True)


if __name__ == "__main__":
    for line in sys.stdin:
        threading.Thread(target=answer, args=(json.loads(line),), daemon=True).start()
