"""One middleware: it classifies requests, and has the state and the limits that they share."""

import math
import threading
import time
from collections.abc import Callable
from dataclasses import dataclass
from weakref import WeakKeyDictionary

from .._core.ending import WorkKind
from .._core.grant import KeepAlive
from .._core.named_errors import NamedErrors
from .._core.runtime import PerProcess, log
from .._core.store import Reservation, Store
from ..errors import StoreError
from ..execution import Execution, current_execution
from ..keys import scoped_key
from ..model import Digest, Envelope, Replay, Request
from . import callers, identities, problems
from .admission import (
    SAFE_METHODS,
    FoundKey,
    Head,
    KeyHeader,
    admit,
    correlation_id,
    described_headers,
    endpoint_name,
    is_keyed_write,
    product,
    read_key,
)
from .contracts import Contracts
from .envelopes import with_length
from .key_advice import CHANGES_KEYS
from .key_sources import READ_FROM, BodyKey, FormKey, HeaderKey
from .memory import Budget
from .options import Options, RequestEvent, check_options
from .problems import Refusal
from .request_body import RequestBody
from .request_count import RequestCount
from .rules import EffectiveRules, Rules, WebhookKind, key_header
from .webhooks import UnverifiedWebhook, Webhook

KeySource = HeaderKey | FormKey | BodyKey | Webhook | UnverifiedWebhook

_LAST_EXTENSION_LIMIT = 2.0
_LOG_PERIOD = 60.0
# Paths may contain ids, so the endpoints whose advice was logged need a limit.
_MAX_ADVISED_ENDPOINTS = 1024
# The periods of traffic reports that the store accepts.
_MIN_REPORT_PERIOD, _MAX_REPORT_PERIOD = 0.1, 60.0
# They are counted even if they are not protected.
_CHANGING_METHODS = ("POST", "PUT", "PATCH", "DELETE")
# Deliveries of one event may differ, so only their ids are compared.
_ANY_DELIVERY = Digest(bytes(32))
_KINDS: dict[str | None, WorkKind] = {"signed": "signed_webhook", "unverified": "unverified_webhook"}
_HIDDEN_PATH = (
    "the policy of a request's path is not in force for a webhook: add the endpoint's name to that policy: "
    "endpoint=%s policy=%s"
)
_UNREADABLE = (
    "a body is too long, compressed or malformed, so its key cannot be read, and a protected "
    "endpoint answers key-invalid: put a form's key field first, raise max_request_bytes, or "
    "exclude the paths of uploads from this key source. On an excluded path a key in the "
    "body is ignored, so a retry runs again, without a flag: see docs/guides/keys.md#uploads: endpoint=%r"
)
_UNNAMED = (
    "a signed webhook has no endpoint name, so another receiver of its events could make it skip them: "
    "pass endpoint=, with a name that no other receiver of the tenant has. "
    'One that is in use keeps its present name, such as "POST /hooks/stripe", so that earlier events stay known'
)

# The middlewares that the request of an execution has passed.
PASSED: WeakKeyDictionary[Execution, list[Shared]] = WeakKeyDictionary()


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
        self.named_errors = NamedErrors.of_middleware(options.get("release_for", ()))
        self.request_limit = options.get("request_limit", 30.0)
        self.buffer_idle_timeout = options.get("buffer_idle_timeout", 1.0)
        self.record_limit = options.get("record_limit", 5.0)
        self.requests = Budget(options.get("max_buffered_bytes", 256 * 1024 * 1024))
        self.responses = Budget(options.get("max_buffered_bytes", 256 * 1024 * 1024))
        self.protected = Slots(options.get("max_protected", 16_384))
        self.observed = Slots(options.get("max_observed", 1024))
        self.contracts = Contracts(store)
        # Paths may contain ids, and must not evict the contracts of names.
        self.path_contracts = Contracts(store)
        self.running: set[KeepAlive] = set()
        period = options.get("report_period", _MAX_REPORT_PERIOD)
        self.reporter = store.reporters.get(period) if options.get("report_traffic", True) else None
        self._warnings: set[str] = set()
        self._silent_until: dict[str, float] = {}
        self._advised_at: dict[str, float] = {}

    def log_failure(self, endpoint: str, verdict: str, error: StoreError) -> None:
        """Logs each verdict once in a while: in an outage every request fails."""
        now = self.runtime.now()
        if now >= self._silent_until.get(verdict, now):
            self._silent_until[verdict] = now + _LOG_PERIOD
            log.warning("a call to the store failed: endpoint=%r verdict=%s error=%s", endpoint, verdict, error)

    def log_advice(self, endpoint: str, advice: str) -> None:
        """Logs why a request was refused as another caller's, once in a while for each endpoint."""
        now = self.runtime.now()
        if not advice or now < self._advised_at.get(endpoint, -math.inf) + _LOG_PERIOD:
            return
        recent = {name: at for name, at in self._advised_at.items() if now < at + _LOG_PERIOD}
        if len(recent) < _MAX_ADVISED_ENDPOINTS:
            self._advised_at = recent | {endpoint: now}
            log.warning("a request was refused as another caller's: endpoint=%r advice=%s", endpoint, advice)

    def warn_once(self, message: str, *fields: object) -> None:
        if message not in self._warnings:
            self._warnings.add(message)
            log.warning(message, *fields)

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

    def __init__(self, shared: Shared, name: str, rules: EffectiveRules) -> None:
        self.shared = shared
        self.name = name
        self.rules = rules
        self.count: RequestCount | None = None

    def report(self, verdict: str, error: StoreError | None = None, replay: Replay | None = None) -> None:
        if self.count:
            self.count.add_verdict(verdict, replay)
        if error:
            self.shared.log_failure(self.name, verdict, error)
        if self.shared.on_verdict:
            try:
                self.shared.on_verdict(RequestEvent(self.name, self.rules.stage, verdict, error))
            except Exception:
                log.exception("on_verdict failed")

    def refuse(self, refusal: Refusal, epoch: str | None = None, error: StoreError | None = None) -> Envelope:
        if refusal is problems.BODY_CONSUMED:
            log.error(
                "the request body was read before the idempotency middleware: mount that middleware first, "
                "then everything that reads the body, then the routes"
            )
        self.report(refusal.code, error)
        return with_length(refusal.response(self.rules, epoch, self.shared.pages, self.shared.challenge))


@dataclass(slots=True)
class Arrival:
    """A request whose rules are known. If it `needs_body`, the adapter buffers that for `Engine.classify`."""

    endpoint: Endpoint
    tenant: str | None
    head: Head
    source: KeySource | None
    uses_key: bool

    @property
    def needs_body(self) -> bool:
        if isinstance(self.source, UnverifiedWebhook):
            return self.uses_key and self.source.body_key is not None
        # The application relies on a signature, so no policy may switch its check off.
        return isinstance(self.source, Webhook) or (self.uses_key and isinstance(self.source, BodyKey | FormKey))

    def verify(self, body: RequestBody | None) -> Refusal | None:
        """Returns why a delivery is not known to be the sender's."""
        if not isinstance(self.source, Webhook):
            return None
        assert body is not None
        most = self.endpoint.rules.given.max_request_bytes
        return body.refusal or self.source.verify(self.head.headers, body.body, most, time.time())

    def read_key(self, body: RequestBody | None) -> FoundKey:
        match self.source:
            case None:
                return read_key(self.head.headers, self.endpoint.rules.key_header)
            case HeaderKey():
                return self.source.read(self.head)
            case FormKey():
                most = self.endpoint.rules.given.max_request_bytes
                return body and (body.refusal or self.source.read(self.head.headers, body.body, most))
            case (BodyKey() as source) | UnverifiedWebhook(body_key=BodyKey() as source):
                most = self.endpoint.rules.given.max_request_bytes
                return body and (body.refusal or source.read(body.body, most))
            case UnverifiedWebhook():
                return self.source.read_header(self.head.headers)
            case Webhook():
                return body and self.source.read(self.head.headers, body.body)


class Admitted:
    """A request with a valid key and a tenant, to be protected or observed."""

    def __init__(self, arrival: Arrival, tenant: str, key: KeyHeader, caller: str | None, *, has_scope: bool) -> None:
        endpoint, head, source = arrival.endpoint, arrival.head, arrival.source
        rules = endpoint.rules
        self.id_header = source.id_header(head.headers) if isinstance(source, UnverifiedWebhook) else None
        """The header that the application has named for the id of a delivery."""
        self.endpoint = endpoint
        self.tenant = tenant
        self.key = key
        self.head = head
        self.caller = caller
        """The id of the authenticated caller."""
        self._is_shared = rules.given.shared_keys or (has_scope and not rules.webhook)

    def reservation(self, key: str, body: bytes | bytearray, wait: float) -> Reservation | Refusal:
        """`body` has more than `max_request_bytes` if the request is longer than what is compared."""
        head, rules = self.head, self.endpoint.rules
        headers, most = described_headers(head.headers, rules.fingerprint_headers), rules.given.max_request_bytes
        # The signature of a webhook differs between the deliveries of one event.
        fields = {} if rules.webhook else callers.fields_of(head.headers)
        if rules.webhook:
            request = _ANY_DELIVERY
        elif headers is None or len(fields) > callers.MAX_FIELDS:
            return problems.NOT_COMPARABLE
        else:
            request = Request(head.method, head.target, headers, bytes(body[:most]), len(body) > most)
        sender = callers.Sender(key, callers.host_of(head.headers), fields, self.caller)
        return Reservation(
            self.tenant,
            key,
            request,
            self.endpoint.name,
            rules.given.lease,
            wait,
            product(head.headers, rules.client_header),
            fails_closed=not rules.fails_open,
            repeatable=rules.given.repeatable,
            # The name of an unverified webhook is in its keys, and a forgery must not take an id for its own host name.
            sender=None if rules.webhook == "unverified" else sender,
            shared=self._is_shared and rules.webhook != "unverified",
            correlation_id=correlation_id(head.headers),
            kind=_KINDS.get(rules.webhook),
        )


class Engine[R]:
    """`R` is the request of a framework, which only the functions of the application and the adapter look at.

    `identify` returns the id of the user whom the framework has authenticated. The option `caller` replaces it.
    """

    def __init__(
        self,
        store: Store,
        tenant: str | Callable[[R], str | None],
        endpoint: str | Callable[[R], str | None] | None,
        options: Options,
        identify: Callable[[R], str | None] | None = None,
    ) -> None:
        check_options(tenant, endpoint, options)
        period = options.get("report_period", _MAX_REPORT_PERIOD)
        if not _MIN_REPORT_PERIOD <= period <= _MAX_REPORT_PERIOD:
            raise ValueError(f"report_period is {period}: write {_MIN_REPORT_PERIOD} to {_MAX_REPORT_PERIOD:g}")
        self._scope, self._key, self._webhook = options.get("scope"), options.get("key"), options.get("webhook")
        _check_key_options(self._scope, self._key, self._webhook)
        # A function may return a signed webhook, and a failure at its first delivery could lose that event.
        if endpoint is None and callable(self._webhook):
            raise ValueError(f"webhook is a function, so it counts as signed, and {_UNNAMED}")
        if endpoint is None and isinstance(self._webhook, Webhook):
            raise ValueError(_UNNAMED)
        methods = options.get("methods", ("POST", "PATCH"))
        self._methods = frozenset(method.upper() for method in ([methods] if isinstance(methods, str) else methods))
        self._caller = options.get("caller") or identify
        self._tenant = tenant
        self._endpoint = endpoint
        self._rules = options.get("rules", Rules())
        self._shared = PerProcess(lambda: Shared(store, options))

    @property
    def shared(self) -> Shared:
        return self._shared.get()

    def ignores(self, method: str) -> bool:
        return method in SAFE_METHODS and method not in self._methods

    async def arrive(self, request: R, head: Head) -> Arrival:
        shared = self.shared
        tenant = self._tenant if isinstance(self._tenant, str) else self._tenant(request)
        path_name = endpoint_name(head.method, head.target.partition("?")[0])
        chosen = self._endpoint(request) if callable(self._endpoint) else self._endpoint
        name = path_name if chosen is None else chosen
        given = self._rules if isinstance(self._rules, Rules) else self._rules(tenant, name)
        webhook = self._webhook(request) if callable(self._webhook) else self._webhook
        source = _checked_source(webhook or (self._key(request) if callable(self._key) else self._key))
        if chosen is None and isinstance(source, Webhook):
            raise ValueError(_UNNAMED)
        is_protected = head.method in self._methods or is_keyed_write(head, _header_of(source, head, given))
        needs_contract = given.stage != "off" and is_protected
        contract = (
            await shared.contracts.get(tenant, name, given.stage) if needs_contract and tenant is not None else None
        )
        kind = _webhook_kind(source)
        if kind and tenant is not None and path_name != name:
            policy = await shared.path_contracts.holding_policy(tenant, path_name, contract, given.stage)
            if policy:
                shared.warn_once(_HIDDEN_PATH, name, policy)
        rules = EffectiveRules(given, contract, kind)
        endpoint = Endpoint(shared, name, rules)
        return Arrival(endpoint, tenant, head, source, is_protected and rules.stage != "off")

    def classify(
        self, request: R, arrival: Arrival, body: RequestBody | None
    ) -> Admitted | Envelope | RequestCount | None:
        """Returns what is protected or observed, or the response to a refused request. Any other request passes.

        If its body is to be compared with those of earlier requests, its count is returned, otherwise `None`.
        """
        endpoint, tenant, head = arrival.endpoint, arrival.tenant, arrival.head
        unverified = arrival.verify(body)
        found, count = unverified or arrival.read_key(body), None
        if (reporter := endpoint.shared.reporter) and (
            arrival.uses_key or head.method in self._methods or head.method in _CHANGING_METHODS
        ):
            count = endpoint.count = RequestCount(reporter, head, tenant or "", endpoint.name, endpoint.rules, found)
            count.is_observed &= unverified is None
        if unverified:
            return endpoint.refuse(unverified)
        key, passing = self._admit(arrival, found, body), count if count and count.is_comparing else None
        if key is None:
            if arrival.uses_key:
                endpoint.report("no-key")
            elif count:
                count.add_verdict("passed")
            return passing
        if (
            isinstance(key, KeyHeader)
            and tenant is not None
            and (admitted := self._scoped(request, arrival, tenant, key))
        ):
            return None if self._join_outer(admitted) else admitted
        response = endpoint.refuse(key if isinstance(key, Refusal) else problems.TENANT_MISSING)
        return passing if endpoint.rules.stage == "observe" else response

    def _join_outer(self, admitted: Admitted) -> bool:
        """Returns whether outer middleware holds this key for the request, which must not wait for itself."""
        outer = current_execution()
        if outer is None or outer.is_finished or (outer.tenant, outer.key) != (admitted.tenant, admitted.key.key):
            return False
        passed = PASSED.get(outer)
        # What reaches a middleware for the second time is another request.
        if passed is None or self.shared in passed:
            return False
        passed.append(self.shared)
        return True

    def _admit(self, arrival: Arrival, found: FoundKey, body: RequestBody | None) -> FoundKey:
        rules, source = arrival.endpoint.rules, arrival.source
        if not arrival.uses_key:
            return None
        if source is None:
            return admit(arrival.head, rules, self._methods, time.time())
        if isinstance(found, Refusal) and found.detail.startswith(READ_FROM):
            # Otherwise only the client would learn that a key source covers an upload.
            arrival.endpoint.shared.warn_once(_UNREADABLE, arrival.endpoint.name)
        may_pass = (found is None and _has_no_event(source, body)) if rules.webhook else rules.stage == "optional"
        return found or (None if may_pass else problems.key_missing(source.place))

    def _scoped(self, request: R, arrival: Arrival, tenant: str, sent: KeyHeader) -> Admitted | None:
        """Returns `None` if the request lacks its scope."""
        scope = self._scope(request) if self._scope else None
        if self._scope and not scope:
            return None
        caller = None
        if arrival.endpoint.rules.webhook:
            # A sender delivers one event to several endpoints, and each has to run.
            scope = " ".join(filter(None, (arrival.endpoint.name, scope)))
        elif self._caller:
            caller = identities.of_option(self._caller(request))
        key = sent if scope is None else KeyHeader(scoped_key(scope, sent.key), sent.line)
        return Admitted(arrival, tenant, key, caller, has_scope=scope is not None)


def _header_of(source: KeySource | None, head: Head, rules: Rules) -> str | None:
    """Returns the header from which a key is read, if there is one."""
    match source:
        case None:
            return key_header(rules.profile)
        case HeaderKey():
            return source.name
        case FormKey():
            return "idempotency-key"
        case BodyKey():
            return None
        case Webhook() | UnverifiedWebhook():
            return source.id_header(head.headers)


def _has_no_event(source: KeySource, body: RequestBody | None) -> bool:
    """Senders test an address with an empty list of events."""
    members = source.body_key if isinstance(source, UnverifiedWebhook) else None
    return bool(members and body and members.points_into_empty_array(body.body))


def _webhook_kind(source: object) -> WebhookKind | None:
    if isinstance(source, Webhook):
        return "signed"
    return "unverified" if isinstance(source, UnverifiedWebhook) else None


def _check_key_options(scope: object, key: object, webhook: object) -> None:
    if not (scope is None or callable(scope)):
        raise TypeError("scope is no function: pass one that gets the request, and returns the id of its caller")
    for source in (key, webhook):
        if not callable(source):
            _checked_source(source)
    if key is not None and _webhook_kind(webhook):
        raise ValueError(
            f"both key and webhook are set: omit key, the id of a delivery is its key. That {CHANGES_KEYS}"
        )


def _checked_source(source: object) -> KeySource | None:
    if source is None or isinstance(source, KeySource):
        return source
    raise TypeError(f"key or webhook is a {type(source).__name__}: pass HeaderKey(...), BodyKey(...) or Webhook(...)")
