"""The stage `observe`: the request runs as without the middleware, and background work finds the would-be result.

It uses a key of its own, so nothing from this stage is replayed once the endpoint is protected.
"""

import hashlib
from dataclasses import replace

from .._core.grant import GrantState, KeepAlive
from ..errors import GrantExpiredError, StoreError
from ..model import Headers, Mismatch, Replay
from . import problems
from .engine import Admitted
from .envelopes import encode_outcome, header
from .problems import Refusal


class Shadow:
    """The adapter passes what the application reads to `receive`, and always calls `finish`."""

    def __init__(self, admitted: Admitted) -> None:
        self._admitted = admitted
        self._endpoint = admitted.endpoint
        self._shared = admitted.endpoint.shared
        self._body = bytearray()
        self._status: int | None = None
        self._has_retry_after = False
        self._replay: Replay | None = None
        self._finished = self._shared.runtime.signal()
        self._is_finished = False
        self._is_copying = self._shared.observed.take()
        if not self._is_copying:
            self._endpoint.report("unseen")

    def receive(self, chunk: bytes, is_last: bool) -> None:
        if not self._is_copying:
            return
        room = self._endpoint.rules.given.max_request_bytes + 1 - len(self._body)
        self._body += chunk[:room]
        if is_last or len(chunk) >= room:
            self._is_copying = False
            if not self._shared.runtime.spawn(self._observe):
                self._end("unseen")

    def finish(self, status: int | None, headers: Headers = ()) -> None:
        """`status` is `None` if the application failed. Only the first call counts."""
        if not self._is_finished:
            self._is_finished, self._status = True, status
            self._has_retry_after = header(headers, "retry-after") is not None
            self._finished.set()
        if self._is_copying:
            self._is_copying = False
            self._end("unseen")

    def _end(self, verdict: str) -> None:
        self._shared.observed.give_back()
        self._endpoint.report(verdict, replay=self._replay)

    async def _observe(self) -> None:
        verdict = "unseen"
        try:
            verdict = await self._verdict()
        except StoreError as error:
            verdict = problems.of_error(error).code
        except GrantExpiredError:
            pass
        finally:
            self._end(verdict)

    async def _verdict(self) -> str:
        key = f"observed.{hashlib.sha256(self._admitted.key.key.encode()).hexdigest()}"
        reservation = self._admitted.reservation(key, self._body, 0.0)
        if isinstance(reservation, Refusal):
            return reservation.code
        grant = (await self._shared.store.reserve_in_place(replace(reservation, repeatable=True, kind=None))).outcome
        if isinstance(grant, Replay):
            self._replay = grant
            return "replayed"
        if not isinstance(grant, GrantState):
            return "key-reused" if isinstance(grant, Mismatch) else problems.of_outcome(grant).code
        grant.start()
        rules = self._endpoint.rules
        keep_alive = KeepAlive(grant, rules.given.work_limit)
        try:
            await self._finished.wait(rules.given.work_limit)
        finally:
            keep_alive.stop()
        if self._status is None:
            return "died"
        has_credentials = self._admitted.has_credentials
        match rules.ending(self._status, has_retry_after=self._has_retry_after, has_credentials=has_credentials):
            case "stored" | "stored_failure":
                await grant.complete(encode_outcome(200, "size-exceeded", None), None)
                return "executed"
            case "refused" | "released" | "failed":
                await grant.try_release()
                return "released"
            case "lapses":
                return "unknown"
