"""Compares a response with what a scenario expects, and with what holds for every response of its kind."""

import functools
import gzip
import json
import time
from collections.abc import Mapping
from datetime import datetime

from .processes import SUITE
from .values import Object, Violation, known_members, require, require_match
from .wire import Request, Response

_COMPARED = ("status", "headers", "text", "json", "complete", "error", "expires_in_s")
_DESCRIBE_THE_BODY = ("content-type", "content-encoding")
_TIMESTAMP = r"\d{4}-\d\d-\d\dT\d\d:\d\d:\d\d(\.\d+)?Z"


def check(
    expected: Object, request: Request, response: Response, earlier: Mapping[str, Response], bodies: Mapping[int, bytes]
) -> None:
    """Raises a `Violation` if the response is not as expected. `bodies` has what the handler sent in each effect."""
    known_members(expected, (*_COMPARED, "is", "echoes", "problem", "effect", "same_as"))
    try:
        seen = _describe(response)
        require_match({"complete": True} | {n: expected[n] for n in _COMPARED if n in expected}, seen, "response")
        if "is" in expected:
            marks = _marks(expected["is"], expected.get("echoes"), request, response)
            require_match(marks, seen["headers"], "headers")
        if "problem" in expected:
            require_match(_problem(expected["problem"], response), seen, "problem")
        if "effect" in expected:
            number = expected["effect"]
            require(_decoded(response) == bodies.get(number), f"the body is not that of effect {number}")
        if "same_as" in expected:
            first = earlier[expected["same_as"]]
            headers = {name: first.header(name) for name in _DESCRIBE_THE_BODY}
            require_match({"status": first.status, "headers": headers}, seen, "replay")
            require(response.body == first.body, f"the body differs from the first one, {first.body[:120]!r}")
    except Violation as violation:
        status = response.header("idempotency-status")
        raise Violation(f"{violation} [got {response.status} {status} {response.body[:240]!r}]") from None


def _describe(response: Response) -> Object:
    expires_in_s = None
    if expires := response.header("idempotency-expires"):
        require_match({"@regex": _TIMESTAMP}, expires, "idempotency-expires")
        expires_in_s = datetime.fromisoformat(expires[:19] + "+00:00").timestamp() - time.time()
    return {
        "status": response.status,
        "headers": {name: response.header(name) for name, _ in response.headers},
        "text": _decoded(response).decode(errors="replace"),
        "json": response.json(),
        "complete": response.complete,
        "error": response.error,
        "expires_in_s": expires_in_s,
    }


def _decoded(response: Response) -> bytes:
    if response.header("content-encoding") != "gzip":
        return response.body
    try:
        return gzip.decompress(response.body)
    except OSError, EOFError:
        raise Violation("the body has content-encoding gzip and is not compressed") from None


def _marks(status: str | None, key: str | None, request: Request, response: Response) -> Object:
    """Returns the headers that go with a value of `Idempotency-Status`."""
    marks: Object = {"idempotency-status": status, "idempotent-replayed": "true" if status == "replayed" else None}
    name = "repeatability-request-id" if request.header("repeatability-first-sent") else "idempotency-key"
    marks[name] = None if status in (None, "unprotected") else key or request.header(name)
    if status not in ("executed", "replayed"):
        marks["idempotency-expires"] = None
    elif response.header("idempotency-replay-unavailable") is None:
        marks["idempotency-expires"] = {"@not": None}
    return marks


def _problem(code: str, response: Response) -> Object:
    members = {"type": {"@regex": f".*/{code}"}, "code": code, "status": response.status, "detail": {"@regex": ".+"}}
    fixed, should_retry = _catalog().get(code, ({"title": {"@regex": ".+"}}, {}))
    return {"headers": {"content-type": "application/problem+json", **should_retry}, "json": members | fixed}


@functools.cache
def _catalog() -> dict[str, tuple[Object, Object]]:
    """Returns the members and headers that are the same in all problems of a code, as the Rust code writes them."""
    catalog: dict[str, tuple[Object, Object]] = {}
    for vector in json.loads((SUITE / "vectors" / "problems.json").read_text())["cases"]:
        body, headers = json.loads(vector["body"]), dict(vector["headers"])
        fixed = {name: body[name] for name in ("title", "retryable")}
        catalog[vector["code"]] = (fixed, {"stripe-should-retry": headers.get("stripe-should-retry")})
    return catalog
