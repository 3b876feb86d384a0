"""What the property-based test of the HTTP API may not take from the schema alone.

A schema cannot say everything: that a token is one that was granted, or that a text has so many bytes. A request that fits
the schema may be refused for one of the reasons below, which the field's description says, and for no other.
"""

import difflib
import itertools
import json
import os
import re

import requests
import schemathesis

NODE = os.environ["HOLDFAST_NODE"]
TENANT = "acme"
# A lease so short that a busy machine may not answer within it, in milliseconds.
SHORT_LEASE_MS = 1_000
# The lease of the keys that claim and resolve are about.
LAPSED_LEASE_MS = 50
turns = itertools.count()

BYTES = {"actor": 128, "reason": 512, "worker": 128, "checkpoint.name": 64}


def is_said(code: str, field: str, body: dict) -> bool:
    """Whether the documentation says that this body is refused, though it fits the schema."""
    if code == "token-invalid":
        # Those that the schema's texts make are no token, and one that was granted is another key's.
        return True
    if field == "delivery.path":
        return not re.fullmatch(r"/[\w/]{0,8000}", body["delivery"]["path"], re.ASCII)
    body = body.get("reserve", body)
    if code == "verdict-invalid" and field == "envelope.status":
        return body["envelope"]["status"] < 200
    if code == "key-invalid":
        return body.get("key", "").startswith("hf1.")
    if field in ("after", "id"):
        # Cursors, positions and names of conflicts are those that the store has returned.
        return True
    if field == "caller":
        return body.get("refusal") is not None and body.get("caller") is None
    if field in BYTES:
        value = body.get("checkpoint", {}).get("name", "") if field == "checkpoint.name" else body.get(field, "")
        return len(value.encode("utf-8", "surrogatepass")) > BYTES[field]
    if not body.get("endpoint"):
        # The endpoint's default is the method and the path of the request, and has to be a name.
        request = body.get("request") or {}
        path = request.get("path", "").split("?")[0].split("#")[0]
        return field == "endpoint" and len(f"{request.get('method', '')} {path}") > 256
    return False


@schemathesis.check
def accepted_as_documented(ctx, response, case):
    """A request that fits the schema is refused only for what the documentation says besides."""
    if response.status_code not in (400, 413, 415, 422) or not case.meta.generation.mode.is_positive:
        return
    problem = json.loads(response.content)
    body = case.body if isinstance(case.body, dict) else {}
    # The tester takes a listed key such as `a%9f` for an encoded one, and sends a replacement character in its place.
    if "%EF%BF%BD" in response.request.url:
        return
    if problem.get("field") == "until_unix_ms" and int(case.query["until_unix_ms"]) <= int(case.query["since_unix_ms"]):
        return
    if case.path == "/v1/withdraw" and problem["code"] == "nonce-invalid" and body.get("nonce") is None:
        return
    # An additional member is refused if it looks like a misspelt one, as `none` does for `nonce`.
    unknown = re.search(r"unknown field `([^`]+)`, expected one of (.*)", problem["detail"])
    if unknown and unknown[1] in body and difflib.get_close_matches(unknown[1], re.findall(r"`(\w+)`", unknown[2])):
        return
    if not is_said(problem["code"], problem.get("field") or "", body):
        raise AssertionError(f"a request that fits the schema is refused: {problem['code']}: {problem['detail']}")


@schemathesis.check
def no_server_error(ctx, response, case):
    """The server fails at nothing. That a short lease expired before the grant could be returned is no failure."""
    if response.status_code < 500:
        return
    problem = json.loads(response.content)
    body = case.body if isinstance(case.body, dict) else {}
    # A claim without a lease gets the one that the key was granted under.
    lease = body.get("lease_ms") or (LAPSED_LEASE_MS if "worker" in body else None)
    if problem["code"] != "outcome-indefinite" or lease is None or lease >= SHORT_LEASE_MS:
        raise AssertionError(f"a server error: {problem['code']}: {problem['detail']}")


def reserve(key: str, lease_ms: int) -> dict:
    """The answer for a new key: a grant, unless the lease is too short for this machine."""
    body = {"tenant": TENANT, "key": key, "fingerprint": "aa", "lease_ms": lease_ms}
    return requests.post(f"{NODE}/v1/reserve", json=body, timeout=10).json()


# Keys whose lease ran out before the test began, under a policy that holds them: what claim and resolve are about.
ANSWERS = {key: reserve(key, LAPSED_LEASE_MS) for key in (f"lapsed-{number}" for number in range(63))}
FENCING = {key: answer["fencing"] for key, answer in ANSWERS.items() if "fencing" in answer}
LAPSED = list(FENCING)


@schemathesis.hook
def before_call(ctx, case, kwargs):
    """Leads most requests that fit the schema to a key that there is: generated ones would find none."""
    turn = next(turns)
    if not case.meta.generation.mode.is_positive or turn % 4 == 0:
        return
    lapsed = LAPSED[turn % len(LAPSED)]
    body = case.body
    if case.path.startswith("/v1/conflicts"):
        return
    if isinstance(body, dict) and "token" in body:
        key = f"granted-{turn}"
        case.body = {**body, "tenant": TENANT, "key": key, "token": reserve(key, 60_000)["token"]}
    elif isinstance(body, dict) and ("worker" in body or "verdict" in body):
        fencing = {"fencing": FENCING[lapsed]} if "verdict" in body else {}
        case.body = {**body, **fencing, "tenant": TENANT, "key": lapsed}
    elif isinstance(body, dict) and "fingerprint" in body and turn % 2 == 0:
        case.body = {**body, "tenant": TENANT, "key": lapsed}
    elif "key" in case.path_parameters:
        case.path_parameters = {"tenant": TENANT, "key": lapsed}
