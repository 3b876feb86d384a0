"""The rules of docs/reference/clients.md, for every client, through its middleware and against real nodes."""

import asyncio
import contextlib
import os
import re
import secrets
import tempfile
import time
import unittest
from collections.abc import Awaitable, Callable
from pathlib import Path

from driver import targets
from driver.link import Link
from driver.processes import eventually, free_port
from driver.relay import Processor, Relay
from driver.shop import Shop
from driver.store import TENANT, Node, Store, single_node, three_nodes
from driver.values import Object
from driver.wire import HOST, Request, send

#: One target for each client. Python has one with tasks, and one with threads in a forked worker.
TARGETS = os.environ.get("TARGETS", "tower hono starlette flask nethttp spring").split()
EXECUTED = "201 executed"
#: The defaults of the clients. An order that was sent to a silent node takes at least the first.
SEND_TIMEOUT_S = 3
WAIT_S = 10
LIMIT_S = 30


def three_regions(folder: Path) -> tuple[list[Node], dict[Link, int]]:
    """Returns a node for each, and the links through which its peers reach it, with their destinations."""
    file, text = folder / "region.toml", 'cluster_id = "clients"\npartitions = 1\ntenants = "any"\n'
    nodes, peers = list[Node](), {Link(): free_port() for _ in range(3)}
    for number, (link, peer_port) in enumerate(peers.items(), 1):
        port = free_port()
        text += f'[[node]]\nid = {number}\nregion = "r{number}"\napi = "{HOST}:{port}"\npeer = "{HOST}:{link.port}"\n'
        flags = ["--region-file", str(file), "--node-id", str(number), "--peer-listen", f"{HOST}:{peer_port}"]
        nodes.append(Node(folder, f"node-{number}", port, flags))
    file.write_text(text)
    return nodes, peers


class Clients(unittest.IsolatedAsyncioTestCase):
    """Servers are slow to start, so a test runs several cases on them, each in all clients at once."""

    async def asyncSetUp(self) -> None:
        asyncio.get_running_loop().set_debug(False)
        self.stack = contextlib.ExitStack()
        self.addCleanup(self.stack.close)
        self.folder = Path(self.stack.enter_context(tempfile.TemporaryDirectory(prefix="holdfast-clients-")))

    async def start(self, nodes: list[Node], *, is_one_region: bool = False) -> None:
        """The clients are in the region of the last node, and fail over to the first."""
        self.store = Store(nodes)
        self.stack.callback(self.store.kill)
        await self.store.start()
        self.shops = [Shop(name, self.folder, nodes[-1], nodes[0], is_one_region=is_one_region) for name in TARGETS]
        await asyncio.gather(*(shop.start(self.stack) for shop in self.shops))
        if not is_one_region:
            await self.in_all(self.orders_use_the_own_region)

    async def in_all(self, case: Callable[[Shop], Awaitable[None]], shops: list[Shop] | None = None) -> None:
        shops = shops or self.shops
        results = await asyncio.gather(*map(case, shops), return_exceptions=True)
        for shop, result in zip(shops, results, strict=True):
            with self.subTest(case.__name__, target=shop.name):
                if result:
                    raise result

    async def order_within(self, shop: Shop, limit_s: float) -> None:
        began = time.monotonic()
        self.assertEqual(await shop.order(), EXECUTED)
        self.assertLess(time.monotonic() - began, limit_s)

    async def state_becomes(self, key: str, state: str) -> None:
        async def has_state() -> bool:
            return (await self.store.record(TENANT, key)).get("state") == state

        self.assertTrue(await eventually(has_state, LIMIT_S), f"{key} is not {state}")

    async def begin_order(self, shop: Shop, key: str, policy: str = "long") -> asyncio.Task[str]:
        """Returns when the handler runs. It waits for its status."""

        async def has_begun() -> bool:
            return bool(shop.executions[key])

        shop.statuses[key] = asyncio.Future()
        order = asyncio.create_task(shop.order(key, policy))
        self.assertTrue(await eventually(has_begun, LIMIT_S))
        return order

    async def test_behind_a_load_balancer(self) -> None:
        hidden = Relay(None)
        listening = self.stack.enter_context(contextlib.ExitStack())
        await hidden.start(listening)
        await self.start([single_node(self.folder, "store", "--advertise", f"{HOST}:{hidden.port}")])
        await self.in_all(self.only_a_grant_that_never_ran_is_released)
        await self.in_all(self.the_outage_was_not_logged_for_each_order)
        await self.in_all(self.a_lost_send_is_withdrawn_after_a_refusal)
        await self.in_all(self.a_send_that_arrives_after_the_release_is_withdrawn)
        # One after the other, because the node counts the checkpoints of all clients together.
        for shop in self.shops:
            if targets.TARGETS[shop.name].has_sagas:
                with self.subTest(target=shop.name):
                    await self.a_late_checkpoint_does_not_replace_a_refusal(shop)
        await self.in_all(self.a_lost_send_of_a_checkpoint_is_logged)
        await self.in_all(self.no_order_probes_a_silent_node)
        await self.in_all(self.a_silent_region_delays_one_order)
        await self.in_all(self.only_a_local_order_waits_for_a_silent_region)
        await self.in_all(self.a_silent_connection_is_replaced)
        # A restore is refused while the advertised address accepts connections.
        listening.close()
        await self.store.nodes[0].restore()
        await self.in_all(self.a_reused_key_is_refused_after_a_restore)

    async def test_behind_a_nat(self) -> None:
        # With another region, the client's poll for failovers would find the forgotten connections before a call does.
        node = single_node(self.folder, "store", "--advertise", f"{HOST}:{free_port()}")
        await self.start([node], is_one_region=True)
        await self.in_all(self.forgotten_connections_cost_one_time_limit)
        await self.in_all(self.every_order_ran_once)
        # One after the other, because all relays share one event loop and one node. On a busy machine these would limit
        # the calls in place of `Processor`, and fall silent for a time limit, which is an outage.
        for shop in self.shops:
            await self.in_all(self.a_rush_of_retries_is_no_outage_and_ends_with_its_orders, [shop])
        await self.in_all(self.an_observed_request_waits_for_one_send_of_its_contract)

    async def test_completions_are_repeated_after_a_failover(self) -> None:
        nodes, peers = three_regions(self.folder)
        for link, port in peers.items():
            self.stack.callback(link.cut)
            await link.connect(port)
        await self.start(nodes)
        orders = [await self.begin_order(shop, shop.name) for shop in self.shops]
        # The region confirms these completions, and is lost before it can replicate them.
        for link in peers:
            link.cut()
        for shop in self.shops:
            shop.statuses[shop.name].set_result(201)
        self.assertEqual(set(await asyncio.gather(*orders)), {EXECUTED})
        nodes[-1].kill()
        for link, port in peers.items():
            await link.connect(port)
        await self.in_all(self.the_last_order_is_replayed)

    async def test_calls_follow_the_successor_of_a_silent_leader(self) -> None:
        await self.start(three_nodes(self.folder, partitions=1))
        await self.in_all(self.orders_bypass_the_configured_addresses)
        running = [await self.begin_order(shop, shop.name) for shop in self.shops]
        topology = (await send(self.store.nodes[0].port, Request("GET", "/v1/topology"))).json()
        leader = self.store.nodes[int(topology["leaders"][0]) - 1].process
        await leader.pause()
        for shop in self.shops:
            shop.statuses[shop.name].set_result(201)
        await self.in_all(self.no_order_waits_for_the_time_limit)
        self.assertEqual(set(await asyncio.gather(*running)), {EXECUTED})
        # The node now reads the sends that were given up.
        leader.resume()
        await self.in_all(self.every_order_ran_once)

    async def orders_bypass_the_configured_addresses(self, shop: Shop) -> None:
        async def is_direct() -> bool:
            key = secrets.token_hex()
            return await shop.order(key) == EXECUTED and key.encode() not in shop.near.passed + shop.far.passed

        self.assertTrue(await eventually(is_direct, LIMIT_S))

    async def no_order_waits_for_the_time_limit(self, shop: Shop) -> None:
        await self.order_within(shop, SEND_TIMEOUT_S)

    async def every_order_ran_once(self, shop: Shop) -> None:
        for key, executions in shop.executions.items():
            self.assertEqual(await shop.order(key), "201 replayed")
            self.assertEqual([each and each["possible_duplicate"] for each in executions], [False])

    async def the_last_order_is_replayed(self, shop: Shop) -> None:
        await self.state_becomes(shop.name, "completed")
        self.assertEqual(await shop.order(shop.name), "201 replayed")

    async def orders_use_the_own_region(self, shop: Shop) -> None:
        async def is_near() -> bool:
            key = secrets.token_hex()
            return await shop.order(key) == EXECUTED and key.encode() not in shop.far.passed

        self.assertTrue(await eventually(is_near, LIMIT_S))

    async def no_order_probes_a_silent_node(self, shop: Shop) -> None:
        # The orders outlast the time after which a node is first probed.
        for _ in range(10):
            await self.order_within(shop, SEND_TIMEOUT_S)
            await asyncio.sleep(0.25)

    async def a_silent_region_delays_one_order(self, shop: Shop) -> None:
        node_port, shop.near.node_port = shop.near.node_port, None
        shop.near.silence_connections()
        try:
            # The contract of `required` is not cached. Without it, the request would run.
            key, began = secrets.token_hex(), time.monotonic()
            order = asyncio.create_task(shop.order(key))
            self.assertEqual(await shop.order_without_key("required"), 400)
            self.assertLess(time.monotonic() - began, SEND_TIMEOUT_S)
            self.assertEqual(await order, EXECUTED)
            took_s = time.monotonic() - began
            self.assertLess(took_s, WAIT_S)
            # A Reserve that was sent does not move to another region, because its key may be `local`.
            if key.encode() in shop.near.dropped:
                self.assertGreater(took_s, SEND_TIMEOUT_S - 0.1)
            await self.no_order_probes_a_silent_node(shop)
        finally:
            shop.near.node_port = node_port
        await self.orders_use_the_own_region(shop)

    async def only_a_local_order_waits_for_a_silent_region(self, shop: Shop) -> None:
        """If the region has only paused, it grants the first copy of an order, and another would grant the second."""
        # This fetches the contract. A grant would show that a single node has no `local` keys.
        self.assertEqual(await shop.order_without_key("low"), 201)
        node_port, shop.near.node_port = shop.near.node_port, None
        shop.near.silence_connections()
        try:
            # The request for this contract, which is not cached, finds the region silent.
            self.assertEqual(await shop.order_without_key("narrow"), 201)
            local, other = secrets.token_hex(), secrets.token_hex()
            waiting = asyncio.create_task(shop.order(local, "low"))
            self.assertEqual(await shop.order(other), EXECUTED)
            has_left = [key.encode() in shop.far.passed for key in (local, other)]
            self.assertEqual((has_left, await waiting), ([False, True], EXECUTED))
        finally:
            shop.near.node_port = node_port
        await self.orders_use_the_own_region(shop)

    async def forgotten_connections_cost_one_time_limit(self, shop: Shop) -> None:
        # A client with a pool gets several idle connections to each address.
        await asyncio.gather(*(shop.order() for _ in range(24)))
        shop.near.silence_connections()
        shop.far.silence_connections()
        await self.order_within(shop, 2 * SEND_TIMEOUT_S)

    async def a_rush_of_retries_is_no_outage_and_ends_with_its_orders(self, shop: Shop) -> None:
        """For three seconds, an endpoint that fails open gets three times the retries that its node can replay."""

        async def is_served() -> bool:
            return await shop.order(key, "medium") == "201 replayed"

        key, retries = f"rush-{shop.name}", list[asyncio.Task[str]]()
        self.assertEqual(await shop.order(key, "medium"), EXECUTED)
        processor = shop.near.processor = shop.far.processor = Processor(b"POST /plain/medium")
        began = time.monotonic()
        # One in each iteration of the event loop. If all that are overdue began at once, the relays would be silent.
        for number in range(450):
            await asyncio.sleep(began + number * Processor.CALL_S / 3 - time.monotonic())
            retries.append(asyncio.create_task(shop.order(key, "medium")))
        answers = await asyncio.gather(*retries)
        self.assertEqual(set(answers) - {"503"}, {"201 replayed"})
        self.assertTrue(await eventually(is_served, LIMIT_S))
        self.assertEqual(len(shop.executions[key]), 1)
        self.assertLess(processor.connections, len(answers) / 4)

    async def an_observed_request_waits_for_one_send_of_its_contract(self, shop: Shop) -> None:
        for relay in (shop.near, shop.far):
            relay.node_port = None
            relay.silence_connections()
        began = time.monotonic()
        self.assertEqual(await shop.order_without_key("required", "observing"), 201)
        self.assertLess(time.monotonic() - began, 2 * SEND_TIMEOUT_S)

    async def a_silent_connection_is_replaced(self, shop: Shop) -> None:
        # A client with a pool gets more idle connections than a call has sends.
        await asyncio.gather(*(shop.order() for _ in range(8)))
        shop.near.silence_connections()
        shop.far.silence_connections()
        await self.order_within(shop, 4 * SEND_TIMEOUT_S)

    async def only_a_grant_that_never_ran_is_released(self, shop: Shop) -> None:
        """Five Reserves fail as indefinite. The store gets four of them after the client has given up."""
        names = ("unprotected", "running", "unsent", "failed", "new")
        unprotected, running, unsent, failed, new = (f"trapped-{shop.name}-{name}" for name in names)
        self.assertEqual(await shop.order(policy="medium"), EXECUTED)
        self.assertEqual(await shop.order(policy="long-hold"), EXECUTED)
        running_order = await self.begin_order(shop, running)
        failed_order = await self.begin_order(shop, failed, "long-regrant")
        shop.statuses.pop(failed).set_result(500)
        await failed_order
        await self.state_becomes(failed, "lapsed")

        shop.near.trap = shop.far.trap = b"trapped"
        # A request fails open only if no node can be heard. So the store is lost together with its first send.
        near_port, far_port, closed_port = shop.near.node_port, shop.far.node_port, free_port()

        def lose(relay: Relay) -> None:
            relay.node_port = closed_port
            relay.cut_connections()

        lose(shop.far)
        shop.near.on_trap = lambda: lose(shop.near)
        self.assertEqual(await shop.order(unprotected, "medium"), "201 unprotected")
        shop.near.on_trap, shop.near.node_port, shop.far.node_port = None, near_port, far_port
        for key, policy in ((running, "long"), (unsent, "long"), (failed, "long-regrant"), (new, "long-hold")):
            self.assertEqual(await shop.order(key, policy), "503")
        for key in (unprotected, running, failed, new):
            shop.near.deliver(key)
            await self.state_becomes(key, "held")
        shop.near.trap = shop.far.trap = None

        await self.state_becomes(new, "released")
        await self.state_becomes(failed, "lapsed")
        self.assertEqual([await shop.order(new, "long-hold"), await shop.order(failed, "long-regrant")], [EXECUTED] * 2)
        flags = [[each and each["possible_duplicate"] for each in shop.executions[key]] for key in (new, failed)]
        self.assertEqual(flags, [[False], [False, True]])

        async def has_checked_twice() -> bool:
            return (shop.near.passed + shop.far.passed).count(unsent.encode()) >= 2

        self.assertTrue(await eventually(has_checked_twice, LIMIT_S))
        states = [(await self.store.record(TENANT, key))["state"] for key in (unprotected, running, unsent)]
        self.assertIn(states, (["held", "held", "absent"], ["lapsed", "held", "absent"]))
        shop.statuses[running].set_result(201)
        self.assertEqual(await running_order, EXECUTED)
        await self.orders_use_the_own_region(shop)

    async def a_lost_send_is_withdrawn_after_a_refusal(self, shop: Shop) -> None:
        """The resend finds the key bound to another request. The first send arrives when the key is free again."""
        key = f"refused-{shop.name}"
        other_request = await self.begin_order(shop, key)
        shop.near.trap = key.encode()
        self.assertEqual(await shop.order(key, "long-hold"), "409")
        shop.near.trap = None
        shop.statuses.pop(key).set_result(429)
        await other_request
        await self.state_becomes(key, "released")
        shop.near.deliver(key)

        async def was_granted() -> bool:
            return (await self.store.record(TENANT, key))["endpoint"].endswith("long-hold")

        self.assertTrue(await eventually(was_granted, LIMIT_S))
        await self.state_becomes(key, "released")
        await self.orders_use_the_own_region(shop)

    async def a_send_that_arrives_after_the_release_is_withdrawn(self, shop: Shop) -> None:
        key = f"overtaken-{shop.name}"
        shop.near.trap = key.encode()
        order = await self.begin_order(shop, key)
        shop.near.trap = None
        shop.statuses.pop(key).set_result(429)
        await order
        await self.state_becomes(key, "released")
        shop.near.deliver(key)

        async def is_released_again() -> bool:
            record = await self.store.record(TENANT, key)
            return (record["attempt"], record["state"]) == (2, "released")

        self.assertTrue(await eventually(is_released_again, LIMIT_S))
        await self.orders_use_the_own_region(shop)

    async def a_late_checkpoint_does_not_replace_a_refusal(self, shop: Shop) -> None:
        """The first send of the first checkpoint arrives while the saga is undone."""

        async def next_call(expected: str) -> asyncio.Future[Object]:
            call, answer = await asyncio.wait_for(shop.saga_calls.get(), LIMIT_S)
            self.assertEqual(call, expected)
            return answer

        key, node = f"late-{shop.name}", self.store.nodes[0]
        steps = [{"name": "charge", "undo": True}, {"name": "ship", "undo": False}]
        shop.near.trap = b"saga:order"
        order = asyncio.create_task(shop.order(key, "saga", {"case": key, "steps": steps}))
        (await next_call("do charge")).set_result({"result": 1})
        shop.near.trap = None
        (await next_call("do ship")).set_result({"refused": {"detail": "sold out", "status": 422}})
        undo = await next_call("undo charge")
        before = await node.checkpoints()
        shop.near.deliver(key)

        async def has_arrived() -> bool:
            return await node.checkpoints() > before

        self.assertTrue(await eventually(has_arrived, LIMIT_S))
        checkpoint = (await self.store.record(TENANT, key))["checkpoint"]["text"]
        undo.set_result({"result": None})
        self.assertEqual(await order, "422 executed")
        self.assertIn("sold out", checkpoint)
        await self.orders_use_the_own_region(shop)

    async def a_lost_send_of_a_checkpoint_is_logged(self, shop: Shop) -> None:
        """Neither a checkpoint that was sent once nor the lost one of the saga before is logged."""
        whole, lost = f"whole-{shop.name}", f"resent-{shop.name}"
        shop.checkpoints |= {whole: "sent-once", lost: "sent-twice"}
        self.assertEqual(await shop.order(whole), EXECUTED)
        shop.near.trap = b"sent-twice"
        self.assertEqual(await shop.order(lost), EXECUTED)
        shop.near.trap = None
        log = shop.server.processes[shop.server.port].log

        async def is_logged() -> bool:
            return "sent-twice" in log.read_text()

        self.assertTrue(await eventually(is_logged, LIMIT_S))
        self.assertEqual(log.read_text().count("a lost send of a checkpoint"), 1)
        await self.orders_use_the_own_region(shop)

    async def a_reused_key_is_refused_after_a_restore(self, shop: Shop) -> None:
        """The middleware looks for an earlier redirect, and the store cannot say that there was none."""
        await self.orders_use_the_own_region(shop)
        key = f"reused-{shop.name}"
        answers = [await shop.order(key, policy) for policy in ("long", "long-hold", "long")]
        self.assertEqual(answers, [EXECUTED, "409", "201 replayed"])

    async def the_outage_was_not_logged_for_each_order(self, shop: Shop) -> None:
        """Four orders were refused, and one ran unprotected. The tower layer only tells its receiver of events."""
        log = shop.server.processes[shop.server.port].log.read_text()
        lines = re.findall("the store failed|a key was not reserved", log)
        self.assertIn(len(lines), (0,) if shop.name == "tower" else (1, 2, 3))
