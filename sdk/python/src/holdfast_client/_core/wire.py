"""The JSON of the store's HTTP API. A decoder raises one of `MALFORMED` for a response that it does not understand."""

import base64
import json
import math
from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Any, Literal, get_args

from .. import model
from ..errors import StoreError
from .runtime import NodeError, Reply
from .verdict import PeekAnswer

type Json = Mapping[str, Any]
type Unavailable = Literal["size-exceeded", "streaming"]

MALFORMED = (LookupError, TypeError, ValueError, AttributeError, ArithmeticError, RecursionError)
# An intermediary that answers with one of these has not passed the request on.
_REFUSED_OUTRIGHT = frozenset({400, 401, 403, 404, 405, 407, 411, 413, 414, 415, 431, 501})
# The pause that is advised after an answer that is not the store's.
_FOREIGN_PAUSE = 1.0
_NOT_FROM_NODE = "status {} is not from a node: check the address, and proxies on the way"
# With arguments, `json.dumps` builds an encoder each time.
_JSON = json.JSONEncoder(separators=(",", ":"), allow_nan=False)
# The characters of base64 from which `to_json` inserts a body. That copies the call, so short ones are spared.
_LONG_BODY = 2048


class ForeignError(StoreError):
    """Something other than the store has answered. It has no `retry_after`, so its call is not resent."""


@dataclass(slots=True)
class Granted:
    """A grant as the store sent it. The durations count from before the request was sent."""

    token: str = field(repr=False)
    fencing: model.FencingToken
    start_within: float
    finish_within: float
    lease: float
    attempt: int
    checkpoint: model.Checkpoint | None
    possible_duplicate: bool
    repeated: bool
    endpoint: str | None
    fingerprint: bytes | None
    holds: bool


@dataclass(slots=True)
class Ended:
    """What the store has decided after an End. proto/holdfast/v1/reservations.proto describes the members."""

    outcome: Literal["stored", "released", "held", "lapses", "late", "stale_token"]
    expires_at_unix_ms: int | None
    outcome_unknown: bool
    unavailable: Unavailable | None
    cause: str | None
    first: model.Replay | None
    state: str | None

    @property
    def status(self) -> Literal["executed", "released", "unknown"]:
        """The `Idempotency-Status` of a response that is not late."""
        return "executed" if self.outcome == "stored" else "released" if self.outcome == "released" else "unknown"


def millis(seconds: float) -> int:
    """Converts seconds to whole milliseconds, rounded up."""
    return math.ceil(round(seconds * 1000, 6))


def to_json(call: Json) -> bytes:
    """Raises `ValueError` for NaN. A long body is inserted afterwards: base64 needs no escapes, which are slow."""
    name = "request" if "request" in call else "response" if "response" in call else "envelope"
    body = call[name]["body_base64"] if name in call else ""
    if len(body) < _LONG_BODY:
        return _JSON.encode(call).encode()
    # Within a text, these quotes would be escaped.
    before, _, after = _JSON.encode({**call, name: {**call[name], "body_base64": ""}}).partition('"body_base64":""')
    return f'{before}"body_base64":"{body}"{after}'.encode()


def encode_fingerprint(request: model.Request | model.Digest) -> dict[str, Any]:
    if isinstance(request, model.Digest):
        return {"fingerprint": request.value.hex()}
    return {"request": encode_request(request)}


def encode_request(request: model.Request) -> Json:
    fields = {"method": request.method, "path": request.path, "headers": list(request.headers)}
    return fields | {"body_base64": _base64(request.body)} | ({"partial": True} if request.partial else {})


def encode_envelope(envelope: model.Envelope) -> Json:
    return {"status": envelope.status, "headers": list(envelope.headers), "body_base64": _base64(envelope.body)}


def encode_checkpoint(checkpoint: model.Checkpoint) -> Json:
    return {"name": checkpoint.name, "data_base64": _base64(checkpoint.data)}


def failure(reply: Reply) -> StoreError:
    """Converts a response that is not a success. It is indefinite unless it shows that nothing was done."""
    try:
        problem: Json = reply.json()
        code, definite, retryable = str(problem["code"]), problem["definite"] is True, problem["retryable"] is True
        delay_ms = problem.get("retry_after_ms", 0)
        return StoreError(code, str(problem["detail"]), definite, int(delay_ms) / 1000 if retryable else None)
    except MALFORMED:
        message = _NOT_FROM_NODE.format(reply.status)
    if reply.status == 400 and reply.body.startswith(b"this port requires TLS"):
        return NodeError("unreachable", "the node requires TLS: use https://, or set tls", True)
    if reply.status in _REFUSED_OUTRIGHT:
        return ForeignError("status-foreign", message, True)
    return NodeError("status-foreign", message, False)


def is_from_node(error: StoreError) -> bool:
    """Whether the error of a response is a node's own, and not that of a proxy."""
    return not isinstance(error, NodeError | ForeignError)


def is_unavailable(error: StoreError) -> bool:
    """Whether a node has said that it cannot serve calls now, for another reason than load."""
    return is_from_node(error) and error.definite and error.code == "store-unavailable"


def unknown_answer(reply: Reply, error: Exception) -> StoreError:
    """Converts the error of a decoder. A later version may add values, but it sends JSON and omits no member."""
    if isinstance(error, json.JSONDecodeError | UnicodeError | LookupError | TypeError):
        return ForeignError("answer-unknown", _NOT_FROM_NODE.format(reply.status), False)
    message = "the response has an outcome that this client version does not know: update it"
    return StoreError("answer-unknown", message, False)


def retry_after(error: StoreError) -> float | None:
    """Returns when a new call may succeed. What answers in place of the store may be a sidecar that is starting."""
    return _FOREIGN_PAUSE if isinstance(error, ForeignError) else error.retry_after


def reserve_outcome(answer: Json) -> Granted | model.Replay | model.NotGranted:
    match answer["outcome"]:
        case "granted":
            return _granted(answer)
        case "replay":
            return _replay(answer)
        case "mismatch":
            return model.Mismatch()
        case "other_caller":
            return _other_caller(answer)
        case "in_progress":
            return model.InProgress(answer["retry_after_ms"] / 1000)
        case "outcome_unknown":
            return model.OutcomeUnknown(int(answer["attempt"]), _checkpoint(answer))
        case "in_doubt":
            return model.InDoubt(answer["retry_after_ms"] / 1000)
        case "superseded":
            return model.Superseded(int(answer["epoch"]))
        case "expired":
            return model.Expired()
        case "limited":
            return _limited(answer)
        case other:
            raise ValueError(other)


def peek_outcome(answer: Json) -> model.Replay | model.Mismatch | PeekAnswer:
    match answer["outcome"]:
        case "replay":
            return _replay(answer)
        case "mismatch":
            return model.Mismatch()
        case "other_caller":
            return _other_caller(answer)
        case "unused" if answer["confirmed"] is True:
            return PeekAnswer.UNUSED
        case "unused":
            return PeekAnswer.UNUSED_ON_HEALTHY if answer["healthy"] is True else PeekAnswer.UNUSED_ON_UNHEALTHY
        case _:
            return PeekAnswer.IN_USE


def claim_outcome(answer: Json) -> Granted | model.NotClaimable | model.Limited:
    match answer["outcome"]:
        case "claimed":
            return _granted(answer)
        case "not_claimable":
            return model.NotClaimable(_state(answer))
        case "limited":
            return _limited(answer)
        case other:
            raise ValueError(other)


def completed(answer: Json) -> model.Completed:
    return model.Completed(_one_of(answer["recorded"], "answer", "repeated", "late"), int(answer["expires_at_unix_ms"]))


def ended(answer: Json) -> Ended:
    outcome = _one_of(answer["outcome"], "stored", "released", "held", "lapses", "late", "stale_token")
    return Ended(
        outcome=outcome,
        expires_at_unix_ms=int(answer["expires_at_unix_ms"]) if outcome == "stored" else None,
        outcome_unknown=answer.get("outcome_unknown") is True,
        unavailable=answer.get("unavailable") or None,
        cause=answer.get("cause"),
        first=_replay(answer["first"]) if answer.get("first") else None,
        state=answer.get("state"),
    )


def is_completed(answer: Json) -> bool:
    return answer["completed"] is True


def is_current(answer: Json) -> bool:
    """Decodes the outcome of Release, Extend, Checkpoint or Resolve: false if the token is stale."""
    return (
        _one_of(answer["outcome"], "released", "extended", "checkpointed", "resolved", "stale_token") != "stale_token"
    )


def released(answer: Json) -> tuple[bool, bool]:
    """Returns whether the grant is released, and whether another one is in progress."""
    return is_current(answer), answer.get("state") == "held"


def is_acknowledged(answer: Json) -> bool:
    return answer["acknowledge"] is True


def extended_lease(answer: Json) -> float | None:
    return answer["lease_ms"] / 1000 if is_current(answer) else None


def envelope(fields: Json) -> model.Envelope:
    headers = tuple((str(name), str(value)) for name, value in fields["headers"])
    return model.Envelope(int(fields["status"]), base64.b64decode(fields["body_base64"], validate=True), headers)


def record(answer: Json) -> model.Record:
    return model.Record(
        key=answer["key"],
        state=_state(answer),
        endpoint=answer["endpoint"],
        fingerprint=bytes.fromhex(answer["fingerprint"]),
        fencing=_optional_fencing(answer),
        attempt=answer["attempt"],
        checkpoint=_checkpoint(answer),
        envelope=envelope(answer["envelope"]) if answer.get("envelope") else None,
        completed_at_unix_ms=answer.get("completed_at_unix_ms"),
        expires_at_unix_ms=answer.get("expires_at_unix_ms"),
        history=[
            model.HistoryEvent(event["at_unix_ms"], event["kind"], _fencing(event), event.get("detail", ""))
            for event in answer["history"]
        ],
    )


def key_page(answer: Json) -> tuple[list[model.KeySummary], str | None]:
    return [_summary(key) for key in answer["keys"]], answer.get("next")


def changes(answer: Json) -> model.Changes:
    return model.Changes([_summary(event) for event in answer["events"]], answer["position"])


def conflict_page(answer: Json) -> tuple[list[model.Conflict], str | None]:
    return [_conflict(conflict) for conflict in answer["conflicts"]], answer.get("next")


def contract(answer: Json) -> model.Contract:
    return model.Contract(
        policy=answer.get("policy"),
        revision=int(answer["revision"]),
        severity=_one_of(answer["severity"], "critical", "high", "medium", "low"),
        stage=_one_of(answer["stage"], "off", "observe", "optional", "required", "strict"),
        consistency=answer["consistency"],
        fail=_one_of(answer["fail"], "open", "closed"),
        on_lapse=_one_of(answer["on_lapse"], "regrant", "hold"),
        lease=answer["lease_ms"] / 1000,
        retention=answer["retention_ms"] / 1000,
        statuses=None if answer.get("statuses") is None else frozenset(answer["statuses"]),
        headers=frozenset(name.lower() for name in answer["headers"]),
        max_body_bytes=int(answer["max_body_bytes"]),
        fingerprint_headers=frozenset(name.lower() for name in answer["fingerprint_headers"]),
        path_prefixes=tuple(answer.get("path_prefixes", ())),
        client_header=(answer.get("client_header") or "").lower(),
        hold_by_default=answer.get("hold_by_default") is True,
    )


def topology(answer: Json) -> tuple[int, list[str], list[str]]:
    """Returns the number of partitions, the address of each one's leader (empty if unknown), and all addresses."""
    addresses = {node["node_id"]: str(node["address"]) for node in answer["nodes"]}
    return int(answer["partitions"]), [addresses.get(node, "") for node in answer["leaders"]], list(addresses.values())


def health(answer: Json) -> bool:
    """Returns whether the node of a topology is healthy."""
    topology(answer)
    return answer.get("healthy") is not False


def _replay(answer: Json) -> model.Replay:
    times = int(answer["completed_at_unix_ms"]), int(answer["expires_at_unix_ms"])
    return model.Replay(envelope(answer["envelope"]), *times, _fencing(answer))


def _other_caller(answer: Json) -> model.OtherCaller:
    return model.OtherCaller(str(answer.get("advice") or ""), tuple(answer.get("digest_fields") or ()))


def _granted(answer: Json) -> Granted:
    return Granted(
        token=str(answer["token"]),
        fencing=_fencing(answer),
        start_within=answer["start_within_ms"] / 1000,
        finish_within=answer["finish_within_ms"] / 1000,
        lease=answer["lease_ms"] / 1000,
        attempt=int(answer["attempt"]),
        checkpoint=_checkpoint(answer),
        possible_duplicate=bool(answer["possible_duplicate"]),
        repeated=bool(answer["repeated"]),
        endpoint=answer.get("endpoint"),
        fingerprint=bytes.fromhex(answer["fingerprint"]) if "fingerprint" in answer else None,
        holds=answer.get("holds") is True,
    )


def _limited(answer: Json) -> model.Limited:
    retry_after = answer.get("retry_after_ms", 0) / 1000
    return model.Limited(str(answer["limit"]), retry_after, answer.get("quota"), answer.get("window_s"))


def _summary(fields: Json) -> model.KeySummary:
    return model.KeySummary(
        key=fields["key"],
        state=_state(fields),
        endpoint=fields["endpoint"],
        fencing=_optional_fencing(fields),
        attempt=fields["attempt"],
        changed_at_unix_ms=fields["changed_at_unix_ms"],
        checkpoint_name=fields.get("checkpoint_name"),
        expires_at_unix_ms=fields.get("expires_at_unix_ms"),
    )


def _conflict(fields: Json) -> model.Conflict:
    return model.Conflict(
        id=fields["id"],
        tenant=fields["tenant"],
        key=fields["key"],
        endpoint=fields["endpoint"],
        found_at_unix_ms=fields["found_at_unix_ms"],
        fencing=_optional_fencing(fields),
        ran=[envelope(response) for response in fields["ran"]],
        answer=envelope(fields["answer"]) if fields.get("answer") else None,
        worker=fields.get("worker") or None,
    )


def _checkpoint(answer: Json) -> model.Checkpoint | None:
    fields = answer.get("checkpoint")
    return model.Checkpoint(fields["name"], base64.b64decode(fields["data_base64"], validate=True)) if fields else None


def _fencing(fields: Json) -> model.FencingToken:
    return model.FencingToken(int(fields["fencing"]["epoch"]), int(fields["fencing"]["sequence"]))


def _optional_fencing(fields: Json) -> model.FencingToken | None:
    return _fencing(fields) if fields.get("fencing") else None


def _state(fields: Json) -> model.KeyState:
    return _one_of(fields["state"], *get_args(model.KeyState))


def _one_of(value: Any, *known: str) -> Any:
    if value not in known:
        raise ValueError(value)
    return value


def _base64(data: bytes) -> str:
    return base64.b64encode(data).decode()
