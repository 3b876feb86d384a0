"""The first half of the table of faults: the store could replay, and a client has trouble reaching it."""

import asyncio
import contextlib
from collections.abc import AsyncGenerator, Awaitable, Callable, Sequence

from .. import proxies, wire
from ..processes import START_LIMIT_S, eventually, free_port
from ..relay import Relay
from ..shop import ORDER_MARK
from ..store import Node, leader_first, single_node, three_nodes
from ..values import require
from .caller import CLOSED, OPEN, Caller
from .scene import Scene

#: Every third retry is on an endpoint that fails closed.
_BOTH = (OPEN, OPEN, CLOSED)
#: The longest that answers are held back to gather calls in flight. It is far below the time limit of a send.
_GATHERING_S = 1
#: Longer than the time limit of a send, and than the gateway's deadline.
_PAUSE_S = 6
#: Retries that follow the first ones while a fault lasts, and the time over which they are spread.
_LATER, _LATER_S = 120, 6
_RATE_LIMIT = "http { limit_req_zone $server_port zone=all:1m rate=5r/s; limit_req zone=all burst=5 nodelay;"


async def cut(scene: Scene, policies: Sequence[str] = _BOTH) -> None:
    """All connections break, and new ones work."""

    async def begin(caller: Caller) -> Awaitable[object]:
        async def strike() -> None:
            caller.ways[0].cut_connections()
            if "cut" in scene.setup.bug.faults:
                caller.ways[0].refuse_connections()

        return await _repeatedly(scene, caller, policies, strike)

    await _behind_one_way(scene)
    await scene.in_turns(begin)


async def cut_without_resends(scene: Scene) -> None:
    """The same for a client that resends nothing, and so gives 503 on an endpoint that fails closed."""
    await cut(scene, (OPEN,))


async def silence(scene: Scene) -> None:
    """All connections fall silent, and new ones work."""

    async def begin(caller: Caller) -> Awaitable[object]:
        async with _in_flight(caller, _BOTH) as retries:
            caller.ways[0].silence_connections()
        # These are answered on new connections while the first ones time out, so the node does not look silent.
        return asyncio.gather(retries, caller.retry(_LATER, _BOTH, _LATER_S))

    await _behind_one_way(scene)
    await scene.in_turns(begin)


async def reload(scene: Scene) -> None:
    """nginx is reloaded, and closes the connections of its old worker."""
    proxy_of = await _behind_nginx(scene)
    await scene.in_turns(lambda caller: _repeatedly(scene, caller, _BOTH, proxy_of[caller].reload))


async def rate_limit(scene: Scene) -> None:
    """nginx is reloaded with a rate limit. It refuses most calls at once, and passes some."""

    async def begin(caller: Caller) -> Awaitable[object]:
        proxy = proxy_of[caller]
        file = scene.folder / f"nginx-{proxy.port}.conf"
        file.write_text(file.read_text().replace("http {", _RATE_LIMIT))
        await proxy.reload()
        return caller.retry(2 * _LATER, over_s=_LATER_S)

    proxy_of = await _behind_nginx(scene)
    await scene.in_turns(begin)


async def dead_way(scene: Scene, is_noticed: bool) -> None:
    """The busiest of three ways behind HAProxy falls silent. Unless HAProxy notices, it gets every third connection."""

    async def begin(caller: Caller) -> Awaitable[object]:
        async with _in_flight(caller, _BOTH) as retries:
            busiest = max(caller.ways, key=_calls_on)
            busiest.silence_connections()
            busiest.node_port = None
            if is_noticed:
                busiest.refuse_connections()
        return asyncio.gather(retries, caller.retry(_LATER, _BOTH, _LATER_S))

    await _behind_a_balancer(scene, await _hidden_node(scene))
    await scene.in_turns(begin)


async def no_files(scene: Scene) -> None:
    """The service can open no further file. Its connections are cut, so that it needs one."""

    async def begin(caller: Caller) -> Awaitable[object]:
        async with _in_flight(caller, (OPEN,)) as retries:
            # A server accepts callers in order, and would drop those that it has not accepted yet.
            if (caller.in_flight or 0) < caller.at_once:
                ready = wire.send(caller.service.server.port, wire.Request("GET", "/ready"))
                await asyncio.wait([asyncio.create_task(ready)], timeout=_GATHERING_S)
            caller.service.process.exhaust_files()
            caller.ways[0].cut_connections()
        return retries

    await _behind_one_way(scene)
    await scene.in_turns(begin)


async def pause(scene: Scene) -> None:
    """The service is stopped. When it continues, its answers are there, and its time limits have passed."""

    async def begin(caller: Caller) -> Awaitable[object]:
        async with _in_flight(caller, (OPEN,)) as retries:
            await caller.service.process.pause()
        asyncio.get_running_loop().call_later(_PAUSE_S, caller.service.process.resume)
        return retries

    await _behind_one_way(scene)
    await scene.in_turns(begin)


async def stale_leader(scene: Scene, most: int | None = None) -> None:
    """The leader, which gets all calls, is cut off from its peers. It lacks the keys that they complete.

    It refuses new keys as `overloaded` once many are stuck, and no client fails open then. `most` retries avoid that.
    """

    async def begin(caller: Caller) -> Awaitable[object]:
        return caller.retry(most or caller.at_once)

    links = await _linked_region(scene, is_hidden=False)
    await scene.start_direct_services(list(links))
    await _cut_off(scene, links, (await leader_first(list(links)))[0])
    await scene.in_turns(begin)


async def stale_follower(scene: Scene) -> None:
    """The same for a follower behind HAProxy. It has all open connections, and gets every third new one."""

    async def begin(caller: Caller) -> Awaitable[object]:
        return asyncio.gather(caller.retry(caller.at_once), caller.retry(_LATER, over_s=_LATER_S))

    links = await _linked_region(scene, is_hidden=True)
    nodes = await leader_first(list(links))
    await _behind_a_balancer(scene, nodes[-1])
    for caller in scene.callers:
        for way, node in zip(caller.ways, nodes, strict=True):
            way.node_port = node.port
    await _cut_off(scene, links, nodes[-1])
    await scene.in_turns(begin)


async def _linked_region(scene: Scene, is_hidden: bool) -> dict[Node, Relay]:
    """Starts three nodes, and returns each with the relay through which the others call it."""
    ports = [free_port() for _ in range(3)]
    links = [Relay(port) for port in ports]
    await asyncio.gather(*(link.start(scene.stack) for link in links))
    peer_ports = [(link.port, port) for link, port in zip(links, ports, strict=True)]
    nodes = three_nodes(scene.folder, partitions=1, is_hidden=is_hidden, peer_ports=peer_ports)
    await scene.start_store(nodes)
    return dict(zip(nodes, links, strict=True))


async def _cut_off(scene: Scene, links: dict[Node, Relay], stale: Node) -> None:
    """A relay does not know who calls. So the others connect again while the node is paused, and then nobody can."""
    others = [node for node in links if node is not stale]

    async def have_a_leader() -> bool:
        leaders = {await node.leader(list(links)) for node in others}
        return len(leaders) == 1 and leaders < set(others)

    await stale.process.pause()
    links[stale].refuse_connections()
    for link in links.values():
        link.cut_connections()
    require(await eventually(have_a_leader, START_LIMIT_S), "the other nodes elect no leader")
    await scene.complete_keys(others)
    for link in links.values():
        link.refuse_connections()
    stale.process.resume()


async def _hidden_node(scene: Scene) -> Node:
    """Starts a store that clients reach only at the addresses that they are given."""
    node = single_node(scene.folder, "store", "--advertise", f"{wire.HOST}:{free_port()}")
    await scene.start_store([node])
    return node


async def _behind_one_way(scene: Scene) -> None:
    node = await _hidden_node(scene)
    for target in scene.setup.targets:
        ways = await scene.ways_to([node])
        scene.add(target, [ways[0].port], ways)
    await scene.start_services()


async def _behind_nginx(scene: Scene) -> dict[Caller, proxies.Proxy]:
    node = await _hidden_node(scene)
    proxy_of: dict[Caller, proxies.Proxy] = {}
    for target in scene.setup.targets:
        ways = await scene.ways_to([node])
        proxy = proxies.nginx(scene.folder, ways[0].port, is_grpc=target.language in ("Rust", "Go"))
        await proxy.start(scene.stack)
        proxy_of[scene.add(target, [proxy.port], ways)] = proxy
    await scene.start_services()
    return proxy_of


async def _behind_a_balancer(scene: Scene, node: Node) -> None:
    for target in scene.setup.targets:
        ways = await scene.ways_to([node] * 3)
        balancer = proxies.haproxy(scene.folder, [way.port for way in ways])
        await balancer.start(scene.stack)
        scene.add(target, [balancer.port], ways)
    await scene.start_services()


@contextlib.asynccontextmanager
async def _in_flight(caller: Caller, policies: Sequence[str]) -> AsyncGenerator[Awaitable[object]]:
    """Starts retries, and holds the store's answers back until the block has caused its fault."""

    async def have_arrived() -> bool:
        return sum(map(_calls_on, caller.ways)) >= caller.at_once

    # A request in Go waits for the renewal of a contract that has become old, and would not get it.
    if caller.in_flight is None:
        await caller.is_warm()
    for way in caller.ways:
        way.passed.clear()
        way.flowing.clear()
    retries = caller.retry(caller.at_once, policies)
    await eventually(have_arrived, _GATHERING_S)
    caller.in_flight = max(caller.in_flight or 0, sum(map(_calls_on, caller.ways)))
    yield retries
    for way in caller.ways:
        way.flowing.set()


async def _repeatedly(
    scene: Scene, caller: Caller, policies: Sequence[str], strike: Callable[[], Awaitable[None]]
) -> Awaitable[object]:
    """Strikes a server with few threads several times in quick succession, which uses up its retry budget as well."""
    for _ in range(scene.size // caller.at_once - 1):
        async with _in_flight(caller, policies) as retries:
            await strike()
        await retries
    async with _in_flight(caller, policies) as retries:
        await strike()
    return retries


def _calls_on(way: Relay) -> int:
    """A Reserve describes its request. It repeats parts of that, so each mark counts once."""
    return len(set(ORDER_MARK.findall(bytes(way.passed))))
