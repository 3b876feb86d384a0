"""Sends one call, with resends, until it has a response or may not be sent again.

docs/reference/clients.md has the rules.
"""

import contextlib
import json
import math
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import partial
from typing import Any, Literal

from .._redaction import without_locals
from ..credentials import AccessToken
from ..errors import StoreError
from ..model import InProgress
from . import load, wire
from .look import Looks
from .places import Place
from .retry import RetryBudget, RetryPolicy
from .runtime import NodeError, PerProcess, Reply, Runtime, Send, Watch
from .silence import WatchedSend
from .trail import Trail
from .view import Node, View

type ConnectionEnd = Literal["refused", "cut", "silent"]

_PROBE_TIMEOUT = 3.0
# A node ends a session at a line of more than 2 MiB, and all its calls would fail.
_MAX_SESSION_BODY_BYTES = 2 * 1024 * 1024 - 256
# No valid tenant or key is longer.
_MAX_NAME = 1024
# A send that is given up may still arrive, even after later calls. A late copy of another call would replace a newer
# checkpoint or lease, or claim the key again.
_MOVABLE = ("/v1/reserve", "/v1/end", "/v1/complete", "/v1/release", "/v1/keys/", "/v1/contract")


@dataclass(frozen=True, slots=True)
class Settings:
    """The validated settings of a client. Addresses are URLs."""

    scheme: str
    nodes: Sequence[str]
    elsewhere: Sequence[str]
    token: AccessToken | None
    deadline: float
    attempt_timeout: float
    retry: RetryPolicy
    client_version: str

    @property
    def time_limit(self) -> float:
        """That of one send."""
        return min(self.attempt_timeout, self.deadline)


@dataclass(slots=True)
class Call:
    """What all sends of a call share, the nonce in `body` included. Without a body it is a GET."""

    target: str
    body: Mapping[str, Any] | None = field(default=None, repr=False)
    key: tuple[str, str] | None = None
    """Tenant and key, to find the leader."""
    wait: float = 0.0
    """How long the store may delay its response on purpose."""
    deadline: float | None = None
    """A shorter limit than that of the client."""
    etag: str | None = None
    is_reserve: bool = False
    is_local: bool = False
    """It reserves a key of an endpoint that is known to be `local`."""
    is_of_grant: bool = False
    """Calls of a grant go first and are never refused: waiting reserves must not block the completion they wait for."""
    is_new_request: bool = False
    """Middleware makes it for a request that has not begun. Requests arrive however many wait, so it may be refused."""
    is_watch: bool = False
    is_regional: bool = False
    """Lists and watches stay in their region, because no other knows their cursors and positions."""
    is_background: bool = False
    """No request waits for it, so its failures do not turn other calls from a node."""
    is_single: bool = False
    """It goes into no session, because those of older nodes lack its method."""
    trail: Trail | None = None
    """It is the Reserve of a request that fails open."""


@dataclass(slots=True)
class Answer[T]:
    """A response, when its send began, and whether all earlier sends are known to have changed nothing."""

    value: T
    reply: Reply
    sent_at: float
    earlier_were_definite: bool


class Caller:
    """Routes, resends and fails over."""

    def __init__(self, runtime: Runtime, settings: Settings) -> None:
        self.runtime = runtime
        self.settings = settings
        self.is_closed = False
        self._view = PerProcess(
            lambda: View(
                settings.scheme, settings.nodes, settings.elsewhere, RetryBudget(settings.retry, runtime.now())
            )
        )
        self._looks = PerProcess(
            lambda: Looks(runtime, settings.time_limit, self._ask_health, lambda: len(self.view.nodes()) == 1)
        )

    @property
    def view(self) -> View:
        return self._view.get()

    @property
    def looks(self) -> Looks:
        return self._looks.get()

    async def call[T](self, call: Call, decode: Callable[[wire.Json], T]) -> Answer[T]:
        """Raises `StoreError`, which is indefinite if any send was."""
        runtime, settings, view = self.runtime, self.settings, self.view
        started = runtime.now()
        view.record_call(started)
        if view.begin_refresh(started):
            runtime.spawn(self._refresh_quietly, is_upkeep=True)
        if not view.is_calm():
            self._start_probes()
        limit = settings.deadline if call.deadline is None else min(call.deadline, settings.deadline)
        deadline, time_limit = started + limit + call.wait, min(limit, settings.attempt_timeout)
        tried: list[Node] = []
        definite, has_changed_token, has_left_session = True, False, False
        denied: StoreError | None = None
        overload: StoreError | None = None
        next_node: Node | None = None
        may_wait, began_sound = not call.is_reserve, None
        while True:
            sent_at = runtime.now()
            partition = view.partition(*call.key) if call.key else None
            node = next_node or view.pick(
                partition, tried, may_leave_region=not call.is_regional, is_local=call.is_local
            )
            if began_sound is None:
                began_sound = node.standing == "trusted" and not node.is_failing and not call.is_background
            wait = max(call.wait - (sent_at - started), 0.0) if may_wait else 0.0
            # A send that waits for another attempt is late on purpose.
            watch = None if wait else self._watch(view, call, node, partition, tried)
            if call.trail and tried:
                self._look_early(call, len(tried), deadline)
            elif call.trail and not wait:
                watch = watch or Watch[Node](sent_at + view.watcher.late_after, None)
                watch.on_late = partial(self._look_early, call, 0, deadline)
            timeout = min(deadline - sent_at, settings.attempt_timeout + wait)
            send = self._prepare(call, node, partition, wait, timeout, watch)
            send.deadline, leader, reply = deadline, None, None
            try:
                reply = await self._send(call, node, send, time_limit)
                if reply.status == 200 or (reply.status == 304 and call.etag):
                    if watch:
                        view.watcher.record_latency(runtime.now() - send.sent_at)
                    view.learn(node, reply.headers)
                    value = self._decode(node, reply, decode)
                    if may_wait or not isinstance(value, InProgress) or runtime.now() >= started + call.wait:
                        return Answer(value, reply, send.sent_at, definite)
                    # A node that waits looks like a silent one, so only one that has just responded may.
                    may_wait, next_node = True, node
                    continue
                leader = None if node.is_far else reply.headers.get("holdfast-leader")
                failed = self._failure(node, reply)
            except StoreError as error:
                failed = error
            may_wait = not call.is_reserve
            if watch and watch.destination:
                # The send is dropped, never released: a grant that it gets is the one that the next send returns.
                tried.append(node)
                definite, next_node = definite and isinstance(failed, load.NotTakenError), watch.destination
                # Otherwise the next topology of a node whose disk hangs would draw the calls back to it.
                node.is_failing = True
                continue
            failed = load.attribute_to_load(node, failed, send, sent_at, runtime.now())
            if call.trail:
                call.trail.record_failure(failed, runtime.now())
            definite &= failed.definite
            message = failed.message
            if failed.is_access_denied:
                denied = failed
            if failed.code == "unauthenticated" and settings.token and not has_changed_token:
                if problem := settings.token.reload():
                    message += f" (the previous token was sent, because {problem})"
                has_changed_token = ("authorization", settings.token.header()) not in send.headers
                if has_changed_token:
                    continue
            # The session has ended, and a proxy may give the next request another token. Sessions with other nodes
            # still have the old one.
            if failed.code == "unauthenticated" and reply and reply.is_from_session and not has_left_session:
                has_left_session, next_node = True, node
                continue
            tried.append(node)
            self._record_failure(call, node, failed)
            if leader and partition is not None:
                view.set_leader(partition, leader)
            # Other nodes would forward the call to the same leader, and other regions have their own load.
            next_node = node if failed.code == "overloaded" else None
            if next_node:
                overload = failed
                call = replace(call, is_regional=True)
            end = None if overload else _connection_end(failed, node, send, runtime.now(), time_limit)
            # If the whole store is silent, further sends would only delay a request that fails open.
            is_in_vain = end == "silent" and call.trail is not None and not view.heard_since(send.sent_at)
            # With less than half a time limit, a grant would arrive after its caller has left.
            latest = deadline - time_limit / 2 if call.is_reserve and failed.code == "overloaded" else deadline
            pause = self._pause(
                call, failed, tried, latest, end, names_leader=bool(leader), may_return=began_sound and not is_in_vain
            )
            # A node that is down must not turn refused credentials into an outage, which may fail open.
            if denied and denied is not failed and isinstance(failed, NodeError):
                failed, message = denied, denied.message
            # The overload is the cause, whatever has become of the resend.
            elif overload and failed.retry_after is not None and not failed.is_access_denied:
                failed = overload
                message = overload.message
            if pause is None:
                raise StoreError(failed.code, message, definite, wire.retry_after(failed)) from failed.__cause__
            if pause > 0:
                if call.trail and len(tried) == 1:
                    self._look_early(call, 0, deadline)
                await runtime.sleep(pause)

    async def refresh(self) -> None:
        """Requests the topology from each node until one responds. Raises `StoreError`."""
        view = self.view
        failures: list[StoreError] = []
        for node in view.nodes():
            try:
                reply = await self._send_upkeep(node, Call("/v1/topology"), self.settings.attempt_timeout)
                view.learn(node, reply.headers)
                view.apply_topology(node, *self._decode(node, reply, wire.topology))
                self._start_probes()
                return view.end_refresh(self.runtime.now(), has_succeeded=True)
            except StoreError as error:
                if isinstance(error, NodeError):
                    view.suspect(node, self.runtime.now())
                failures.append(error)
        view.end_refresh(self.runtime.now(), has_succeeded=False)
        # A refusal says more than that another node is down.
        failed = next((error for error in failures if error.is_access_denied), failures[-1])
        raise StoreError(failed.code, failed.message, True, wire.retry_after(failed)) from failed.__cause__

    def try_resend(self) -> bool:
        """Takes one resend from the budget, for a failed call that is made again."""
        return self.view.try_resend(self.runtime.now())

    async def send_once[T](self, node: Node, call: Call, decode: Callable[[wire.Json], T], timeout: float) -> T:
        """Sends a call of the client's upkeep to one node, and leaves its standing as it is. Raises `StoreError`."""
        return self._decode(node, await self._send_upkeep(node, call, timeout), decode)

    async def send_in_turn[T](self, node: Node, call: Call, decode: Callable[[wire.Json], T]) -> tuple[T, Reply]:
        """Like `send_once`, for a call on a key that takes a place."""
        limit = self.settings.time_limit
        send = self._prepare(call, node, None, 0.0, limit)
        send.deadline = send.sent_at + self.settings.deadline
        reply = await self._send(call, node, send, limit)
        if reply.status != 200:
            raise self._failure(node, reply)
        return self._decode(node, reply, decode), reply

    async def _send_upkeep(self, node: Node, call: Call, timeout: float) -> Reply:
        send = self._prepare(call, node, None, 0.0, timeout)
        reply = await self.runtime.send(replace(send, is_limited=False, is_upkeep=True, key=None))
        if reply.status != 200:
            raise self._failure(node, reply)
        return reply

    async def _ask_health(self, node: Node, watch: Watch[Any]) -> bool:
        send = self._prepare(Call("/v1/topology"), node, None, 0.0, self.settings.time_limit, watch)
        reply = await self.runtime.send(replace(send, is_limited=False, is_upkeep=True, needs_new_connection=True))
        if reply.status != 200:
            raise self._failure(node, reply)
        return self._decode(node, reply, wire.health)

    def _decode[T](self, node: Node, reply: Reply, decode: Callable[[wire.Json], T]) -> T:
        try:
            value = decode({} if reply.status == 304 else reply.json())
        except wire.MALFORMED as error:
            raise self._record_origin(node, wire.unknown_answer(reply, error)) from error
        node.heard_at = self.runtime.now()
        return value

    def _failure(self, node: Node, reply: Reply) -> StoreError:
        return self._record_origin(node, wire.failure(reply))

    def _record_origin(self, node: Node, error: StoreError) -> StoreError:
        if wire.is_from_node(error):
            node.heard_at = self.runtime.now()
        return error

    def _look_early(self, call: Call, earlier_sends: int, deadline: float) -> None:
        """Starts the looks that the gate will need. Their handshakes slow a recovery, so the call must end soon."""
        view, looks, settings, now = self.view, self.looks, self.settings, self.runtime.now()
        may_end_soon = (
            earlier_sends + 1 >= settings.retry.attempts
            or deadline - now <= 2 * settings.time_limit
            or view.resends_left(now) < len(looks.reserves)
        )
        # A Reserve is regional once it has met an overload.
        if not (may_end_soon and call.trail) or call.is_regional:
            return
        # While any node is heard, the gate will ask that one, and needs no look.
        if not view.heard_since(min(call.trail.failing_since, now - view.watcher.late_after / 2)):
            for node in view.nodes():
                looks.start_early(node)

    async def _send(self, call: Call, node: Node, send: Send, time_limit: float) -> Reply:
        if send.key:
            wait = load.Wait(send.sent_at, send.deadline, time_limit, call.is_new_request, call.is_reserve)
            is_urgent = min(call.deadline or math.inf, self.settings.deadline) <= self.settings.attempt_timeout
            place = Place(node, call.is_of_grant, is_urgent, is_peek=call.target == "/v1/peek")
            return await load.send_in_turn(self.runtime, place, send, wait)
        reply = await self.runtime.send(send)
        if call.key:
            node.record_reply(reply, math.inf, self.runtime.now())
        return reply

    def _watch(
        self, view: View, call: Call, node: Node, partition: int | None, tried: Sequence[Node]
    ) -> Watch[Node] | None:
        """Returns `None` if the send cannot move. A move is a resend, so the application's limits on resends apply."""
        is_movable = call.target.startswith(_MOVABLE) and not call.is_regional and not node.is_far
        if not is_movable or len(tried) + 1 >= self.settings.retry.attempts or not view.allows_moves():
            return None
        # The key of a Reserve may be `local`. Two regions would both grant it, and report a conflict.
        send = WatchedSend(node, tried, partition, view.leader(partition), self.runtime.now(), not call.is_reserve)
        return Watch(send.sent_at + view.watcher.late_after, partial(self._check_late_send, send))

    def _check_late_send(self, send: WatchedSend) -> Node | None:
        due, destination = self.view.check_late_send(send, self.runtime.now())
        for node in due:
            if not self.runtime.spawn(partial(self._ask, node, node.asked_at), is_upkeep=True):
                self.view.end_question(node, None, self.runtime.now())
        return destination

    async def _ask(self, node: Node, asked_at: float | None) -> None:
        leaders = None
        try:
            with contextlib.suppress(StoreError):
                _, leaders, _ = await self.send_once(node, Call("/v1/topology"), wire.topology, _PROBE_TIMEOUT)
        finally:
            # The end of a forgotten question must not count for a newer one.
            if node.asked_at == asked_at:
                self.view.end_question(node, leaders, self.runtime.now())

    def _start_probes(self) -> None:
        for node in self.view.begin_probes(self.runtime.now()):
            self.runtime.spawn(partial(self._probe, node), is_upkeep=True)

    async def _probe(self, node: Node) -> None:
        try:
            await self.send_once(node, Call("/v1/topology"), wire.topology, _PROBE_TIMEOUT)
        except StoreError as error:
            # A proxy at a configured address may refuse this path, and pass calls.
            if error.retry_after is not None or not node.is_configured:
                return
        self.view.pass_probe(node)

    async def _refresh_quietly(self) -> None:
        # If no node responds, the next call reports it.
        with contextlib.suppress(StoreError):
            await self.refresh()

    @without_locals
    def _prepare(
        self,
        call: Call,
        node: Node,
        partition: int | None,
        wait: float,
        timeout: float,
        watch: Watch[Node] | None = None,
    ) -> Send:
        headers, now = list[tuple[str, str]](), self.runtime.now()
        if self.settings.token:
            headers.append(("authorization", self.settings.token.header()))
        if call.etag:
            headers.append(("if-none-match", call.etag))
        # A send that waits for another attempt must not keep that attempt's completion from its place.
        key = None if wait or call.is_single else call.key
        if call.body is None:
            # An invalid name is an error of the path, which a session would report differently.
            if key and not all(type(name) is str and 0 < len(name) <= _MAX_NAME for name in key):
                key = None
            target = f"{call.target}&wait_ms={wire.millis(wait)}" if call.is_watch else call.target
            return Send(node.url, target, headers, None, timeout, True, False, watch, key, sent_at=now)
        fields = dict(call.body)
        if call.is_reserve:
            # Positions of one region's log mean nothing in another's.
            fields["seen"] = None if node.is_far else self.view.position(partition)
            fields["wait_ms"] = wire.millis(wait) or None
        fields = {name: value for name, value in fields.items() if value is not None}
        try:
            body = wire.to_json(fields)
        except ValueError:
            # NaN is not JSON. The node refuses a single request for it, but would end a session.
            body, key = json.dumps(fields).encode(), None
        if len(body) > _MAX_SESSION_BODY_BYTES:
            key = None
        headers.append(("content-type", "application/json"))
        return Send(node.url, call.target, headers, body, timeout, not call.is_of_grant, False, watch, key, sent_at=now)

    def _record_failure(self, call: Call, node: Node, failed: StoreError) -> None:
        if call.is_background:
            return
        if isinstance(failed, NodeError):
            self.view.suspect(node, self.runtime.now())
        if failed.retry_after is not None and failed.code != "overloaded":
            node.is_failing = True

    def _pause(
        self,
        call: Call,
        failed: StoreError,
        tried: Sequence[Node],
        latest: float,
        end: ConnectionEnd | None,
        *,
        names_leader: bool,
        may_return: bool,
    ) -> float | None:
        """Returns the pause before the next send; `None` if there is none.

        All calls in flight end with their connection, and may be more than the budget holds. So such a call needs none
        for another node, nor for the same one if it `may_return`. A call that began at a failing node may not, or a
        store that stays down would get every call several times.
        """
        retry, now = self.settings.retry, self.runtime.now()
        if failed.retry_after is None or len(tried) >= retry.attempts:
            return None
        # Its caller would have left before the end of a second queue.
        if call.is_new_request and isinstance(failed, load.NoPlaceError):
            return None
        # The last node of a region fails new keys and becomes suspect, but it still replays.
        has_another = self.view.has_untried_node(
            tried, may_leave_region=not call.is_regional, may_be_suspect=end == "refused"
        )
        is_overloaded = failed.code == "overloaded"
        tries_another = (names_leader or isinstance(failed, NodeError)) and has_another and not is_overloaded
        pause = 0.0 if tries_another else failed.retry_after + retry.pause(len(tried) - 1)
        if now + pause >= latest:
            return None
        is_free = end is not None and (tries_another or may_return)
        may_resend = self.view.try_resend(now, is_overloaded_reserve=is_overloaded and call.is_reserve, is_free=is_free)
        return pause if may_resend else None


def _connection_end(failed: StoreError, node: Node, send: Send, now: float, limit: float) -> ConnectionEnd | None:
    """Returns how a send has ended with its connection; `None` if it has failed alone."""
    if not isinstance(failed, NodeError):
        return None
    # Only a prompt failure counts, or in an outage every call would wait for each node in turn.
    if failed.code == "unreachable" and now - send.sent_at < limit / 3:
        return "refused"
    if failed.code == "connection-lost":
        return "cut"
    # A session may be silent while its node answers later calls on another connection.
    if send.met_silent_session or node.was_silent(send.sent_at, now):
        node.silent_at = now
        return "silent"
    # Calls on a silent connection time out one after the other. By then the node answers the resends of the first.
    return "silent" if failed.code == "deadline-passed" and send.sent_at < node.silent_at else None
