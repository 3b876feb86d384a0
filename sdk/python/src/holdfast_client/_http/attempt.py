"""A started execution of a request. It reports how that has ended, and the store decides what happens to the key."""

import hashlib
import math
import time
from dataclasses import dataclass, field, replace

from .._core import completion, jobs
from .._core.ending import Ending
from .._core.grant import GrantState, KeepAlive, warn_of_size
from .._core.runtime import log
from .._core.store import Reservation
from .._core.wire import Ended, Unavailable
from ..errors import NotNow, StoreError
from ..execution import TRACING_HEADERS, Execution, effects_of
from ..model import Envelope, Headers, Replay, Request
from . import cookies, exceptions, problems
from .delivery import Delivery
from .engine import PASSED, Admitted
from .envelopes import (
    REQUEST_SHA256,
    Marks,
    Outcome,
    as_unknown,
    decode_envelope,
    ending_of,
    header,
    is_plain_success,
    with_advice,
    with_headers,
    with_length,
)
from .problems import Refusal
from .upload import Upload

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
    headers = with_advice(marks.apply(lines, "replayed", stored.expires_at_unix_ms), stored.envelope)
    return with_length(Envelope(response.status, response.body, headers))


@dataclass(slots=True)
class Response:
    """A response of the application. With `unavailable` it has no body, and `sha256` is that of the whole one."""

    status: int
    headers: Headers = field(repr=False)
    body: bytes = field(default=b"", repr=False)
    unavailable: Unavailable | None = None
    sha256: str | None = None


class Attempt:
    """Its lease is extended until `end` or `die` is called."""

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
        self._has_error_page = False
        """A 500 is the framework's page for an unhandled exception. It may show a traceback, and is not stored."""
        self.not_now: NotNow | None = None
        """With this exception the application has stated that it did nothing. That of an inner job does not count."""
        self._is_cause_named = False
        """`release_for` names the exception that the response is made from."""
        self.is_stored = False
        """Every retry gets the response, and is not told that its outcome is unknown."""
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
        self._outlasted: tuple[Response, Ended | StoreError] | None = None
        """The application works on after this response, and the store has not settled the key."""
        self._work_until = self._shared.runtime.now() + self.endpoint.rules.given.work_limit
        self._keep_alive = self._start_extending()

    def work_time_left(self) -> float:
        return max(self._work_until - self._shared.runtime.now(), 0.0)

    def note_exception(self, error: BaseException | None, *, has_responded: bool = False) -> None:
        """The application has not handled this exception. If it `has_responded` before, that response stands."""
        self.note_cause(error, has_responded=has_responded)
        self._answer = exceptions.answer_of(error, self._shared.pages)
        self.has_raised = self._answer is None
        self._has_error_page = self.has_raised and not has_responded

    def note_cause(self, error: BaseException | None, *, has_responded: bool = False) -> None:
        """The response may be made from this exception, and so may have the status of another service."""
        self._effects.received |= exceptions.received_statuses(error)
        if error is not None:
            self._exception_type = type(error).__name__
        may_release = self.execution.disposition in (None, "released") or self._effects.is_lapse_implied
        if isinstance(error, NotNow) and may_release and not jobs.is_spent(error, self._started_ns):
            self.not_now = error
        # A background task or a commit fails after the handler has done its work.
        if error is not None and not (has_responded or self.execution.is_finished):
            named = self._shared.named_errors
            self._is_cause_named = named.disposition(self.execution, error, self._started_ns) == "released"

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

    def stop_extending(self) -> None:
        self._keep_alive.stop()
        self._shared.running.discard(self._keep_alive)

    async def answer_not_now(self, error: NotNow) -> Envelope:
        """Releases the key, and returns the response that invites the retry."""
        result = await self.end(Response(503, [("retry-after", str(max(math.ceil(error.retry_after), 0)))]))
        return result if isinstance(result, Envelope) else with_length(Envelope(503, b"", result))

    async def end(self, response: Response, *, is_running: bool = False) -> Headers | Envelope:
        """Returns the headers for the caller, or the response of an execution that was recorded first.

        If the application `is_running`, call `end_work` when it has stopped.
        """
        ending = self._ending(response)
        ending.may_continue |= is_running
        if not is_running:
            self.finish()
        ended = await self._report(ending)
        if is_running and (isinstance(ended, StoreError) or ended.outcome in ("held", "lapses")):
            self._outlasted, self._keep_alive = (response, ended), self._start_extending()
        else:
            self.finish()
        return self._conclude(response, ending, ended, has_died=self._is_exception(response.status))

    async def end_work(self) -> None:
        """The application has stopped after its response, so its lease no longer has to keep retries away."""
        if self._outlasted is None:
            return
        (response, ended), self._outlasted = self._outlasted, None
        self.finish()
        limit = self._shared.record_limit
        if isinstance(ended, Ended) and ended.outcome == "lapses":
            ending = self._ending(response)
            # What the handler has declared final is its own response, and not the one of the timeout.
            if ending.disposition == "stored":
                ending.disposition = "lapses"
            await completion.end(self._grant, self._keep_alive, ending, limit)
        else:
            await self._keep_alive.stop_after(self.execution.grace, limit)
        self._shared.running.discard(self._keep_alive)

    async def die(self) -> None:
        """The application has ended without a response. Its framework or server answers."""
        self.finish()
        answer = self._answer or self._failure()
        response = Response(answer.status, answer.headers, answer.body)
        self._has_broken_off |= not (self._answer or self.has_raised or self.not_now)
        ending = self._ending(response)
        if self._has_broken_off and self.work_time_left() == 0:
            ending.interruption = "timeout"
        ended = await self._report(ending)
        is_answered = self._answer is not None and isinstance(ended, Ended) and ended.outcome == "stored"
        self._conclude(response, ending, ended, has_died=not is_answered)

    def _start_extending(self) -> KeepAlive:
        keep_alive = KeepAlive(self._grant, self.work_time_left())
        self._shared.running.add(keep_alive)
        return keep_alive

    def _is_exception(self, status: int) -> bool:
        """Whether a response was made from an exception."""
        return self.has_raised and status >= 500 and not self.not_now

    def _failure(self) -> Envelope:
        return problems.handler_failed().response(self.endpoint.rules, pages=self._shared.pages)

    def _ending(self, response: Response) -> Ending:
        execution, effects = self.execution, self._effects
        if self._has_broken_off:
            ending = Ending(interruption="disconnect", may_continue=True)
        else:
            ending = self._describe(response)
            ending.interruption = "upload" if self._upload.is_broken else None
            if self._is_exception(response.status):
                # An exception stops no other task or thread.
                ending.exception, ending.may_continue = self._exception_type, True
        ending.kind, ending.grace = self._reservation.kind, execution.grace
        is_named = self._is_cause_named and execution.disposition is None and not self._has_broken_off
        did_nothing = (self.not_now or is_named) and response.status >= 400
        ending.disposition = "released" if did_nothing else execution.disposition
        ending.received_statuses = tuple(effects.received)
        ending.recoverable = effects.has_receipt or bool(effects.saga and ending.exception)
        return ending

    def _describe(self, response: Response) -> Ending:
        """Returns the facts about a response, without its credentials."""
        sent = Envelope(response.status, response.body, response.headers)
        if self._has_error_page and response.status >= 500 and not (response.unavailable or self.not_now):
            sent = self._failure()
        if self.is_partial and not response.unavailable:
            # The store has compared only the beginning of the request, so it must not replay the response.
            response = replace(response, unavailable="size-exceeded", sha256=hashlib.sha256(sent.body).hexdigest())
        added = [] if response.unavailable else list(cookies.stored(self._admitted, sent.headers))
        if self._upload.sha256:
            added.append((REQUEST_SHA256, self._upload.sha256))
        ending = ending_of(sent, self.endpoint.rules)
        ending.response = ending.response and with_headers(ending.response, added)
        ending.unavailable, ending.body_sha256 = response.unavailable, response.sha256
        if not is_plain_success(sent):
            sender, request = self._reservation.sender, self._reservation.request
            ending.sender = sender and sender.members
            ending.path = request.path.partition("?")[0] if isinstance(request, Request) else None
        return ending

    async def _report(self, ending: Ending) -> Ended | StoreError:
        try:
            ended = await completion.end(self._grant, self._keep_alive, ending, self._shared.record_limit)
        finally:
            self._shared.running.discard(self._keep_alive)
        if self._delivery and isinstance(ended, StoreError):
            # The sender has waited for the store once already.
            self._shared.runtime.spawn(self._delivery.keep)
        elif self._delivery and isinstance(ended, Ended) and ended.outcome not in ("stored", "late"):
            await self._delivery.keep()
        return ended

    def _conclude(
        self, response: Response, ending: Ending, ended: Ended | StoreError, *, has_died: bool
    ) -> Headers | Envelope:
        """Reports the verdict, and returns what `end` does."""
        if isinstance(ended, Ended) and ended.first:
            first = replay(ended.first, self.marks, self._admitted)
            if isinstance(first, Envelope):
                self.endpoint.report("replayed", replay=ended.first)
                return first
        if isinstance(ended, StoreError) or ended.outcome == "late":
            self.endpoint.report("unrecorded", ended if isinstance(ended, StoreError) else None)
            return self.marks.apply(response.headers, "unrecorded", None, ending.unavailable)
        self.endpoint.report("died" if has_died else ended.status)
        if ended.outcome == "stored":
            self.is_stored = not ended.outcome_unknown
            if not ended.unavailable:
                self._warn_of_unstored(response.headers)
            elif not ending.unavailable:
                warn_of_size()
        marked = self.marks.apply(response.headers, ended.status, ended.expires_at_unix_ms, ended.unavailable)
        return as_unknown(marked) if ended.outcome_unknown else marked

    def _warn_of_unstored(self, headers: Headers) -> None:
        """Warns if a replay lacks its session, or the protection of its page."""
        rules = self.endpoint.rules
        is_page = (header(headers, "content-type") or "").startswith("text/html")
        for name in ("set-cookie", *(_PAGE_HEADERS if is_page else ())):
            if header(headers, name) and not (rules.names_header(name) or rules.stores_header(name)):
                self._shared.warn_once(f"{_UNSTORED}: endpoint=%r header={name}", self.endpoint.name)
