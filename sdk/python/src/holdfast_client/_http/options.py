"""The options that all middleware takes."""

import inspect
from collections.abc import Callable, Collection
from dataclasses import dataclass
from typing import Any, TypedDict

from .._core.named_errors import ErrorClasses, NamedErrors
from ..errors import StoreError
from .key_sources import BodyKey, FormKey, HeaderKey
from .rules import Rules, Stage
from .webhooks import UnverifiedWebhook, Webhook

_LIMITS = (
    "request_limit",
    "buffer_idle_timeout",
    "record_limit",
    "max_buffered_bytes",
    "max_protected",
    "max_observed",
)


@dataclass(frozen=True, slots=True)
class RequestEvent:
    """The result of a request; at the stage `observe`, the result that protection would have had.

    `verdict` is an `Idempotency-Status`, the code of a problem, `no-key`, `died`, `caller-gone` or `unseen`.
    A second event, `failed-late`, follows if the application raises after its response was stored.
    """

    endpoint: str
    stage: Stage
    verdict: str
    error: StoreError | None


class Options(TypedDict, total=False):
    """Keyword arguments of the middleware. Durations are seconds."""

    rules: Rules | Callable[[str | None, str], Rules]
    """Overrides of the store's policies, or a function of tenant and endpoint that returns them."""
    scope: Callable[[Any], str | None] | None
    """A function of the request that names the authenticated caller, who then has keys of its own."""
    caller: Callable[[Any], str | None] | None
    """Like `scope`, but it changes no key: others are refused. Default: the user of the framework."""
    key: HeaderKey | FormKey | BodyKey | Callable[[Any], HeaderKey | FormKey | BodyKey | None] | None
    """Where the key is, or a function of the request that returns that. Default: the header of the profile."""
    webhook: Webhook | UnverifiedWebhook | Callable[[Any], Webhook | UnverifiedWebhook | None] | None
    """Who sends all requests, or a function of the request that returns that. `key` applies to other requests."""
    release_for: ErrorClasses
    """Exceptions which prove that a handler has executed nothing. They release the key, so the retry has no flag."""
    methods: Collection[str]
    """The methods that may require a key. Default: POST and PATCH. Other writes are protected if they have a key."""
    pages: str
    """The URL prefix of the error pages. Default: `/errors/`."""
    challenge: str
    """`WWW-Authenticate` for a request without a tenant. Default: `Bearer realm="api"`."""
    on_verdict: Callable[[RequestEvent], object]
    """Receives the result of each request, for metrics. It must not block."""
    request_limit: float
    """The time for receiving a request body. Default: 30."""
    buffer_idle_timeout: float
    """A response of unknown length that is silent for this time is a stream. Default: 1."""
    record_limit: float
    """How long a caller waits until its response is stored. Default: 5."""
    max_buffered_bytes: int
    """Memory for all request bodies, and again for all response bodies. Default: 256 MiB."""
    max_protected: int
    """Protected requests at a time. Default: 16,384."""
    max_observed: int
    """Observed requests at a time. Default: 1,024."""
    report_traffic: bool
    """Whether the counts of requests are reported to the store, for `holdfast governance`. Default: true."""
    report_period: float
    """How often they are reported: 0.1 to 60. Default: 60."""


def check_options(tenant: object, endpoint: object, options: Options) -> None:
    """Raises at the start for what would otherwise fail every request."""
    if unknown := options.keys() - Options.__optional_keys__:
        raise TypeError(f"unknown options {sorted(unknown)}: known are {sorted(Options.__optional_keys__)}")
    NamedErrors(options.get("release_for", ()), ())
    for name, value in {"tenant": tenant, "endpoint": endpoint, **options}.items():
        if inspect.iscoroutinefunction(value):
            raise TypeError(f"{name} is an async function, which the middleware does not await: pass a def")
        if expected := _expected(name, value):
            raise TypeError(f"{name} is not valid: pass {expected}")


def _expected(name: str, value: object) -> str | None:
    """Returns what an option has to be, if it is not that."""
    if name in ("tenant", "endpoint"):
        is_name = isinstance(value, str) and value != ""
        return None if is_name or callable(value) or (name, value) == ("endpoint", None) else "a name or a function"
    if name == "rules":
        return None if isinstance(value, Rules) or callable(value) else "Rules(...), or a function that returns them"
    if name in ("on_verdict", "caller"):
        return None if value is None or callable(value) else "a function"
    if name in ("pages", "challenge"):
        return None if isinstance(value, str) and value.isascii() and value.isprintable() else "printable ASCII"
    if name in _LIMITS:
        return None if isinstance(value, int | float) and value >= 0 else "a number that is not negative"
    return None
