"""What all servers share: the options of a mount, and the messages to and from the driver."""

import base64
import hashlib
import os
from collections.abc import Callable, Mapping
from typing import Any, NoReturn

from holdfast_client import (
    BodyKey,
    Checkpoint,
    Decision,
    Envelope,
    FormKey,
    HeaderKey,
    NotNow,
    Options,
    Refused,
    Result,
    RetryPolicy,
    Rules,
    Step,
    Tls,
    UnverifiedWebhook,
    Webhook,
    current_execution,
)

Json = dict[str, Any]

METHODS = ["GET", "HEAD", "POST", "PUT", "PATCH", "DELETE", "OPTIONS"]
DRIVER_TIMEOUT = 120
_PADDING = os.urandom(500_000).hex()
_RULES = (
    "profile",
    "in_flight",
    "on_failure",
    "repeatable",
    "shared_keys",
    "stage",
    "lease",
    "retention",
    "wait",
    "work_limit",
    "max_request_bytes",
)
_OPTIONS = (
    "request_limit",
    "buffer_idle_timeout",
    "record_limit",
    "max_buffered_bytes",
    "methods",
    "pages",
    "challenge",
)
_RENAMED = {"silence": "buffer_idle_timeout", "max_held_bytes": "max_buffered_bytes"}


def client_settings(config: Json) -> Json:
    settings = {"elsewhere": config.get("elsewhere", ()), "tenant": config["tenant"]}
    if "ca_file" in config:
        settings |= {"tls": Tls(ca_file=config["ca_file"]), "token_file": config["token_file"]}
    if not config.get("retry_budget", True):
        settings["retry"] = RetryPolicy(budget_share=0, budget_per_second=0)
    return settings


def options(mount: Json, header: Callable[[Any, str], str | None]) -> Options:
    """`header` reads a header of the framework's request."""
    given: Json = {}
    for name, value in mount.items():
        short = name.removesuffix("_ms")
        given[_RENAMED.get(short, short)] = value if short == name else value / 1000
    rules = Rules(**{name: given[name] for name in _RULES if name in given})
    chosen = Options(rules=rules, **{name: given[name] for name in _OPTIONS if name in given})
    if key := mount.get("key"):
        chosen["key"] = HeaderKey(**key) if "header" in key else FormKey(**key) if "field" in key else BodyKey(**key)
    if webhook := mount.get("webhook"):
        chosen["webhook"] = Webhook(**webhook) if "sender" in webhook else UnverifiedWebhook(**webhook)
    if "scope_header" in mount:
        chosen["scope"] = lambda request: header(request, mount["scope_header"])
    if "caller_header" in mount:
        chosen["caller"] = lambda request: header(request, mount["caller_header"])
    return chosen


def tenant(config: Json, header: str | None) -> str | None:
    return None if header == "-" else config["tenant"] if header is None else header


def bare_result(padding: str | None) -> Json:
    """`padding` is the header `Conformance-Padding`."""
    return {"padding": _PADDING[: int(padding or 0)]}


def effect(case: str | None, method: str, target: str, body: bytes) -> Json:
    report: Json = {"case": case, "pid": os.getpid(), "method": method, "target": target, "execution": None}
    if execution := current_execution():
        previous = execution.previous_checkpoint
        report["execution"] = {
            "tenant": execution.tenant,
            "key": execution.key,
            "attempt": execution.attempt,
            "possible_duplicate": execution.possible_duplicate,
            "fencing_token": str(execution.fencing),
            "checkpoint": previous and {"name": previous.name, "data": previous.data.decode()},
            "propagated": execution.propagate("next"),
        }
    return report | {"body_sha256": hashlib.sha256(body).hexdigest()}


def checkpoint(script: Json) -> Checkpoint | None:
    fields = script.get("checkpoint")
    return Checkpoint(fields["name"], fields["data"].encode()) if fields else None


def decide(script: Json) -> None:
    if execution := current_execution():
        execution.disposition = script.get("fate")
    if script.get("not_now") == "own":
        raise NotNow
    if script.get("throw"):
        raise RuntimeError("the script raises")


def not_now(_execution: object) -> NoReturn:
    raise NotNow


def job_result(script: Json) -> Envelope:
    if script.get("not_now") == "own":
        raise NotNow
    if script.get("throw"):
        raise RuntimeError("the script raises")
    return Envelope(204)


def is_done(result: Result | Decision) -> bool:
    return result.action == "acknowledge" if isinstance(result, Decision) else result.status in ("executed", "replayed")


def decoded(fields: Mapping[str, str], name: str) -> bytes:
    return base64.b64decode(fields.get(name, ""))


def step_report(order: Json, name: str, action: str, step: Step, result: object) -> Json:
    facts = {"key": step.key, "fencing_token": str(step.fencing), "result": result}
    return {"case": order.get("case"), "pid": os.getpid(), "action": action, "step": name, **facts}


def step_result(answer: Json) -> Any:
    if answer.get("not_now"):
        raise NotNow
    if answer.get("refused"):
        raise Refused(**answer["refused"])
    if answer.get("throw"):
        raise RuntimeError("the script raises")
    return answer.get("result")


def saga_response(order: Json, results: list[Any]) -> Envelope:
    if order.get("refuse") is not None:
        raise Refused(order["refuse"])
    return Envelope.json(201, {"results": results})
