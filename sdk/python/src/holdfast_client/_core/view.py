"""The client's view of its cluster. All of it is a hint, except the log positions, which only grow."""

import contextlib
import copy
import functools
import itertools
import math
import re
import threading
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Literal

from .. import keys
from . import wire
from .retry import RANDOM, RetryBudget
from .runtime import Reply
from .silence import WatchedSend, Watcher

if TYPE_CHECKING:
    from .look import Look

_MAX_NODES = 64
_MAX_EPOCHS = 65_536
# The time from the failure of a node to its first probe. It doubles if the node passes probes and fails calls.
_MIN_SUSPICION, _MAX_SUSPICION = 1.0, 30.0
_PROBE_PERIOD = 2.0
# Behind a load balancer the discovered nodes may never respond.
_NEW_PROBE_PERIOD = 30.0
# The whole region may be down, and a call has few attempts.
_MAX_LOCAL_TRIES = 2
_TOPOLOGY_PERIOD, _TOPOLOGY_PAUSE = 30.0, 0.5
# After such a pause the client is quiet, for the calls of two or three requests.
_QUIET_PAUSE, _QUIET_CALLS = 5.0, 8
# A quiet client would need a further connection each time. Responses still tell it of a leader that it does not know.
_QUIET_TOPOLOGY_PERIOD = 300.0
# A node that has answered in this time still has an idle connection.
_CONNECTED = 29.0
_ADDRESS = re.compile(r"(?:(https?)://)?((?:[A-Za-z0-9._-]+|\[[0-9A-Fa-f:.]+\])(?::([0-9]{1,5}))?)/?")
_EPOCH = re.compile(r"([a-z0-9-]{1,32})/([0-9]{1,5})=([0-9]{1,20})")
_POSITION = re.compile(r"[0-9]{1,20}")
# The calls of a grant follow their Reserve, and need not check and hash its key again.
_partition_of = functools.lru_cache(1024)(keys.partition)


def node_url(address: str, scheme: str) -> str:
    """Returns `SCHEME://HOST:PORT`. Raises `ValueError` for an invalid address, or one of another scheme."""
    found = _ADDRESS.fullmatch(address)
    if not found or int(found[3] or 0) > 65_535:
        raise ValueError(f"{address!r} is not the address of a node: write HOST:PORT or https://HOST:PORT")
    if found[1] not in (None, scheme):
        raise ValueError(f"{address} has no TLS, and other settings require it: write https://")
    return f"{scheme}://{found[2]}"


@functools.lru_cache(256)
def parse_epoch(header: str | None) -> tuple[str, int, int] | None:
    """Returns home, partition and epoch of a `Holdfast-Epoch` header."""
    found = _EPOCH.fullmatch(header or "")
    return (found[1], int(found[2]), int(found[3])) if found else None


@dataclass(eq=False, slots=True)
class Node:
    """A node. `is_far`: it is in another region, which has its own logs and leaders."""

    url: str
    is_configured: bool = False
    is_far: bool = False
    standing: Literal["trusted", "suspect", "new"] = "trusted"
    probe_at: float = 0.0
    suspicion: float = 0.0
    worked_at: float = 0.0
    is_failing: bool = False
    """It has failed a call since `worked_at`."""
    asked_at: float | None = None
    """When its open question was asked."""
    answered: float = -math.inf
    """When the last question that it answered was asked."""
    next_question: float = -math.inf
    refused_at: float = -math.inf
    """When it last refused a call as `overloaded`."""
    sends: Iterator[int] = field(default_factory=lambda: itertools.count(1))
    answered_order: float = math.inf
    """The number that `sends` gave to the send of its last answer."""
    heard_at: float = -math.inf
    """When anything last came from a node at this address. A proxy's status is not from a node."""
    silent_at: float = -math.inf
    """When a send last failed while the node answered no other."""
    is_direct: bool = False
    """The topology lists the address for one node. That makes a balancer unlikely, but does not rule it out."""
    running_look: Look | None = None
    last_look: Look | None = None

    def record_reply(self, reply: Reply, order: float, now: float) -> None:
        """Records the response to a call on a key. Two errors also show that the node works."""
        code = None if reply.status == 200 else wire.failure(reply).code
        if code == "overloaded":
            self.refused_at = now
        if code in (None, "overloaded", "key-unknown"):
            self.answered_order = order
            self.record_work(now)

    def record_work(self, now: float) -> None:
        """Records that a node has answered a call on a key, or refused one as overloaded.

        Topologies and contracts do not count: a node whose disk hangs still serves them from memory.
        """
        self.worked_at, self.is_failing = now, False

    def was_silent(self, sent_at: float, now: float) -> bool:
        """Whether a node did no work in the second half of a send. A slow one answers other calls meanwhile.

        The first half does not count, because the node may have stopped just after the send began.
        """
        return self.worked_at <= (sent_at + now) / 2


class View:
    """Nodes, leaders, positions, epochs and the retry budget of one process."""

    def __init__(self, scheme: str, near: Sequence[str], far: Sequence[str], budget: RetryBudget) -> None:
        self.watcher = Watcher()
        self._lock = threading.Lock()
        self._scheme = scheme
        self._budget = budget
        # For reserves that were refused as `overloaded`. They would leave no resend to completions and failovers.
        self._overload_budget = copy.copy(budget)
        self._nodes = [Node(url, True) for url in near] + [Node(url, True, True) for url in far]
        self._published: set[str] = set()
        self._partitions = 0
        self._leaders: dict[int, str] = {}
        self._positions: dict[int, int] = {}
        self._epochs: dict[tuple[str, int], int] = {}
        self._refreshed_at = -_TOPOLOGY_PERIOD
        self._is_stale = True
        self._called_at = math.inf
        self._quiet_calls = 0

    def partition(self, tenant: str, key: str) -> int | None:
        """Returns the partition of a valid key, once the number of partitions is known."""
        try:
            return _partition_of(tenant, key, self._partitions) if self._partitions else None
        except ValueError:
            return None

    def position(self, partition: int | None) -> int | None:
        return None if partition is None else self._positions.get(partition)

    def epoch(self, home: str, partition: int | None) -> int:
        return 0 if partition is None else self._epochs.get((home, partition), 0)

    def nodes(self) -> list[Node]:
        """Returns the nodes that may get calls: those of this region first, and suspects last in each."""
        nodes = (node for node in self._nodes if node.standing != "new")
        return sorted(nodes, key=lambda node: (node.is_far, node.standing == "suspect"))

    def pick(
        self, partition: int | None, tried: Sequence[Node], *, may_leave_region: bool, is_local: bool = False
    ) -> Node:
        """Prefers, in this order: untried, not suspect, not silent, the right region, the leader. Then at random."""
        leader = self.leader(partition)
        preferred = self._connected_or(leader) if self._quiet_calls and not tried else leader
        # Nearly every send ends here, with the node that the ranks would give it.
        if not tried and self.is_calm():
            for node in self._nodes:
                if node.url == preferred and not node.is_far:
                    return node
        leaves_region = len({node for node in tried if not node.is_far}) >= _MAX_LOCAL_TRIES
        avoided = self.watcher.avoided(self._nodes, leader, stays_in_region=is_local and not tried)
        ranks = {
            node: (
                node in tried,
                node.standing == "suspect",
                node in avoided,
                node.is_far != leaves_region,
                node.url != preferred,
            )
            for node in self._nodes
            if node.standing != "new" and (may_leave_region or not node.is_far)
        }
        best = min(ranks.values())
        return RANDOM.choice([node for node, rank in ranks.items() if rank == best])

    def is_calm(self) -> bool:
        """Whether every node is trusted and has no open question, so that none is probed or avoided."""
        return not [node for node in self._nodes if node.standing != "trusted" or node.asked_at is not None]

    def leader(self, partition: int | None) -> str | None:
        return None if partition is None else self._leaders.get(partition) or None

    def allows_moves(self) -> bool:
        return not self._budget.is_off and sum(node.standing != "new" for node in self._nodes) > 1

    def check_late_send(self, send: WatchedSend, now: float) -> tuple[list[Node], Node | None]:
        """Returns the nodes to ask now, and the one to which the send moves."""
        # A node that answers other calls is busy. Questions and copies would add to its load.
        if not send.node.was_silent(send.sent_at, now):
            return [], None
        with self._lock:
            self.watcher.record_check(self._nodes, send.sent_at, now)
            due = self.watcher.begin_questions(self._nodes, now)
            return due, self.watcher.destination(self._nodes, self.leader(send.partition), send)

    def end_question(self, node: Node, leaders: Sequence[str] | None, now: float) -> None:
        """Takes the leaders that a node has named; `None` if its question has failed."""
        if leaders is None and self.watcher.is_silent(node):
            self.suspect(node, now)
        with self._lock:
            self.watcher.end_question(node, now, is_answered=leaders is not None)
            # Behind an alias or a balancer, the client cannot tell whether a node names itself.
            if not leaders or node.is_far or node.url not in self._published:
                return
            for partition, address in enumerate(leaders[: self._partitions]):
                with contextlib.suppress(ValueError):
                    # A node whose disk hangs names itself long after it was replaced.
                    if (url := node_url(address, self._scheme)) != node.url:
                        self._leaders[partition] = url

    def has_untried_node(self, tried: Sequence[Node], *, may_leave_region: bool, may_be_suspect: bool = False) -> bool:
        nodes = (node for node in self._nodes if node not in tried and (may_leave_region or not node.is_far))
        return any(node.standing == "trusted" or (may_be_suspect and node.standing == "suspect") for node in nodes)

    def suspect(self, node: Node, now: float) -> None:
        with self._lock:
            self._is_stale = True
            # Many calls that fail at once count as one failure.
            if node.standing == "trusted":
                node.suspicion = min(max(node.suspicion * 2, _MIN_SUSPICION), _MAX_SUSPICION)
                node.standing, node.probe_at = "suspect", now + node.suspicion
            for other in self._nodes:
                if other.standing == "new":
                    other.probe_at = min(other.probe_at, now + _PROBE_PERIOD)

    def begin_probes(self, now: float) -> list[Node]:
        """Returns the nodes whose probe is due. The next one is scheduled at once, so a probe may fail or get lost."""
        with self._lock:
            self.watcher.forget_lost_questions(self._nodes, now)
            due = [node for node in self._nodes if node.standing != "trusted" and now >= node.probe_at]
            for node in due:
                node.probe_at = now + (_NEW_PROBE_PERIOD if node.standing == "new" else _PROBE_PERIOD)
            return due

    def pass_probe(self, node: Node) -> None:
        with self._lock:
            node.standing = "trusted"

    def learn(self, node: Node, headers: Mapping[str, str]) -> None:
        """Takes epoch, position and leader from a successful response."""
        epoch = parse_epoch(headers.get("holdfast-epoch"))
        with self._lock:
            node.standing, node.suspicion = "trusted", 0.0
            if epoch is None:
                return
            home, partition, number = epoch
            if (home, partition) in self._epochs or len(self._epochs) < _MAX_EPOCHS:
                self._epochs[home, partition] = max(number, self._epochs.get((home, partition), 0))
            if node.is_far:
                return
            if position := _POSITION.fullmatch(headers.get("holdfast-position", "")):
                self._positions[partition] = max(int(position[0]), self._positions.get(partition, 0))
        if leader := headers.get("holdfast-leader"):
            self.set_leader(partition, leader)
        elif self._is_failing(self._leaders.get(partition)):
            # A node names the leader unless it leads itself.
            self.set_leader(partition, node.url)

    def set_leader(self, partition: int, address: str) -> None:
        with self._lock, contextlib.suppress(ValueError):
            url = self._leaders[partition] = node_url(address, self._scheme)
            self._is_stale |= all(node.url != url for node in self._nodes)

    def begin_refresh(self, now: float) -> bool:
        """Returns true if the topology is due, and the caller is the one to request it."""
        with self._lock:
            period = _QUIET_TOPOLOGY_PERIOD if self._quiet_calls else _TOPOLOGY_PERIOD
            if now - self._refreshed_at < (_TOPOLOGY_PAUSE if self._is_stale else period):
                return False
            # No other refresh begins until this one has ended, or its task is lost.
            self._refreshed_at, self._is_stale = now + _TOPOLOGY_PERIOD, False
            return True

    def end_refresh(self, now: float, *, has_succeeded: bool) -> None:
        with self._lock:
            self._refreshed_at, self._is_stale = now, not has_succeeded

    def apply_topology(self, source: Node, partitions: int, leaders: Sequence[str], addresses: Sequence[str]) -> None:
        """Replaces the discovered nodes and the leaders. Of another region only the number of partitions counts."""
        urls: dict[str, str] = {}
        for address in addresses[:_MAX_NODES]:
            with contextlib.suppress(ValueError):
                urls[address] = node_url(address, self._scheme)
        with self._lock:
            if self._partitions not in (0, partitions):
                self._positions, self._epochs = {}, {}
            self._partitions = partitions
            if source.is_far:
                return
            self._published = set(urls.values())
            kept = {node.url: node for node in self._nodes if node.is_configured or node.url in urls.values()}
            self._nodes = [*kept.values(), *(Node(url, standing="new") for url in set(urls.values()) - kept.keys())]
            listed = [urls.get(address) for address in addresses[:_MAX_NODES]]
            for node in self._nodes:
                node.is_direct = listed.count(node.url) == 1
            named = {partition: urls[leader] for partition, leader in enumerate(leaders) if leader in urls}
            # A hung node never learns that it was replaced. Its topology would draw the calls back to it.
            self._leaders = {
                partition: self._leaders.get(partition, "") if self._is_failing(url) else url
                for partition, url in named.items()
            }

    def record_call(self, now: float) -> None:
        with self._lock:
            self._quiet_calls = _QUIET_CALLS if now - self._called_at >= _QUIET_PAUSE else max(self._quiet_calls - 1, 0)
            self._called_at = now
            self._budget.record_call()
            self._overload_budget.record_call()

    def try_resend(self, now: float, *, is_overloaded_reserve: bool = False, is_free: bool = False) -> bool:
        if is_free:
            return not self._budget.is_off
        with self._lock:
            return (self._overload_budget if is_overloaded_reserve else self._budget).try_resend(now)

    def resends_left(self, now: float) -> float:
        return self._budget.available(now)

    def heard_since(self, time: float) -> list[Node]:
        """Returns the addresses at which a node was heard: those of this region first, and in each the latest."""
        heard = (node for node in self.nodes() if node.heard_at >= time)
        return sorted(heard, key=lambda node: (node.is_far, -node.heard_at))

    def _connected_or(self, leader: str | None) -> str | None:
        """A hop to the leader costs less than a handshake, which a quiet client would need for most requests."""
        since = max(self._called_at - _CONNECTED, 0.0)
        connected = [node for node in self._nodes if node.worked_at > since and not (node.is_far or node.is_failing)]
        return max(connected, key=lambda node: (node.url == leader, node.worked_at)).url if connected else leader

    def _is_failing(self, url: str | None) -> bool:
        return any(node.is_failing and node.url == url for node in self._nodes)
