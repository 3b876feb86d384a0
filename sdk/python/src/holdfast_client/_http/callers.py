"""Who has sent a request: its credentials and its host name. Only their digest leaves the service."""

import functools
import hashlib
import re
from typing import Literal

from ..model import Headers

type Kind = Literal["secret", "identity", "neutral"]

_NEVER = tuple("holdfast- idempotency- postman- repeatability- sec-ch- sec-fetch- sec-gpc vercel-".split())
_SECRET = frozenset(
    """assertion cookie credential credentials hmac jwt login oidc pass passcode password payment pin secret session
    sessionid sig signature""".split()
)
_IDENTITY = frozenset(
    """account cert clientcert consumer customer email groups identity mtls org organization principal subject
    tenant uid user userid username""".split()
)
_NEUTRAL = frozenset(
    """accept akamai amz amzn appengine arr attempt attempts azure b3 baggage cache cdn cf cloudfront connection content
    correlation correlationid country datadog date deadline digest dnt dpop dynatrace early edge encoding envoy expect
    fastly fly forwarded geo grpc heroku host http2 if instana invocation ip keep kong language locale max newrelic
    nonce origin original path port pragma prefer priority proto protocol proxy purpose queue range referer region
    request requested requestid retries retry rndr save scheme sentry span stainless sw8 te telemetry time timeout
    timestamp trace traceid traceparent tracestate trailer transfer upgrade uri url varnish version via""".split()
)
# Scripts and load balancers change the cookies that begin so between a request and its retry.
_ANALYTICS = tuple(
    """AWSALB OptanonConsent= __cf_bm= __hssc= __hssrc= __hstc= __stripe_ __utm _cfuvid= _clck= _clsk= _dd_s= _fbc=
    _fbp= _ga= _ga_ _gac_ _gat= _gat_ _gcl_ _gid= _hjSession _pk_id. _pk_ref. _pk_ses. _ttp= _uetsid= _uetvid=
    ajs_ hubspotutk= ph_phc_""".split()
)
_IP_ADDRESS = re.compile(r"[0-9.]*")
# Callers choose the names of headers, so the number and the length of those that are remembered need a limit.
_MAX_REMEMBERED_NAMES, _MAX_REMEMBERED_LENGTH = 512, 64
_CREDENTIALS_BYTES, _HOST_BYTES = 12, 4


def kind(name: str) -> Kind:
    """Classifies a header by its name in lower case. An unknown one is an identity: services invent their own."""
    return _remembered_kind(name) if len(name) <= _MAX_REMEMBERED_LENGTH else _classify(name)


def credentials(headers: Headers) -> Headers:
    """Returns the headers that may identify a caller, sorted, with one line for each name."""
    found: dict[str, list[str]] = {}
    for name, value in headers:
        if name == "cookie":
            cookies = (cookie.strip(" \t") for cookie in value.split(";"))
            found.setdefault(name, []).extend(each for each in cookies if each and not each.startswith(_ANALYTICS))
        elif value and kind(name) != "neutral":
            found.setdefault(name.replace("_", "-"), []).append(value)
    return [
        (name, "; ".join(sorted(values)) if name == "cookie" else ", ".join(values))
        for name, values in sorted(found.items())
        if values
    ]


def host_name(headers: Headers) -> str:
    """Returns the name that the caller has used. It is empty for an IP address or `localhost`, and has no port."""
    first = dict(reversed(headers))
    host = (first.get("x-forwarded-host", "").partition(",")[0].strip() or first.get("host", "")).lower()
    name = "" if host.startswith("[") else host.partition(":")[0].removesuffix(".")
    return "" if name == "localhost" or _IP_ADDRESS.fullmatch(name) else name


def digest(key: str, host: str, lines: Headers) -> bytes:
    """`lines` are the `credentials`. With the key in it, the store cannot link the requests of one caller."""
    text = "\0".join(["holdfast caller v1", key, *(f"{name}:{value}" for name, value in lines)])
    return _sha256(text)[:_CREDENTIALS_BYTES] + _host_digest(host)


def _classify(name: str) -> Kind:
    name = name.replace("_", "-")
    if name.endswith("user-agent") or name.removeprefix("x-").startswith(_NEVER):
        return "neutral"
    words = name.split("-")
    if any(word.startswith("auth") or word.endswith(("token", "key")) or word in _SECRET for word in words):
        return "secret"
    return "neutral" if _IDENTITY.isdisjoint(words) and not _NEUTRAL.isdisjoint(words) else "identity"


_remembered_kind = functools.lru_cache(_MAX_REMEMBERED_NAMES)(_classify)


# Most services have one host name.
@functools.lru_cache(1)
def _host_digest(host: str) -> bytes:
    return _sha256(host)[:_HOST_BYTES]


def _sha256(text: str) -> bytes:
    return hashlib.sha256(text.encode("latin-1", "backslashreplace")).digest()
