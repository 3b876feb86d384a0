"""One middleware: it classifies requests, and has the state and the limits that they share."""

from __future__ import annotations

import threading
import time
from collections.abc import Callable
from typing import Generic, TypeVar

from .._core.grant import KeepAlive
from .._core.runtime import PerProcess, log
from .._core.store import Reservation, Store
from ..errors import StoreError
from ..model import Envelope, Replay, Request
from . import problems
from .admission import SAFE_METHODS, Head, KeyHeader, admit, described_headers, endpoint_name, product
from .contracts import Contracts
from .envelopes import with_length
from .memory import Budget
from .options import Options, RequestEvent
from .problems import Refusal
from .request_count import RequestCount
from .rules import EffectiveRules, Rules

R = TypeVar("R")

_LAST_EXTENSION_LIMIT = 2.0
# The periods of traffic reports that the store accepts.
_MIN_REPORT_PERIOD, _MAX_REPORT_PERIOD = 0.1, 60.0
# They are counted even if they are not protected.
_CHANGING_METHODS = ("POST", "PUT", "PATCH", "DELETE")


class Slots:
    """Counts concurrent requests against a limit."""

    def __init__(self, limit: int) -> None:
        self._semaphore = threading.Semaphore(limit)

    def take(self) -> bool:
        return self._semaphore.acquire(blocking=False)

    def give_back(self) -> None:
        self._semaphore.release()


class Shared:
    """What the requests of one middleware share within a process."""

    def __init__(self, store: Store, options: Options) -> None:
        self.store = store
        self.runtime = store.runtime
        self.pages = options.get("pages", problems.PAGES)
        self.challenge = options.get("challenge", problems.CHALLENGE)
        self.on_verdict = options.get("on_verdict")
        self.request_limit = options.get("request_limit", 30.0)
        self.buffer_idle_timeout = options.get("buffer_idle_timeout", 1.0)
        self.record_limit = options.get("record_limit", 5.0)
        self.requests = Budget(options.get("max_buffered_bytes", 256 * 1024 * 1024))
        self.responses = Budget(options.get("max_buffered_bytes", 256 * 1024 * 1024))
        self.protected = Slots(options.get("max_protected", 16_384))
        self.observed = Slots(options.get("max_observed", 1024))
        self.contracts = Contracts(store)
        self.running: set[KeepAlive] = set()
        period = options.get("report_period", _MAX_REPORT_PERIOD)
        self.reporter = store.reporters.get(period) if options.get("report_traffic", True) else None

    async def settle(self, timeout: float) -> bool:
        """Waits for executions and their reports. Those that are left keep their keys for their work limit."""
        runtime = self.runtime
        deadline = runtime.now() + timeout
        while self.running and runtime.now() < deadline:
            await runtime.sleep(0.02)
        is_settled = await runtime.settle(max(deadline - runtime.now(), 0.0))
        left, deadline = list(self.running), runtime.now() + _LAST_EXTENSION_LIMIT
        if left:
            log.warning("the process stops with %d executions in flight", len(left))
        for keep_alive in left:
            # Their work may continue for a while, and a retry must not run at the same time.
            if (now := runtime.now()) < deadline:
                await keep_alive.stop_after(keep_alive.until - now, deadline - now)
        if self.reporter:
            await self.reporter.stop()
        return is_settled and not left


class Endpoint:
    """The endpoint of one request, with its rules."""

    def __init__(self, shared: Shared, name: str, rules: EffectiveRules, count: RequestCount | None) -> None:
        self.shared = shared
        self.name = name
        self.rules = rules
        self._count = count

    def report(self, verdict: str, error: StoreError | None = None, replay: Replay | None = None) -> None:
        if self._count:
            self._count.add_verdict(verdict, replay)
        if error:
            log.warning("a call to the store failed: endpoint=%r verdict=%s error=%s", self.name, verdict, error)
        if self.shared.on_verdict:
            try:
                self.shared.on_verdict(RequestEvent(self.name, self.rules.stage, verdict, error))
            except Exception:
                log.exception("on_verdict failed")

    def refuse(self, refusal: Refusal, epoch: str | None = None, error: StoreError | None = None) -> Envelope:
        self.report(refusal.code, error)
        return with_length(refusal.response(self.rules, epoch, self.shared.pages, self.shared.challenge))


class Admitted:
    """A request with a valid key and a tenant, to be protected or observed."""

    def __init__(self, endpoint: Endpoint, tenant: str, key: KeyHeader, head: Head) -> None:
        self.endpoint = endpoint
        self.tenant = tenant
        self.key = key
        self.head = head

    def reservation(self, key: str, body: bytes | bytearray, wait: float) -> Reservation | Refusal:
        """`body` has more than `max_request_bytes` if the request is longer than what is compared."""
        head, rules = self.head, self.endpoint.rules
        headers, most = described_headers(head.headers, rules.fingerprint_headers), rules.given.max_request_bytes
        if headers is None:
            return problems.NOT_COMPARABLE
        request = Request(head.method, head.target, headers, bytes(body[:most]), len(body) > most)
        return Reservation(
            self.tenant, key, request, self.endpoint.name, rules.given.lease, wait, product(head.headers)
        )


class Engine(Generic[R]):
    """`R` is the request of a framework, which only the functions for tenant and endpoint look at."""

    def __init__(
        self,
        store: Store,
        tenant: str | Callable[[R], str | None],
        endpoint: str | Callable[[R], str] | None,
        options: Options,
    ) -> None:
        if unknown := options.keys() - Options.__optional_keys__:
            raise TypeError(f"unknown options {sorted(unknown)}: known are {sorted(Options.__optional_keys__)}")
        period = options.get("report_period", _MAX_REPORT_PERIOD)
        if not _MIN_REPORT_PERIOD <= period <= _MAX_REPORT_PERIOD:
            raise ValueError(f"report_period is {period}: write {_MIN_REPORT_PERIOD} to {_MAX_REPORT_PERIOD:g}")
        methods = options.get("methods", ("POST", "PATCH"))
        self._methods = frozenset(method.upper() for method in ([methods] if isinstance(methods, str) else methods))
        self._tenant = tenant
        self._endpoint = endpoint
        self._rules = options.get("rules", Rules())
        self._shared = PerProcess(lambda: Shared(store, options))

    @property
    def shared(self) -> Shared:
        return self._shared.get()

    def ignores(self, method: str) -> bool:
        return method in SAFE_METHODS and method not in self._methods

    async def classify(self, request: R, head: Head) -> Admitted | Envelope | RequestCount | None:
        """Returns what is protected or observed, or the response to a refused request. Any other request passes.

        If its body is to be compared with those of earlier requests, its count is returned, otherwise `None`.
        """
        shared = self.shared
        tenant = self._tenant if isinstance(self._tenant, str) else self._tenant(request)
        if self._endpoint is None:
            name = endpoint_name(head.method, head.target.partition("?")[0])
        else:
            name = self._endpoint if isinstance(self._endpoint, str) else self._endpoint(request)
        given = self._rules if isinstance(self._rules, Rules) else self._rules(tenant, name)
        is_protected = head.method in self._methods
        needs_contract = given.stage != "off" and (is_protected or given.profile == "oasis")
        contract = await shared.contracts.get(tenant, name) if needs_contract and tenant is not None else None
        rules, count = EffectiveRules(given, contract), None
        if shared.reporter and (is_protected or head.method in _CHANGING_METHODS):
            count = RequestCount(shared.reporter, head, tenant or "", name, rules)
        endpoint, passing = Endpoint(shared, name, rules, count), count if count and count.is_comparing else None
        key = admit(head, rules, self._methods, time.time())
        if key is None:
            if is_protected and rules.stage != "off":
                endpoint.report("no-key")
            elif count:
                count.add_verdict("passed")
            return passing
        if isinstance(key, KeyHeader) and tenant is not None:
            return Admitted(endpoint, tenant, key, head)
        response = endpoint.refuse(key if isinstance(key, Refusal) else problems.TENANT_MISSING)
        return passing if rules.stage == "observe" else response
