"""A started execution of a request, and the ways in which it ends: recorded, released, or left to lapse."""

import hashlib
import math
import time
from dataclasses import replace

from .._core import jobs
from .._core.completion import ENVELOPE_REFUSALS, Completion, Recorded
from .._core.grant import GrantState, KeepAlive
from .._core.runtime import log
from .._core.store import Reservation
from ..errors import NotNow, StoreError
from ..execution import TRACING_HEADERS, Execution, effects_of
from ..model import Envelope, Headers, Replay
from . import cookies, exceptions, grpc_web, problems, redirects
from .delivery import Delivery
from .engine import PASSED, Admitted
from .envelopes import (
    REQUEST_SHA256,
    UNKNOWN_MARK,
    Marks,
    Outcome,
    Unavailable,
    as_outcome,
    as_unknown,
    decode_envelope,
    encode_outcome,
    encode_response,
    header,
    with_advice,
    with_headers,
    with_length,
)
from .problems import Refusal
from .rules import RECORDED, REDIRECTS, Ending
from .upload import Upload

_PAGE_HEADERS = ("x-frame-options", "content-security-policy")
# What timeout middleware answers.
_TIMEOUTS = (408, 503, 504)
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
    headers = with_advice(marks.apply(lines, "replayed", stored.expires_at_unix_ms), stored.envelope)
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
        delivery: Delivery | None,
        *,
        is_partial: bool,
    ) -> None:
        self.endpoint = admitted.endpoint
        self.marks = marks
        self.is_partial = is_partial
        self.has_raised = False
        """The application has raised an exception that is no answer. Its framework may turn that into a 500."""
        self._answer: Envelope | None = None
        """The response that an exception stands for."""
        self.has_error_page = False
        """A 500 is the framework's page for an unhandled exception. It may show a traceback, and is not stored."""
        self.not_now: NotNow | None = None
        """With this exception the application has stated that it did nothing. That of an inner job does not count."""
        self._started_ns = time.perf_counter_ns()
        self._delivery = delivery
        self._has_broken_off = False
        self._exception_type = "Exception"
        tracing = {name: header(admitted.head.headers, name) for name in TRACING_HEADERS}
        self.execution = Execution(grant, {name: value for name, value in tracing.items() if value is not None})
        self._shared = admitted.endpoint.shared
        PASSED[self.execution] = [self._shared]
        self._admitted = admitted
        self._reservation = reservation
        self._grant = grant
        self._upload = upload
        self._effects = effects_of(self.execution)
        self._judged: Ending = "lapses"
        """The ending of the response, unless an exception or the application decides otherwise."""
        self._keep_alive = KeepAlive(grant, self.endpoint.rules.given.work_limit)
        self._shared.running.add(self._keep_alive)

    def encode(self, response: Envelope) -> Envelope:
        """Returns what is stored of a response. Warns if that lacks its session, or the protection of its page."""
        rules, headers = self.endpoint.rules, response.headers
        is_page = (header(headers, "content-type") or "").startswith("text/html")
        for name in ("set-cookie", *(_PAGE_HEADERS if is_page else ())):
            if header(headers, name) and not (rules.names_header(name) or rules.stores_header(name)):
                self._shared.warn_once(f"{_UNSTORED}: endpoint=%r header={name}", self.endpoint.name)
        lines = (*encode_response(response, rules).headers, *cookies.stored(self._admitted, headers))
        if grpc_web.is_response(response.status, headers):
            of_call = [(name, value) for name in grpc_web.STORED_HEADERS if (value := header(headers, name))]
            lines += tuple(line for line in of_call if not rules.stores_header(line[0]))
        return Envelope(response.status, response.body, lines)

    def encode_failure(self) -> Envelope:
        """Returns what is stored for an exception."""
        return self.encode(problems.handler_failed().response(self.endpoint.rules, pages=self._shared.pages))

    def work_time_left(self) -> float:
        return max(self._keep_alive.until - self._shared.runtime.now(), 0.0)

    def begin_response(self, status: int, headers: Headers) -> bool:
        """Judges the head of a response. Returns whether `judge_call` still needs its whole body."""
        rules = self.endpoint.rules
        # Stored, the response to a body that broke would be the outcome of the whole one. But the application's own
        # limit on the size refuses that too.
        if self._upload.is_broken and status != 413:
            self._judged = "failed" if rules.regrants and rules.given.on_failure != "lapse" else "lapses"
            return False
        has_retry_after = header(headers, "retry-after") is not None
        self._judge(status, has_retry_after=has_retry_after, may_have_run=status in self._effects.received)
        is_call = grpc_web.is_response(status, headers)
        return is_call and not self.judge_call(headers, None) and self.execution.disposition is None

    def judge_call(self, headers: Headers, body: bytes | None) -> bool:
        """Lets the status of a gRPC-Web call decide. Returns whether it could be read."""
        if call := grpc_web.read_status(headers, body):
            status = grpc_web.HTTP_STATUSES[call.code]
            self._judge(status, has_retry_after=call.invites_retry, may_have_run=call.may_have_run, is_grpc=True)
        return call is not None

    def ending(self, status: int) -> Ending:
        chosen = self.execution.disposition
        if self._has_broken_off:
            return "lapses"
        if self.not_now and status >= 400:
            return "released"
        if self.is_exception(status) and chosen is None:
            is_stored = self.endpoint.rules.stores_exceptions and not self._upload.is_broken
            ending = "stored_failure" if is_stored else "lapses"
        elif self.is_exception(status) and chosen == "stored" and (self._effects.saga or self._effects.has_receipt):
            # A retry or a worker can still record the response of the saga or the transaction.
            ending = "lapses"
        else:
            ending = chosen or self._judged
        # A stored failure would keep the worker for receipts from completing the key with the committed response.
        return "lapses" if ending == "stored_failure" and self._effects.has_receipt else ending

    def has_failed(self, status: int) -> bool:
        """Whether a response that is not stored is a failure, and the application has not said what was executed."""
        is_released = self.ending(status) == "released"
        by_setting = self.endpoint.rules.given.on_failure == "release" and status >= 400
        return self.execution.disposition is None and (by_setting or not is_released)

    def is_exception(self, status: int) -> bool:
        """Whether a response was made from an exception."""
        return self.has_raised and status >= 500 and not self.not_now

    def note_exception(self, error: BaseException | None) -> None:
        """The application has not handled this exception."""
        self.note_cause(error)
        self._answer = exceptions.answer_of(error, self._shared.pages)
        self.has_raised = self.has_error_page = self._answer is None

    def note_cause(self, error: BaseException | None) -> None:
        """The response may be made from this exception, and so may have the status of another service."""
        self._effects.received |= exceptions.received_statuses(error)
        if error is not None:
            self._exception_type = type(error).__name__
        may_release = self.execution.disposition in (None, "released") or self._effects.is_lapse_implied
        if isinstance(error, NotNow) and may_release and not jobs.is_spent(error, self._started_ns):
            self.not_now = error

    async def answer_not_now(self, error: NotNow) -> Envelope:
        """Releases the key, and returns the response that invites the retry."""
        headers = [("retry-after", str(max(math.ceil(error.retry_after), 0)))]
        return with_length(Envelope(503, b"", await self.leave_unrecorded(503, headers)))

    def break_off(self) -> None:
        """The body of the response will not end. The application may do its work while it writes that."""
        self._has_broken_off = True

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
        """The application has ended without a response. Its framework or server answers."""
        if (answer := self._answer) and not self._has_broken_off:
            self.begin_response(answer.status, answer.headers)
        status = answer.status if answer else 500
        ending = self.ending(status) if answer or self.has_raised or self.not_now else "lapses"
        if ending not in RECORDED:
            self.endpoint.report("died")
            await self.give_up_key(ending, self.cause(status if answer or self.has_raised else None))
        elif self.is_partial:
            await self.record(ending, encode_outcome(status, "size-exceeded", None), (), "size-exceeded")
        else:
            await self.record(ending, self.encode(answer) if answer else self.encode_failure(), (), None)

    def stop_extending(self) -> None:
        self._keep_alive.stop()
        self._shared.running.discard(self._keep_alive)

    async def leave_unrecorded(self, status: int, headers: Headers) -> Headers:
        """Releases the key or lets it lapse before the caller is answered, so that a retry finds it that way."""
        until = self._shared.runtime.now() + self._shared.record_limit
        ending = self.ending(status)
        is_released = await self.give_up_key(ending, self.cause(status))
        if status in REDIRECTS and ending == "released":
            await redirects.remember(self._admitted, self._reservation, status, headers, until)
        return self.mark_unrecorded(status, headers, is_released=is_released)

    def cause(self, status: int | None, *, is_outlasted: bool = False) -> str | None:
        """Why the attempt has no outcome; `None` if the application leaves its completion to others, or to a retry.

        `status` is `None` if the application was cancelled. `is_outlasted`: it has worked on after its response.
        """
        if status is None and self.work_time_left() == 0:
            return "timeout"
        if status is None or self._has_broken_off or self._upload.is_broken:
            return "disconnect"
        if self.is_exception(status):
            return f"exception {self._exception_type}"
        if is_outlasted and status in _TIMEOUTS:
            return "timeout"
        return None if status < 400 and self.execution.disposition else f"status {status}"

    async def give_up_key(self, ending: Ending, cause: str | None) -> bool:
        """Ends the execution without a record. Returns whether a retry is known to run at once."""
        self._grant.is_finished = True
        self.stop_extending()
        is_released = await self._release_or_lapse(ending, cause)
        await self._keep_delivery()
        return is_released

    def mark_unrecorded(self, status: int, headers: Headers, *, is_released: bool) -> Headers:
        """Reports the verdict of a response that is not stored, and returns its headers for the caller."""
        result = "released" if is_released else "unknown"
        self.endpoint.report("died" if self.is_exception(status) else result)
        return self.marks.apply(headers, result)

    def mark_passing(self, ending: Ending, headers: Headers, unavailable: Unavailable) -> Headers:
        """Returns the headers of a response that begins before it is recorded."""
        marked = self.marks.apply(headers, "released" if ending == "refused" else "executed", None, unavailable)
        return as_unknown(marked) if ending == "stored_failure" else marked

    async def record(
        self, ending: Ending, stored: Envelope, headers: Headers, unavailable: Unavailable | None
    ) -> Headers | Envelope:
        """Returns the headers for the caller, or the response of an execution that was recorded first."""
        if self._upload.sha256:
            stored = with_headers(stored, [(REQUEST_SHA256, self._upload.sha256)])
        if ending == "refused":
            is_released = await self._refuse(stored)
            await self._keep_delivery()
            return self.mark_unrecorded(stored.status, headers, is_released=is_released)
        if ending == "stored_failure":
            stored = with_headers(stored, [UNKNOWN_MARK])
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
        if isinstance(result, Replay) and isinstance(response := replay(result, self.marks, self._admitted), Envelope):
            self.endpoint.report("replayed", replay=result)
            return response
        if isinstance(result, Recorded):
            self.endpoint.report("died" if self.is_exception(stored.status) else "executed")
            marked = self.marks.apply(headers, "executed", result.expires_at_unix_ms, result.unavailable)
        else:
            self.endpoint.report("unrecorded", result if isinstance(result, StoreError) else None)
            marked = self.marks.apply(headers, "unrecorded", None, unavailable)
        return as_unknown(marked) if ending == "stored_failure" else marked

    def _judge(self, status: int, *, has_retry_after: bool, may_have_run: bool, is_grpc: bool = False) -> None:
        rules, has_credentials = self.endpoint.rules, self._admitted.has_credentials
        ending = rules.ending(status, has_retry_after=has_retry_after, has_credentials=has_credentials, is_grpc=is_grpc)
        # A provider's 401 or 429 says nothing about what the handler has done before it called the provider.
        says_not_executed = status == 429 or (ending in ("released", "refused") and status not in REDIRECTS)
        self._judged = rules.after_failure(is_grpc=is_grpc) if may_have_run and says_not_executed else ending

    async def _release_or_lapse(self, ending: Ending, cause: str | None) -> bool:
        grant, limit = self._grant, self._shared.record_limit
        if ending == "released" or (ending == "failed" and grant.stays_flagged):
            return await grant.try_release(limit)
        if ending == "failed":
            # A release would state that nothing was executed. After a lapse the next grant is a possible duplicate.
            return await self._keep_alive.lapse_now(limit, cause) and not grant.granted.holds
        # An exception stops no other task or thread, so the lease runs out.
        await self._keep_alive.stop_after(self.execution.grace, limit, cause)
        return False

    async def _keep_delivery(self) -> None:
        if self._delivery:
            await self._delivery.keep()

    async def _refuse(self, stored: Envelope) -> bool:
        """Releases the key, and leaves the response with the store for this caller. Returns whether that is known."""
        runtime = self._shared.runtime
        until = runtime.now() + self._shared.record_limit
        self.stop_extending()
        for refusal in (stored, as_outcome(stored)):
            try:
                return await self._grant.release(until - runtime.now(), (refusal, self._admitted.caller))
            except StoreError as error:
                if error.code not in ENVELOPE_REFUSALS:
                    break
        return False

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
