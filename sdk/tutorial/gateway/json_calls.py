"""Calls the bank and the store with Python's standard library."""

import json
from typing import Any
from urllib.request import ProxyHandler, Request, build_opener

BANK = "http://127.0.0.1:8082"
STORE = "http://127.0.0.1:7400/v1"


def call(url: str, body: object = None) -> Any:
    """Sends a GET, or a POST of `body`, once. Returns the JSON of a success, and raises `OSError` otherwise."""
    request = Request(url, None if body is None else json.dumps(body).encode(), {"content-type": "application/json"})
    with build_opener(ProxyHandler({})).open(request, timeout=60) as response:
        return json.load(response)
