"""A started execution of a request, and the ways in which it ends: recorded, released, or left to lapse."""

from __future__ import annotations

import hashlib
from dataclasses import replace

from .._core.completion import Completion, Recorded
from .._core.grant import GrantState, KeepAlive
from .._core.runtime import log
from .._core.store import Reservation
from ..errors import StoreError
from ..execution import TRACING_HEADERS, Execution
from ..model import Disposition, Envelope, Headers, Replay
from . import cookies, grpc_web, problems, redirects
from .engine import PASSED, Admitted
from .envelopes import Marks, Outcome, Unavailable, decode_envelope, encode_response, header, with_length
from .problems import Refusal
from .rules import REDIRECTS
from .upload import Upload

# The modules that define an `HTTPException`, and its attribute with the status.
_STATUS_ATTRIBUTES = {"starlette.exceptions": "status_code", "werkzeug.exceptions": "code"}
_PAGE_HEADERS = ("x-frame-options", "content-security-policy")
_UNSTORED = "a replay will lack a header of its response: if retries need it, add it to the stored headers"


def replay(stored: Replay, marks: Marks, admitted: Admitted, *, is_partial: bool = False) -> Envelope | Refusal:
    response = decode_envelope(stored.envelope)
    if response is None:
        return problems.store_refused("the response that is stored for the key is not a valid http response")
    if isinstance(response, Outcome):
        if not (marks.rules.webhook and 200 <= response.status <= 299):
            return problems.replay_unavailable(response, is_request_partial=is_partial)
        # A sender reads only the status, and would retry a refusal for days.
        headers = marks.apply((), "replayed", stored.expires_at_unix_ms, response.reason)
        return with_length(Envelope(response.status, b"", headers))
    lines = [*response.headers, *cookies.replayed(admitted, stored.envelope)]
    headers = marks.apply(lines, "replayed", stored.expires_at_unix_ms)
    return with_length(Envelope(response.status, response.body, headers))


class Attempt:
    """Its lease is extended until one of `record`, `leave_unrecorded`, `give_up_key` and `die` is called."""

    def __init__(
        self,
        admitted: Admitted,
        reservation: Reservation,
        grant: GrantState,
        marks: Marks,
        upload: Upload,
        *,
        is_partial: bool,
    ) -> None:
        self.endpoint = admitted.endpoint
        self.marks = marks
        self.is_partial = is_partial
        self.has_raised = False
        """The framework has turned an exception of the application into a response."""
        self._has_raised_response = False
        tracing = {name: header(admitted.head.headers, name) for name in TRACING_HEADERS}
        self.execution = Execution(grant, {name: value for name, value in tracing.items() if value is not None})
        self._shared = admitted.endpoint.shared
        PASSED[self.execution] = [self._shared]
        self._admitted = admitted
        self._reservation = reservation
        self._grant = grant
        self._upload = upload
        self._ending: grpc_web.Ending | None = None
        """How the key ends, if the HTTP status does not say it."""
        self._keep_alive = KeepAlive(grant, self.endpoint.rules.given.work_limit)
        self._shared.running.add(self._keep_alive)

    def encode(self, response: Envelope) -> Envelope:
        """Returns what is stored of a response. Warns if that lacks its session, or the protection of its page."""
        rules, headers = self.endpoint.rules, response.headers
        is_page = (header(headers, "content-type") or "").startswith("text/html")
        for name in ("set-cookie", *(_PAGE_HEADERS if is_page else ())):
            if header(headers, name) and not rules.names_header(name):
                self._shared.warn_once(f"{_UNSTORED}: endpoint=%r header={name}", self.endpoint.name)
        lines = (*encode_response(response, rules).headers, *cookies.stored(self._admitted, headers))
        if grpc_web.is_response(response.status, headers):
            of_call = [(name, value) for name in grpc_web.STORED_HEADERS if (value := header(headers, name))]
            lines += tuple(line for line in of_call if not rules.stores_header(line[0]))
        return Envelope(response.status, response.body, lines)

    def work_time_left(self) -> float:
        return max(self._keep_alive.until - self._shared.runtime.now(), 0.0)

    def begin_response(self, status: int, headers: Headers) -> bool:
        """Judges the head of a response. Returns whether `judge_call` still needs its whole body."""
        # Stored, the response to a body that broke would be the outcome of the whole one. But the application's own
        # limit on the size refuses that too.
        self._ending = "failed" if self._upload.is_broken and status != 413 else None
        if self._ending or not grpc_web.is_response(status, headers):
            return False
        self.judge_call(headers, None)
        return self._ending is None and self.execution.disposition is None

    def judge_call(self, headers: Headers, body: bytes | None) -> None:
        """Lets the status of a gRPC-Web call decide, if it can be read."""
        if (code := grpc_web.read_status(headers, body)) is not None:
            rules = self.endpoint.rules
            self._ending = grpc_web.ending(code, rules.profile, regrants=rules.regrants)

    def disposition(self, status: int) -> Disposition:
        if self.has_raised and status >= 500:
            # After an exception it is unknown what was executed, whatever was decided before it.
            return "lapses"
        rules, ending = self.endpoint.rules, self._ending
        after_failure = rules.after_failure if rules.regrants else "lapses"
        judged = after_failure if ending == "failed" else ending or rules.disposition(status)
        return self.execution.disposition or judged

    def has_failed(self, status: int) -> bool:
        """Whether a response is a failure that is not stored, and the application has not said what was executed."""
        is_failure = self._ending == "failed" if self._ending else self.endpoint.rules.is_failure(status)
        return is_failure and self.execution.disposition is None and self.disposition(status) != "stored"

    def note_exception(self, error: BaseException | None) -> None:
        self.has_raised = True
        self._has_raised_response = _is_response(error)

    def report_late_failure(self) -> None:
        """The application raised after its response was recorded. Retries get it, though a commit may have failed."""
        log.error(
            "the application failed after its response was stored: endpoint=%r tenant=%r key_sha256=%s",
            self.endpoint.name,
            self._grant.tenant,
            hashlib.sha256(self._grant.key.encode()).hexdigest(),
        )
        self.endpoint.report("failed-late")

    def finish(self) -> None:
        """The response is complete. What the application does from now on is outside of the execution."""
        self._grant.is_finished = True

    async def die(self) -> None:
        """The application failed without a response. The key lapses, and the policy decides."""
        self._grant.is_finished = True
        self.stop_extending()
        self.endpoint.report("died")
        if self.has_raised:
            await self._end_after_exception()

    def stop_extending(self) -> None:
        self._keep_alive.stop()
        self._shared.running.discard(self._keep_alive)

    async def leave_unrecorded(self, status: int, headers: Headers) -> Headers:
        """Releases the key or lets it lapse before the caller is answered, so that a retry finds it that way."""
        until = self._shared.runtime.now() + self._shared.record_limit
        is_released = await self.give_up_key(status)
        if status in REDIRECTS and self.disposition(status) == "released" and not self.has_failed(status):
            await redirects.remember(self._admitted, self._reservation, status, headers, until)
        return self.mark_unrecorded(status, headers, is_released=is_released)

    async def give_up_key(self, status: int) -> bool:
        """Ends the execution without a record. Returns whether a retry is known to run at once."""
        self._grant.is_finished = True
        self.stop_extending()
        limit = self._shared.record_limit
        if self.has_raised and status >= 500:
            await self._end_after_exception()
            return False
        if self.disposition(status) != "released":
            await self._keep_alive.stop_after(self.execution.grace, limit)
            return False
        # `on_failure` vouches only for HTTP statuses: not for gRPC-Web, nor for a handler that has read half of a body.
        may_have_run = self.endpoint.rules.given.on_failure is None or self._ending == "failed"
        if self.has_failed(status) and may_have_run and not self._grant.stays_flagged:
            # A release would state that nothing was executed. After a lapse the next grant is a possible duplicate.
            return await self._keep_alive.lapse_now(limit)
        return await self._grant.try_release(limit)

    def mark_unrecorded(self, status: int, headers: Headers, *, is_released: bool) -> Headers:
        """Reports the verdict of a response that is not stored, and returns its headers for the caller."""
        result = "released" if is_released else "unknown"
        self.endpoint.report("died" if self.has_raised and status >= 500 else result)
        return self.marks.apply(headers, result)

    async def record(self, stored: Envelope, headers: Headers, unavailable: Unavailable | None) -> Headers | Envelope:
        """Returns the headers for the caller, or the response of an execution that was recorded first."""
        retention = self.endpoint.rules.given.retention
        completion = Completion(self._shared.store, self._grant, self._keep_alive, stored, retention, unavailable)
        until = self._shared.runtime.now() + self._shared.record_limit
        try:
            result = await self._complete_in_time(completion)
            if isinstance(result, Replay) and cookies.are_in(result.envelope):
                result = await self._reveal_cookies(until)
        finally:
            self._grant.is_finished = True
            self._shared.running.discard(self._keep_alive)
        if isinstance(result, Recorded):
            self.endpoint.report("executed")
            return self.marks.apply(headers, "executed", result.expires_at_unix_ms, result.unavailable)
        if isinstance(result, Replay) and isinstance(response := replay(result, self.marks, self._admitted), Envelope):
            self.endpoint.report("replayed", replay=result)
            return response
        self.endpoint.report("unrecorded", result if isinstance(result, StoreError) else None)
        return self.marks.apply(headers, "unrecorded", None, unavailable)

    async def _reveal_cookies(self, until: float) -> Replay | StoreError | None:
        """Repeats the Reserve for the response that was recorded first, because a lookup hides its cookies."""
        store = self._shared.store
        if (left := until - store.runtime.now()) <= 0:
            return None
        try:
            outcome = (await store.reserve_in_place(replace(self._reservation, wait=0.0), left)).outcome
        except StoreError as error:
            return error
        if isinstance(outcome, GrantState):
            await outcome.try_release(left)
        return outcome if isinstance(outcome, Replay) else None

    async def _end_after_exception(self) -> None:
        """An exception stops no other task or thread, so the lease runs out. One that is a response ends it at once."""
        rules = self.endpoint.rules
        limit = self._shared.record_limit
        may_go_on = not self._has_raised_response or self.execution.grace or self.execution.disposition == "lapses"
        if may_go_on or rules.given.on_failure == "lapse":
            await self._keep_alive.stop_after(self.execution.grace, limit)
        elif self._grant.stays_flagged and rules.regrants:
            await self._grant.try_release(limit)
        else:
            await self._keep_alive.lapse_now(limit)

    async def _complete_in_time(self, completion: Completion) -> Recorded | Replay | StoreError:
        """The first call is made in place, which saves a thread. Retries outlive the caller's time limit."""
        runtime = self._shared.runtime
        deadline = runtime.now() + self._shared.record_limit
        try:
            return await completion.try_once(self._shared.record_limit)
        except StoreError as error:
            results: list[Recorded | Replay | StoreError] = [error]
            may_succeed = completion.may_succeed(error)
        done = runtime.signal()

        async def retry() -> None:
            await completion.pause()
            try:
                results.append(await completion.run())
            except StoreError as error:
                log.error("the outcome of an execution was not recorded: %s", error)
                results.append(error)
            done.set()

        if may_succeed and runtime.spawn(retry):
            await done.wait(max(deadline - runtime.now(), 0.0))
        else:
            self._keep_alive.stop()
        return results[-1]


def _is_response(error: BaseException | None) -> bool:
    """Whether an exception is a framework's way to redirect or refuse a request."""
    for kind in type(error).__mro__:
        if kind.__name__ == "HTTPException" and kind.__module__ in _STATUS_ATTRIBUTES:
            status = getattr(error, _STATUS_ATTRIBUTES[kind.__module__], None) or 500
            return status < 500 and status != 408
    return False
