"""What `Client` and `AsyncClient` share: their settings, and what needs no call."""

from collections.abc import Callable, Iterable

from ._core.caller import Caller, Settings
from ._core.grant import GrantState
from ._core.retry import RetryPolicy
from ._core.runtime import Runtime
from ._core.store import Store
from ._core.view import node_url
from ._io.connections import Network
from ._redaction import without_locals
from .credentials import AccessToken, FilePath, Tls
from .execution import GrantFacts

WORK_LIMIT = 300.0
STOP_TIMEOUT = 10.0
_MAX_CONNECTIONS = 512


class BaseClient[R: Runtime]:
    _make_runtime: Callable[[Network], R]

    @without_locals
    def __init__(
        self,
        nodes: str | Iterable[str],
        *,
        tenant: str = "default",
        elsewhere: str | Iterable[str] = (),
        tls: Tls | None = None,
        token: str | AccessToken | None = None,
        token_file: FilePath | None = None,
        deadline: float = 15.0,
        attempt_timeout: float = 3.0,
        connect_timeout: float = 2.0,
        retry: RetryPolicy | None = None,
        max_connections: int | None = None,
        client_version: str = "",
    ) -> None:
        """Creates a client without contacting a node. Raises `ValueError` for invalid settings.

        Args:
            nodes: Nodes of the region, as `HOST:PORT` or a URL. A text may have several, separated by commas.
            tenant: The tenant of calls that name none.
            elsewhere: Nodes of other regions, called when those of this region have failed.
            tls: CAs, client certificate and server name. With it or one `https://` address, all connections use TLS.
            token: The access token.
            token_file: A file with the access token, which may change at any time.
            deadline: Seconds for a call with all its resends, plus the wait that it requests.
            attempt_timeout: Seconds for one send, before the next node is tried.
            connect_timeout: Seconds for opening a connection.
            retry: Attempts, backoff and retry budget.
            max_connections: Calls in flight at all nodes together. Further ones fail as `client-overloaded`, except
                calls of a grant. Without it, calls on keys wait while a node has 512.
            client_version: The client's name in the store's metrics, such as `acme-pay/2.3.1`.
        """
        near, far = _addresses(nodes), _addresses(elsewhere)
        if not near:
            raise ValueError("no node address is configured: pass at least one, such as 127.0.0.1:7400")
        most = _MAX_CONNECTIONS if max_connections is None else max_connections
        if not all(limit > 0 for limit in (deadline, attempt_timeout, connect_timeout, most)):
            raise ValueError("deadline, attempt_timeout, connect_timeout and max_connections must be above 0")
        if token is not None and token_file is not None:
            raise ValueError("both token and token_file are set: pass one of them")
        if token_file is not None:
            token = AccessToken.from_file(token_file)
        if tls is None and any(address.startswith("https://") for address in near + far):
            tls = Tls()
        scheme = "https" if tls else "http"
        settings = Settings(
            scheme=scheme,
            nodes=[node_url(address, scheme) for address in near],
            elsewhere=[node_url(address, scheme) for address in far],
            token=AccessToken(token) if isinstance(token, str) else token,
            deadline=deadline,
            attempt_timeout=attempt_timeout,
            retry=retry or RetryPolicy(),
            client_version=client_version,
        )
        self.tenant = tenant
        network = Network(tls, connect_timeout, most, attempt_timeout, is_bulkhead=max_connections is not None)
        self._runtime = self._make_runtime(network)
        self._store = Store(Caller(self._runtime, settings))

    def mint_key(self, home: str, *, tenant: str | None = None) -> str:
        """Returns a new tagged key with the newest known epoch of its home. Keep it for all retries."""
        return self._store.mint_key(self._tenant(tenant), home)

    def _key_space(self, tenant: str | None) -> object:
        """Is equal for two clients that share their keys."""
        return frozenset(self._store.caller.settings.nodes), self._tenant(tenant)

    def _tenant(self, tenant: str | None) -> str:
        # An empty name is an error of the caller, which the store reports. It must not select the default tenant.
        return self.tenant if tenant is None else tenant


class BaseGrant(GrantFacts):
    """The permission to execute one request once.

    Attributes:
        repeated: The store returned this grant before, and that response was lost.
        endpoint: Of a claimed key: the endpoint of its last grant.
        fingerprint: Of a claimed key: the fingerprint of its request.
    """

    def __init__(self, state: GrantState) -> None:
        super().__init__(state)
        self.repeated = state.granted.repeated
        self.endpoint = state.granted.endpoint
        self.fingerprint = state.granted.fingerprint

    def start(self) -> None:
        """Call it directly before the effect. Raises `GrantExpiredError`, and nothing may be executed then."""
        self._state.start()

    @property
    def _is_unused(self) -> bool:
        return not (self._state.is_started or self._state.is_finished)


def store_of[R: Runtime](client: BaseClient[R]) -> Store:
    return client._store  # pyright: ignore[reportPrivateUsage]


def _addresses(addresses: str | Iterable[str]) -> list[str]:
    parts = addresses.split(",") if isinstance(addresses, str) else addresses
    return [part.strip() for part in parts if part.strip()]
