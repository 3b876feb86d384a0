"""`holdfast drill FILE` passes with the middleware of every language, and finds the cause of each planted mistake."""

import asyncio
import base64
import collections
import contextlib
import dataclasses
import hmac
import itertools
import json
import os
import tempfile
import unittest
from collections.abc import Callable
from pathlib import Path

from driver import wire
from driver.ledger import Ledger
from driver.processes import Process, free_port, output_of, required_path
from driver.store import TENANT, Store, single_node
from driver.targets import MOUNTS, TARGETS, Server
from driver.values import Object

NAMES = os.environ.get("TARGETS", "tower express5 fastapi django nethttp spring").split()
SECRET = "s3cr3t"
POLICIES = """[policy]
pay = { endpoints = ["POST /v1/charges", "PUT /v1/cards/{id}", "POST /v1/refund"], severity = "critical" }
keyed = { endpoints = ["POST /v1/payouts"], severity = "critical", stage = "required" }
rest = { endpoints = ["*"], severity = "medium" }
"""
CHECKED = """checked = {{ endpoints = ["POST /v1/checked/*"], severity = "high", check = "{url}" }}
"""
CHECK_KEY = b"the secret of the check in a test"
#: The work of a slow handler. The drill hangs up after more than half of it.
WORK_S = 3


@dataclasses.dataclass
class Report:
    exit: int | None
    printed: str
    document: Object

    def steps(self, result: str) -> list[str]:
        return [step["step"] for step in self.document["steps"] if step["result"] == result]


class Drill(unittest.IsolatedAsyncioTestCase):
    async def asyncSetUp(self) -> None:
        asyncio.get_running_loop().set_debug(False)
        self.stack = contextlib.ExitStack()
        self.addCleanup(self.stack.close)
        self.folder = Path(self.stack.enter_context(tempfile.TemporaryDirectory(prefix="holdfast-drill-")))
        self.node = single_node(self.folder, "node")
        self.stack.callback(self.node.kill)
        self.check_port = free_port()
        self.check_url = f"http://{wire.HOST}:{self.check_port}/check"
        (self.folder / "pay.toml").write_text(POLICIES + CHECKED.format(url=self.check_url))
        await Store([self.node]).start(self.folder / "pay.toml")
        self.asking = ["--address", f"{wire.HOST}:{self.node.port}", "--tenant", TENANT]
        self.effects = collections.Counter[str]()
        self.executed_keys = set[str]()
        self.ledger, self.upstream = Ledger(), free_port()
        self.stack.callback((await wire.serve(self.answer_handler, self.ledger.port)).close)
        self.stack.callback((await wire.serve(self.answer_gateway, self.upstream)).close)

    async def answer_handler(self, request: wire.Request, writer: asyncio.StreamWriter) -> None:
        self.effects[request.json()["case"]] += 1
        await asyncio.sleep(WORK_S)
        writer.write(wire.json_response({"status": 201, "headers": wire.JSON, "body_base64": "e30="}).encode())

    async def answer_gateway(self, request: wire.Request, writer: asyncio.StreamWriter) -> None:
        """All bodies are equal, and have the secret. A case that is a number is the status."""
        case = request.header("conformance-case") or ""
        self.effects[case] += 1
        self.executed_keys.add(json.loads(request.header("holdfast-key") or '""'))
        await asyncio.sleep(WORK_S if case.startswith("slow") else 0)
        if not request.header("authorization"):
            case = {"authenticates": "401", "public with a required header": "422"}.get(case, case)
        lines = f"location: /moved\r\ncontent-length: {len(SECRET)}\r\nconnection: close\r\n"
        if case == "slow and cancelled" and self.effects[case] == 3:
            lines += "holdfast-disposition: released\r\n"
        writer.write(f"HTTP/1.1 {case if case.isdigit() else 201} X\r\n{lines}\r\n{SECRET}".encode())

    async def answer_check(self, request: wire.Request, writer: asyncio.StreamWriter) -> None:
        """The end of the question's path names its mistake."""
        question, signature = request.json(), request.header("webhook-signature")
        case = question["path"].rpartition("/")[2]
        signed = f"{request.header('webhook-id')}.{request.header('webhook-timestamp')}.".encode() + request.body
        is_signed = signature == f"v1,{base64.b64encode(hmac.digest(CHECK_KEY, signed, 'sha256')).decode()}"
        is_admitted = is_signed or (case, bool(signature)) in {("admits-unsigned", False), ("admits-forged", True)}
        verdict = "executed" if question["key"] in self.executed_keys else "not_executed"
        answer: Object = {"verdict": case.removeprefix("always-") if case.startswith("always-") else verdict}
        if answer["verdict"] == "executed":
            answer["response"] = {"status": 201, "body": SECRET}
        response = wire.json_response({"login": SECRET} if case == "login-page" else answer)
        writer.write((response if is_admitted else dataclasses.replace(response, status=401)).encode())

    async def gateway(self, route: str, *flags: str) -> int:
        port = free_port()
        file = self.folder / f"{port}.toml"
        file.write_text(f"""listen = "{wire.HOST}:{port}"
            admin_listen = "{wire.HOST}:0"
            nodes = ["{wire.HOST}:{self.node.port}"]
            tenant = "{TENANT}"
            [[route]]
            path = "/{{*rest}}"
            upstream = ["http://{wire.HOST}:{self.upstream}"]
            {route}""")
        process = Process(
            [required_path("HOLDFAST_BIN"), "gateway", "--config", file, *flags], file.with_suffix(".log")
        )
        self.stack.callback(process.kill)

        async def answers() -> bool:
            return (await wire.send(port, wire.Request("OPTIONS", "*"))).status == 200

        process.start()
        await process.wait_until(answers)
        return port

    async def proxy_that_drops_the_key(self, target: int) -> int:
        async def forward(request: wire.Request, writer: asyncio.StreamWriter) -> None:
            headers = [(name, value) for name, value in request.headers if name.startswith("conformance-")]
            response = await wire.send(target, dataclasses.replace(request, headers=headers))
            writer.write(dataclasses.replace(response, headers=[]).encode())

        port = free_port()
        self.stack.callback((await wire.serve(forward, port)).close)
        return port

    async def balancer(self, gateway: int, bypasses: Callable[[wire.Request], bool]) -> int:
        """Sends some requests to an instance without a gateway."""

        async def forward(request: wire.Request, writer: asyncio.StreamWriter) -> None:
            kept = ("conformance-", "idempotency-", "content-type")
            headers = [(name, value) for name, value in request.headers if name.lower().startswith(kept)]
            target = self.upstream if bypasses(request) else gateway
            response = await wire.send(target, dataclasses.replace(request, headers=headers))
            headers = [(name, value) for name, value in response.headers if name.lower().startswith(kept)]
            with contextlib.suppress(ConnectionError):
                writer.write(dataclasses.replace(response, headers=headers).encode())

        port = free_port()
        self.stack.callback((await wire.serve(forward, port)).close)
        return port

    async def drill(self, case: str, port: int, request: str, *flags: str) -> Report:
        file = self.folder / f"{case}.http"
        method, path = request.split()
        lines = [f"{method} {wire.HOST}:{port}{path}?token={SECRET}", "Conformance-Caller: {{$processEnv TOKEN}}"]
        lines += ["Authorization: Bearer {{$processEnv TOKEN}}"] if case.startswith(("authenticates", "public")) else []
        file.write_text("\n".join([*lines, f"Conformance-Case: {case}", "Content-Type: application/json", "", "{}"]))
        pipe, command = asyncio.subprocess.PIPE, [required_path("HOLDFAST_BIN"), "drill", file, "--json", *flags]
        child = await asyncio.create_subprocess_exec(*command, env={"TOKEN": SECRET}, stdout=pipe, stderr=pipe)
        document, notes = await child.communicate()
        self.assertNotIn(SECRET.encode(), document + notes)
        return Report(child.returncode, (document + notes).decode(), json.loads(document or "{}"))

    async def test_a_service_with_scopes_passes_in_every_language(self) -> None:
        targets = [dataclasses.replace(TARGETS[name], workers=1) for name in NAMES]
        servers = [
            Server(one, self.folder, self.ledger, [self.node.port], {"scoped": MOUNTS["scoped"]}) for one in targets
        ]
        for server in servers:
            self.stack.callback(server.kill)
        await asyncio.gather(*(server.start() for server in servers))
        route = 'endpoint_by_path = true\nscope_header = "conformance-caller"'
        ports = {server.target.name: server.port for server in servers} | {"slow gateway": await self.gateway(route)}
        flags = ["--yes", *self.asking, "--second", f"http://{wire.HOST}:{await self.gateway(route)}"]
        drills = (self.drill(name, port, "POST /scoped/required", *flags) for name, port in ports.items())
        for name, report in zip(ports, await asyncio.gather(*drills), strict=True):
            with self.subTest(name):
                self.assertEqual(
                    (report.exit, len(report.steps("passed")), self.effects[name]), (0, 7, 3), report.printed
                )
                self.assertIn({"policy": "pay", "endpoint": "POST /v1/refund"}, report.document["untried"])

    async def test_a_correct_gateway_passes_with_the_profile_oasis_and_before_a_public_service(self) -> None:
        port = await self.gateway('endpoint_by_path = true\nprofile = "oasis"\nshared_keys = true')
        report = await self.drill("public", port, "POST /v1/payouts", "--yes", *self.asking)
        self.assertEqual(report.exit, 0, report.printed)
        self.assertEqual(report.steps("skipped"), ["hang-up", "no-auth", "second", "check"])
        self.assertIn("a crash", report.document["not_tried"])

    async def test_a_service_with_its_own_login_passes_behind_a_gateway_without_settings(self) -> None:
        port = await self.gateway("")
        for request in ("POST /v1/charges", "PUT /v1/cards/7"):
            report = await self.drill("authenticates", port, request, "--yes")
            self.assertEqual(report.exit, 0, report.printed)
            self.assertIn("no-auth", report.steps("passed"))

    async def test_a_login_page_in_front_of_the_gateway_is_no_second_execution(self) -> None:
        port = await self.balancer(await self.gateway(""), lambda request: not request.header("authorization"))
        report = await self.drill("public login page", port, "POST /v1/payouts", "--yes")
        self.assertEqual(report.exit, 0, report.printed)
        self.assertIn("no-auth", report.steps("skipped"))

    async def test_a_required_header_that_is_named_like_a_credential_fails_nothing(self) -> None:
        port = await self.gateway("shared_keys = true")
        report = await self.drill("public with a required header", port, "POST /v1/payouts", "--yes")
        self.assertEqual(report.exit, 0, report.printed)
        self.assertIn("only called invalid", report.printed)

    async def test_only_a_check_that_tells_the_truth_to_the_store_alone_passes(self) -> None:
        self.stack.callback((await wire.serve(self.answer_check, self.check_port)).close)
        scope = 'scope_header = "conformance-caller"'
        named, catch_all = await self.gateway(f"endpoint_by_path = true\n{scope}"), await self.gateway(scope)

        def file(name: str, tenant: str, key: bytes) -> list[str]:
            lines = [f'url = "{self.check_url}"', f'tenants = ["{tenant}"]']
            lines += [f'secret = "whsec_{base64.b64encode(key).decode()}"']
            (self.folder / name).write_text("\n".join(["[[check]]", *lines]))
            return ["--checks-file", str(self.folder / name)]

        right = file("right", TENANT, CHECK_KEY)
        cases: list[tuple[str, list[str], int, str]] = [
            ("truthful", right, 0, "says executed (201) of the first key"),
            ("always-not_executed", right, 1, "WOULD RUN AGAIN"),
            ("always-executed", right, 1, "WOULD NEVER RUN"),
            ("always-unknown", right, 1, "says unknown"),
            ("admits-unsigned", right, 1, "without a signature"),
            ("admits-forged", right, 1, "with a wrong signature"),
            ("no-file", [], 2, "add --checks-file"),
            ("other-tenant", file("other", "other", CHECK_KEY), 2, "does not allow this URL"),
            ("other-secret", file("old", TENANT, CHECK_KEY[::-1]), 3, "responds with 401"),
            ("login-page", right, 3, "its body is no answer"),
        ]
        drills = (
            self.drill(case, named, f"POST /v1/checked/{case}", "--yes", *self.asking, *flags)
            for case, flags, *_ in cases
        )
        for (case, _, code, seen), report in zip(cases, await asyncio.gather(*drills), strict=True):
            with self.subTest(case):
                steps = report.steps("failed") + report.steps("not-judged")
                self.assertEqual((report.exit, steps), (code, ["check"] if code else []), report.printed)
                self.assertIn(seen, report.printed)

        report = await self.drill("hidden", catch_all, "POST /v1/checked/truthful", "--yes", *self.asking, *right)
        self.assertEqual((report.exit, report.steps("failed")), (1, ["policy"]), report.printed)
        self.assertRegex(report.printed, "is stricter in [^.]*check")

    async def test_each_mistake_is_found_with_its_cause(self) -> None:
        named, catch_all = await self.gateway("endpoint_by_path = true"), await self.gateway("")
        # The twelfth request is the probe of the step `hang-up`.
        numbers = itertools.count(1)
        leaking = await self.balancer(named, lambda _: next(numbers) == 12)
        lax = await self.gateway('endpoint_by_path = true\nstage = "optional"')
        for name in "ab":
            await output_of(required_path("HOLDFAST_BIN"), "init", "--data-dir", f"{self.folder}/{name}.data")
        one, other = [await self.gateway("", "--embedded", "--data-dir", f"{self.folder}/{n}.data") for n in "ab"]
        shared = await self.gateway("endpoint_by_path = true\nshared_keys = true")
        proxy, asking = await self.proxy_that_drops_the_key(named), self.asking
        second, charge = ["--second", f"http://{wire.HOST}:{other}"], "POST /v1/charges"
        cases: list[tuple[str, int, str, list[str], int, str, str]] = [
            ("misspelt", named, "POST /v1/refunds", asking, 1, "policy", "lists POST /v1/refund, which no request"),
            ("hidden", catch_all, charge, asking, 1, "policy", "catch-all route"),
            ("dropped", proxy, charge, [], 1, "replay", "a proxy drops the header"),
            ("dropped and required", proxy, "POST /v1/payouts", [], 1, "replay", "a proxy drops the header"),
            ("embedded", one, charge, second, 1, "second", "embedded store"),
            ("lower stage", lax, "POST /v1/payouts", asking, 1, "no-key", "another stage"),
            ("slow and cancelled", named, charge, [], 1, "hang-up", "cancels the handler"),
            ("authenticates", shared, charge, [], 1, "no-auth", "GOT THE STORED RESPONSE"),
            ("slow and bypassed", leaking, charge, [], 1, "hang-up", "no gateway or middleware"),
            ("another store", one, charge, asking, 2, "policy", "does not have the key"),
            ("401", named, charge, [], 2, "replay", "valid credentials"),
            ("307", named, charge, [], 2, "replay", "redirects are not followed"),
            ("500", named, charge, [], 3, "replay", "does not serve"),
        ]
        drills = (self.drill(case, port, request, "--yes", *flags) for case, port, request, flags, *_ in cases)
        for (case, *_, code, step, cause), report in zip(cases, await asyncio.gather(*drills), strict=True):
            with self.subTest(case):
                steps = report.steps("failed" if code == 1 else "not-judged")
                self.assertEqual((report.exit, steps), (code, [step]), report.printed)
                self.assertIn(cause, report.printed)
        self.assertEqual([self.effects[case] for case in ("307", "500")], [1, 1])

        report = await self.drill("no consent", named, charge)
        self.assertEqual((report.exit, self.effects["no consent"]), (2, 0))
        self.assertIn("at most 18 executions", report.printed)
