"""One planted bug for each rule. The scenario of a rule has to fail with it, in its first variant."""

import base64
import json
import secrets
from collections.abc import Callable
from dataclasses import replace

from .bug import Bug
from .values import Object
from .wire import Request, Response

#: What the store answers to calls that succeed.
_SUCCESS: dict[str, Object] = {
    "extend": {"outcome": "extended", "lease_ms": 2000},
    "complete": {"outcome": "completed", "recorded": "answer", "expires_at_unix_ms": 4_000_000_000_000},
    "withdraw": {"completed": False},
    "release": {"outcome": "released"},
    "checkpoint": {"outcome": "checkpointed"},
    "keep": {"kept": True, "acknowledge": False},
    "end": {"outcome": "stored", "outcome_unknown": False, "expires_at_unix_ms": 4_000_000_000_000},
}
_ENDLESS: Object = {"start_within_ms": 60_000, "finish_within_ms": 60_000, "lease_ms": 60_000}


def _request(does: str, **members: object) -> Bug:
    """The server gets each request with these members."""
    return Bug(does, request=lambda request: vars(request).update(members))


def _header(does: str, name: str, change: Callable[[str], str | None]) -> Bug:
    """The server gets a header of each request changed."""
    return Bug(does, request=lambda request: request.set_header(name, change(request.header(name) or "")))


def _mount(does: str, name: str) -> Bug:
    """Requests go to a mount with other options."""

    def change(request: Request) -> None:
        request.target = f"/{name}/{request.target.split('/', 2)[2]}"

    return Bug(does, request=change)


def _answered(does: str, name: str, value: str | None, when: str | None = None) -> Bug:
    """The caller gets a header of each response changed, or of those with the `Idempotency-Status` `when`."""

    def change(response: Response) -> None:
        if when in (None, response.header("idempotency-status")):
            response.set_header(name, value)

    return Bug(does, response=change)


def _skipped(does: str, *skipped: str) -> Bug:
    """These calls are not sent to the store, and seem to succeed."""
    return Bug(does, call=lambda name, _: (name, _SUCCESS[name]) if name in skipped else None)


def _call(does: str, changed: str, change: Callable[[Object], object]) -> Bug:
    """The store gets a call changed."""

    def call(name: str, body: Object) -> None:
        if name == changed:
            change(body)

    return Bug(does, call=call)


def _reply(does: str, changed: str, change: Callable[[Object], object]) -> Bug:
    """The server gets the store's answer to a call changed."""

    def reply(name: str, body: Object) -> None:
        if name == changed:
            change(body)

    return Bug(does, reply=reply)


def _contract(does: str, **members: object) -> Bug:
    """The server applies other rules than the policy's."""
    return _reply(does, "contract", lambda contract: contract.update(members))


def _outcome(does: str, actual: str, **instead: object) -> Bug:
    """The server takes one outcome of Reserve for another."""
    return _reply(does, "reserve", lambda reply: reply.get("outcome") == actual and reply.update(instead))


def _stored(does: str, change: Callable[[Object], object]) -> Bug:
    """The store gets another envelope."""
    return _call(does, "end", lambda call: "response" in call and change(call["response"]))


def _ended(does: str, **facts: object) -> Bug:
    """The store gets other facts about each ending. A fact that is `None` is omitted."""

    def change(call: Object) -> None:
        call.update(facts)
        for name in (name for name, value in facts.items() if value is None):
            del call[name]

    return _call(does, "end", change)


def _sender(does: str, change: Callable[[Object], object]) -> Bug:
    """The store gets another sender with each Reserve."""
    return _call(does, "reserve", lambda call: change(call["sender"]))


def _saga_state(checkpoint: Object | None, change: Callable[[Object], object]) -> None:
    if checkpoint:
        state = json.loads(base64.b64decode(checkpoint["data_base64"]))
        change(state)
        checkpoint["data_base64"] = base64.b64encode(json.dumps(state).encode()).decode()


def _saga_writes(does: str, change: Callable[[Object], object]) -> Bug:
    """The store gets another state of the saga."""
    return _call(does, "checkpoint", lambda call: _saga_state(call["checkpoint"], change))


def _as_stored(reply: Object) -> None:
    reply.pop("first", None)
    reply.update(_SUCCESS["end"])


def _forgets(does: str) -> Bug:
    """The key is released, and its outcome seems to be stored."""
    return replace(_ended(does, disposition="released"), reply=_reply(does, "end", _as_stored).reply)


def _stores(does: str, status: int) -> Bug:
    """A response with this status is stored, whatever has happened."""
    response: Object = {"status": status, "headers": [], "body_base64": ""}
    return _ended(does, disposition="stored", response=response, interruption=None, exception=None)


def _as_text(envelope: Object) -> None:
    text = base64.b64decode(envelope["body_base64"]).decode(errors="replace")
    envelope["body_base64"] = base64.b64encode(text.encode()).decode()


def _without_header(name: str) -> Callable[[Object], None]:
    return lambda message: message.update(headers=[line for line in message["headers"] if line[0] != name])


def _cut_short(request: Request) -> None:
    request.body, request.sent_bytes = request.body[: request.sent_bytes], None


def _first_key_only(request: Request) -> None:
    request.set_header("idempotency-key", (request.header("idempotency-key") or "").split(",")[0])


def _with_secret(call: Object) -> None:
    call["request"]["headers"].append(["x-api-key", f"{call['key']}-secret"])


def _kept_with_secret(call: Object) -> None:
    call["delivery"]["headers"].append(["x-note", f"{call['reserve']['key']}-secret"])


def _with_analytics(request: Request) -> None:
    request.set_header("cookie", (request.header("cookie") or "").replace("_ga", "ga"))


def _as_unused(does: str, outcomes: tuple[str, ...]) -> Bug:
    """The server takes these outcomes of Peek for the leader's word that the key is unused."""
    unused = {"outcome": "unused", "confirmed": True, "healthy": True, "released": False}
    return _reply(does, "peek", lambda reply: reply.get("outcome") in outcomes and reply.update(unused))


def _as_recorded_stream(reply: Object) -> None:
    if reply.get("outcome") in ("in_progress", "outcome_unknown"):
        envelope = {"status": 201, "headers": [["holdfast-replay-unavailable", "streaming"]], "body_base64": ""}
        reply.update(outcome="replay", envelope=envelope)
        reply.update(fencing=_GRANT["fencing"], fencing_token=_GRANT["fencing_token"])
        reply.update(completed_at_unix_ms=1, expires_at_unix_ms=4_000_000_000_000)


def _id_with_host(request: Request) -> None:
    request.set_header("x-github-delivery", f"{request.header('x-github-delivery')}-{request.header('host')}")


def _as_own_saga(name: str, reply: Object) -> None:
    for listed in reply.get("keys", []):
        listed["checkpoint_name"] = "saga:order"


def _ignores_catch(request: Request) -> None:
    request.body = json.dumps({**request.json(), "steps": request.json()["steps"][::2]}).encode()


def _undoes_the_first(report: Object) -> None:
    if report["action"] == "undo":
        report["step"] = "a"


def _never_stale(name: str, reply: Object) -> None:
    if reply.get("outcome") == "stale_token" and name == "checkpoint":
        reply.update(_SUCCESS[name])
    if reply.get("outcome") == "granted":
        reply.update(_ENDLESS)


_GRANT: Object = {
    "outcome": "granted",
    "token": "0" * 32,
    "attempt": 1,
    "possible_duplicate": False,
    "repeated": False,
    "fencing": {"epoch": 9, "sequence": 9},
    "fencing_token": "9.9",
    **_ENDLESS,
}

LOSES_THE_DUPLICATE_FLAG = _outcome("does not pass possible_duplicate on", "granted", possible_duplicate=False)
TAKES_A_CUT_FOR_AN_OUTAGE = Bug("takes a cut connection for an outage", faults={"cut": "store-down"})
LOSES_HELD_WORK = _call("takes all held work for done", "resolve", lambda call: call.update(verdict="executed"))
REPEATS_HELD_WORK = _call("runs all held work again", "resolve", lambda call: call.update(verdict="not_executed"))
_RANDOM_STEP_KEYS = Bug("makes a new key for each call of a step", report=lambda r: r.update(key=secrets.token_hex(8)))
_SKIPS_AN_UNDO = _saga_writes(
    "counts an undo before it ran", lambda state: "refused" in state and state.update(undone=state.get("undone", 0) + 1)
)
#: Bugs that only show when a saga is interrupted.
SAGA_BUGS = (_RANDOM_STEP_KEYS, _SKIPS_AN_UNDO)
_DROPS_THE_ENCODING = _stored("does not store Content-Encoding", _without_header("content-encoding"))
_MANGLES_BYTES = _stored("stores bodies as UTF-8 text", _as_text)
_REPEATS = _call("takes all work for repeatable", "reserve", lambda call: call.update(repeatable=True))
_NEVER_WAITS = _call("does not wait for a running attempt", "reserve", lambda call: call.update(wait_ms=0))

BUGS: dict[str, Bug] = {
    "no-settings-failure": _forgets("releases the key after a 5xx"),
    "no-settings-exception": _stores("does not report an exception", 500),
    "no-settings-no-response": _forgets("releases the key after an exception"),
    "no-settings-timeout": _REPEATS,
    "no-settings-crash": _REPEATS,
    "no-settings-saga": _reply("starts a saga again", "reserve", lambda reply: reply.pop("checkpoint", None)),
    "no-settings-provider": _forgets("releases the key after every 429"),
    "no-settings-other-caller": _call("reports no sender", "reserve", lambda call: call.pop("sender", None)),
    "no-settings-same-caller": Bug("takes every cookie for a credential", request=_with_analytics),
    "no-settings-secrets": _call("sends an API key to the store", "reserve", _with_secret),
    "no-settings-methods": _header("ignores the key of a PUT", "idempotency-key", lambda _: None),
    "no-settings-webhook": _REPEATS,
    "no-settings-job": _REPEATS,
    "no-settings-message": _REPEATS,
    "no-settings-new-credentials": _header(
        "takes a fresh token for the old one", "authorization", lambda _: "Bearer old"
    ),
    "no-settings-anonymous": _header("takes any header for a credential", "authorization", lambda sent: sent or "-"),
    "no-settings-retry-after": _ended("does not report Retry-After", other_headers=None, statuses=[201, 429]),
    "no-settings-corrected": _forgets("forgets a refusal"),
    "shared-keys": _mount("ignores shared_keys", "plain"),
    "replay": _forgets("releases the key after a success"),
    "other-methods": _request("protects every method", method="POST"),
    "chosen-methods": _mount("ignores methods", "plain"),
    "key-spelling": _header("keeps the quotes of a key", "idempotency-key", lambda key: key.replace('"', "'")),
    "key-invalid": _header("cuts a key to 255 characters", "idempotency-key", lambda key: key[:255]),
    "key-twice": Bug("takes the first of two keys", request=_first_key_only),
    "key-comma": Bug("splits a key at its comma", request=_first_key_only),
    "key-reused": _call("does not compare the query", "reserve", lambda call: call["request"].update(path="/")),
    "same-request": _call("compares JSON as bytes", "reserve", lambda call: call["request"].update(headers=[])),
    "selection": _call("omits a selected header", "reserve", lambda c: _without_header("x-account")(c["request"])),
    "long-headers": _call("sends all headers", "reserve", lambda c: c["request"]["headers"].extend([["x", "y"]] * 999)),
    "request-bodies": _call("compares no body", "reserve", lambda call: call["request"].update(body_base64="")),
    "long-request": _stored("compares only the beginning", _without_header("holdfast-request-sha256")),
    "long-encoded-request": _call("hides that a request is partial", "reserve", lambda c: c["request"].pop("partial")),
    "broken-request": Bug("executes the part of a body that arrived", request=_cut_short),
    "broken-upload": _stores("stores the 400 for a body that broke", 400),
    "slow-request": _mount("ignores the time limit of requests", "plain"),
    "memory": _mount("ignores the memory limit", "plain"),
    "eviction": _mount("lets a slow request keep its memory", "plain"),
    "body-consumed": _request("compares an empty body behind a parser", target="/plain/default", body=b""),
    "wait": _NEVER_WAITS,
    "in-progress": _mount("ignores in_flight", "impatient"),
    "lease-extended": _skipped("does not extend the lease", "extend"),
    "work-limit": _reply("answers a late attempt with its own response", "end", _as_stored),
    "hang-up": _skipped("records nothing once the caller has gone", "end"),
    "handler-throws": LOSES_THE_DUPLICATE_FLAG,
    "repeatable": _mount("ignores repeatable", "plain"),
    "checkpoint": _reply("loses the earlier checkpoint", "reserve", lambda reply: reply.pop("checkpoint", None)),
    "propagation": _header("does not pass the trace on", "traceparent", lambda _: None),
    "fate": _forgets("goes by the status alone"),
    "not-comparable": _reply("takes the refusal for a misconfiguration", "reserve", lambda r: r.update(code="other")),
    "shared-responses": _answered("replays headers that are never stored", "x-request-id", "old"),
    "added-headers": _reply("takes milliseconds for seconds", "end", lambda r: r.update(expires_at_unix_ms=10**12)),
    "stored-statuses": _ended("stores only 2xx", statuses=list(range(200, 300))),
    "released-statuses": _ended("stores every 4xx", statuses=list(range(200, 500))),
    "redirect-repeated": _stored("stores a redirect without its address", _without_header("location")),
    "failure-flagged": _mount("takes a 5xx for proof that nothing ran", "releasing"),
    "grpc-web-failure": _stores("takes the 200 for a success", 200),
    "grpc-web-held": _ended("releases after a failed call under hold", disposition="released"),
    "grpc-web-replay": _stored("does not store grpc-status", _without_header("grpc-status")),
    "grpc-web-released": _stores("keeps the key of a call that may come again", 200),
    "failure-repeated": _ended("lets a failed attempt keep its lease", disposition="lapses"),
    "failure-released": _mount("ignores on_failure = release", "plain"),
    "failure-lapses": _ended("releases after a 5xx under hold", disposition="released"),
    "failure-option": _mount("ignores on_failure", "plain"),
    "chosen-statuses": _ended("overrules the policy's statuses", statuses=list(range(200, 500))),
    "stored-headers": _stored("stores only well-known headers", _without_header("operation-location")),
    "unstored-headers": _stored("stores traces", lambda stored: stored["headers"].append(["x-request-id", "7"])),
    "credential-headers": _contract("stores a token", headers=["*", "x-auth-token"]),
    "page-headers": _stored("does not store X-Frame-Options", _without_header("x-frame-options")),
    "cookies": _header("gives the cookies to any caller", "cookie", lambda _: None),
    "shared-cookies": _header("computes another digest of the caller", "cookie", str.upper),
    "sealed": _outcome(
        "takes a seal for a response that was too large",
        "replay",
        envelope={"status": 200, "headers": [["holdfast-replay-unavailable", "size-exceeded"]], "body_base64": ""},
    ),
    "chosen-headers": _contract("ignores the policy's headers", headers=["content-type", "location"]),
    "response-bodies": _MANGLES_BYTES,
    "long-response": _ended("stores no digest", body_sha256=None),
    "response-memory": _mount("does not count responses", "plain"),
    "response-refused": _stored("cuts a response to fit", lambda stored: stored.update(body_base64="")),
    "streams": _forgets("does not record a stream"),
    "stream-left": _reply("records a stream before its end", "reserve", _as_recorded_stream),
    "silent-body": _mount("waits for the end of a silent body", "patient"),
    "silence": _mount("ignores the chosen silence", "plain"),
    "broken-response": Bug("ends a broken body as if it were whole", response=lambda r: vars(r).update(complete=True)),
    "compression-inside": _DROPS_THE_ENCODING,
    "compression-outside": _mount("stores what the outer compression wrote", "inside"),
    "stage-off": _contract("protects in the stage off", stage="optional"),
    "stage-observe": _contract("observes nothing", stage="off"),
    "stage-optional": _contract("requires a key in the stage optional", stage="required"),
    "stage-required": _contract("lets a request without a key pass", stage="optional"),
    "policy-change": _contract("never renews a contract", stage="observe"),
    "options-first": _call("ignores the chosen lease", "reserve", lambda call: call.pop("lease_ms", None)),
    "path-policy": _contract("takes the stage of the path", stage="required"),
    "path-policy-webhook": _call("renames it", "reserve", lambda call: call.update(endpoint="POST /hook/hold")),
    "endpoint-name": _mount("ignores the chosen endpoint name", "override"),
    "tenants": _header("has one tenant for all callers", "conformance-tenant", lambda _: None),
    "tenant-missing": _header("falls back to a default tenant", "conformance-tenant", lambda _: None),
    "pages": _answered("has a fixed Link", "link", '</errors/key-missing>; rel="describedby"'),
    "limits": _outcome("takes a limit for a running attempt", "limited", outcome="in_progress"),
    "client-header": _contract("takes the client from User-Agent alone", client_header=""),
    "key-expired": _outcome("executes an expired key", "expired", **_GRANT),
    "profile-ietf": _mount("ignores the profile ietf", "plain"),
    "profile-stripe": _mount("ignores the profile stripe", "plain"),
    "profile-oasis": _answered("accepts a request that was released", "repeatability-result", "accepted", "released"),
    "oasis-refusals": _contract("does not check the age of a request", retention_ms=10**10),
    "fail-closed": _contract("always fails open", fail="open"),
    "fail-open": _contract("always fails closed", fail="closed"),
    "contract-unknown": _request("takes the contract of another endpoint", target="/plain/medium"),
    "unrecorded": _skipped("gives up on an outcome after one failure", "end"),
    "overload": _as_unused("executes a key that is in use", ("in_use",)),
    "overload-webhook": _as_unused("executes an event that was handled", ("replay", "mismatch", "in_use")),
    "credentials-refused": Bug("takes refused credentials for an outage", faults={"store-refuses": "store-down"}),
    "hang-up-early": _skipped("keeps the key of a caller that has gone", "release", "withdraw"),
    "observe-never-waits": _contract("waits for the store in the stage observe", stage="optional"),
    "paused": _outcome("does not time its grants", "granted", **_ENDLESS),
    "stop": Bug("exits at once after SIGTERM", faults={"stop": "kill"}),
    "saga-steps": _RANDOM_STEP_KEYS,
    "saga-checkpoints": _saga_writes("records a step only after it ran", lambda state: state["steps"].pop()),
    "saga-suspended": _skipped("keeps the checkpoint in memory", "checkpoint"),
    "saga-refused": _forgets("releases the key after a refusal with 409"),
    "saga-function-refuses": Bug("undoes the first step in place of each", report=_undoes_the_first),
    "saga-undo-repeated": _saga_writes("does not record finished undos", lambda state: state.pop("undone", None)),
    "saga-undo-refused": _forgets("releases the key after compensation-failed"),
    "saga-caught": Bug("goes on after a step whose error was caught", request=_ignores_catch),
    "saga-size": Bug("loses the result that does not fit", report=lambda report: report.update(result=None)),
    "saga-resumed": _reply("starts again from the request", "reserve", lambda reply: reply.pop("checkpoint", None)),
    "saga-mismatch": _reply(
        "ignores the version", "reserve", lambda r: _saga_state(r.get("checkpoint"), lambda s: s.update(v=1))
    ),
    "saga-stale": Bug("ignores its lease and a stale token", reply=_never_stale),
    "saga-recovered": _reply("recovers nothing", "keys", lambda reply: reply.update(keys=[])),
    "saga-of-others": Bug("claims every unfinished key", reply=_as_own_saga),
    "client-retries": _ended("stores 5xx", statuses=[201, 503]),
    "client-hangs-up": _forgets("releases the key of a caller that has gone"),
    "client-gzip-inside": _DROPS_THE_ENCODING,
    "client-gzip-outside": _stored(
        "stores the outer Content-Encoding", lambda e: e["headers"].append(["content-encoding", "gzip"])
    ),
    "client-chunks": _MANGLES_BYTES,
    "client-empty": _forgets("stores no empty response"),
    "client-stripe-error": _mount("has no member error", "ietf"),
    "client-storm": _NEVER_WAITS,
    "key-header": _mount("ignores the chosen header", "plain"),
    "key-body": _call("rounds a long number", "reserve", lambda call: call.update(key=call["key"][:-1] + "2")),
    "key-body-missing": _request("makes a key of a missing member", body=b'{"id":"null","line":"null"}'),
    "key-body-invalid": _request("takes an unreadable body for one without a key", body=b"{}"),
    "key-form": _mount("ignores the field", "plain"),
    "key-form-missing": _header("ignores the header", "idempotency-key", lambda _: None),
    "key-form-invalid": _mount("takes an unreadable form for one without a key", "plain"),
    "scopes": _header("has one scope for all callers", "conformance-caller", lambda _: "a"),
    "scope-missing": _header("falls back to a shared scope", "conformance-caller", lambda name: name or "anonymous"),
    "webhook": _ended("keeps an id for the policy's retention", retention_ms=None),
    "webhook-forged": _request("does not verify the body", body=b"[1]"),
    "webhook-receivers": _mount("gives all receivers one name", "billing"),
    "webhook-one-receiver": Bug("gives each host name its own keys", request=_id_with_host),
    "webhook-earlier": _header("has other keys than earlier releases", "x-github-delivery", lambda sent: f"{sent}-2"),
    "webhook-empty": _request("takes an empty list for a missing id", body=b"{}"),
    "webhook-outcome": _stored("answers a handled event with 409", lambda stored: stored.update(status=409)),
    "webhook-unverified": LOSES_THE_DUPLICATE_FLAG,
    "endings-of-requests": _call(
        "does not keep the lease after an exception", "reserve", lambda call: call.update(lease_ms=300)
    ),
    "endings-of-webhooks": _ended("takes a delivery for a request", kind=None),
    "cause-status": _call("sends no correlation id", "reserve", lambda call: call.pop("correlation_id", None)),
    "cause-exception": _ended("sends the message", exception="Error: card 4"),
    "cause-disconnect": _ended("ends the lease with its cause", lease_ms=50),
    "cause-timeout": _call("sends no cause", "extend", lambda call: call.pop("cause", None)),
    "endings-of-jobs": _skipped("stores no result of a job that has returned", "complete"),
    "job-repeated": LOSES_THE_DUPLICATE_FLAG,
    "endings-of-messages": _skipped("stores no result of a message that was handled", "complete"),
    "message-repeated": LOSES_THE_DUPLICATE_FLAG,
    "webhook-kept": _call("keeps a secret with a delivery", "keep", _kept_with_secret),
    "webhook-kept-later": _skipped("keeps only the deliveries that it has executed", "keep"),
    "webhook-not-kept": _call(
        "sends each delivery to the store",
        "end",
        lambda call: call["response"]["headers"].append(["x-github-event", f"{call['key']}-event"]),
    ),
    "webhook-kept-forgery": _call(
        "takes every delivery for a signed one", "keep", lambda call: call["reserve"].update(kind="signed_webhook")
    ),
    "webhook-redelivered": _call(
        "keeps a path without its query",
        "keep",
        lambda call: call["delivery"].update(path=call["delivery"]["path"].partition("?")[0]),
    ),
    "webhook-paused": _call("names no worker", "reserve", lambda call: call.pop("worker", None)),
    "never-paused": _call(
        "takes a request for a job", "reserve", lambda call: call.update(kind="job", worker="0" * 16)
    ),
    "check-executed": _answered("calls a failure final whose key is held", "stripe-should-retry", "false"),
    "check-not-executed": _ended("stores a failure in spite of the check", disposition="stored"),
    "check-of-a-webhook": _skipped("keeps no delivery for the question", "keep"),
    "check-of-a-job": _ended("releases the key of a job that has thrown", disposition="released"),
    "handler-not-now": _ended("holds the key after `NotNow`", disposition="lapses"),
    "handler-released": _ended("overrules the disposition after an exception", disposition=None),
    "no-settings-declined": _stored("takes every 402 for a challenge", lambda r: r.update(status=401)),
    "no-settings-proxy": _ended("takes a proxy's Retry-After for the service's", disposition="released"),
    "named-caller": _sender("does not name the caller", lambda sender: sender.pop("caller", None)),
    "anonymous-callers": _sender("names anonymous callers", lambda sender: sender.setdefault("caller", "0" * 16)),
    "refusal-explained": _sender("reports no names", lambda sender: sender.update(fields=[])),
    "redirect-lost": _stored("stores a redirect without its address", _without_header("location")),
    "policy-wins": _ended("states that nothing was done", disposition="released"),
    "skipped-status": _ended("has a list of its own", statuses=[201, 429]),
}
