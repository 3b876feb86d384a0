//! Filters and adds headers between client and upstream: removes hop-by-hop headers (RFC 9110 section 7.6.1) and
//! headers that a client could forge, and adds `Via` and `Forwarded`.

use std::net::IpAddr;

use http::header::{
    CONNECTION, CONTENT_LENGTH, COOKIE, EXPECT, FORWARDED, HOST, HeaderName, HeaderValue, TE, TRANSFER_ENCODING,
    UPGRADE, VIA,
};
use http::{HeaderMap, Method, Uri, Version};

/// How the client's address is forwarded to the upstream.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, serde::Deserialize, serde::Serialize, schemars::JsonSchema)]
#[serde(rename_all = "lowercase")]
pub enum Forwarded {
    /// Adds this hop to the client's headers: for an upstream that should see every hop.
    #[default]
    Append,
    /// Replaces the client's headers: for a gateway that clients reach directly.
    Replace,
    /// Passes the client's headers on unchanged: for a gateway behind a trusted proxy.
    Off,
}

/// Hop-by-hop headers, besides those that `Connection` names.
const HOP_BY_HOP: [HeaderName; 6] = [
    CONNECTION,
    HeaderName::from_static("keep-alive"),
    HeaderName::from_static("proxy-connection"),
    HeaderName::from_static("http2-settings"),
    TRANSFER_ENCODING,
    UPGRADE,
];
/// Name prefixes that are reserved for the gateway, in both directions.
const RESERVED_PREFIXES: [&str; 3] = ["holdfast-", "idempotent-", "idempotency-"];
/// Exceptions, which clients may send.
const CLIENT_HEADERS: [&str; 1] = ["idempotency-key"];
/// Other names that the gateway writes or reads. A client's variant with underscores is removed, because some upstreams
/// would read it instead.
const OTHER_GATEWAY_PREFIXES: [&str; 3] = ["x-forwarded-", "correlation-id", "repeatability-"];

const X_FORWARDED_FOR: HeaderName = HeaderName::from_static("x-forwarded-for");
const X_FORWARDED_PROTO: HeaderName = HeaderName::from_static("x-forwarded-proto");
const X_FORWARDED_HOST: HeaderName = HeaderName::from_static("x-forwarded-host");

/// Why the head of a request is refused.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub(super) enum InvalidHead {
    /// The request has no host, or several.
    #[error("the request must have exactly one valid Host")]
    Host,
    /// The request states its length more than once.
    #[error("the request has more than one Content-Length, or Content-Length with Transfer-Encoding")]
    Length,
    /// The target is not a path.
    #[error("the request target is not a path")]
    Target,
}

/// Returns true for a request that checks the server itself and no resource of a service: `OPTIONS *` (RFC 9110 section
/// 9.3.7), or `OPTIONS / HTTP/1.0` without a host, which is the default check of HAProxy.
pub(super) fn is_server_check(method: &Method, version: Version, uri: &Uri, headers: &HeaderMap) -> bool {
    let has_host = uri.authority().is_some() || headers.contains_key(HOST);
    method == Method::OPTIONS
        && match uri.path() {
            "*" => has_host || version == Version::HTTP_10,
            "/" => !has_host && version == Version::HTTP_10,
            _ => false,
        }
}

/// Validates what the HTTP library accepts. Returns the host as it was sent. It is empty for an HTTP/1.0 request
/// without a host, which is valid (RFC 9112 section 3.2 requires one from HTTP/1.1 on).
///
/// # Errors
/// If the head is invalid or ambiguous.
pub(super) fn validated_host(version: Version, uri: &Uri, headers: &HeaderMap) -> Result<String, InvalidHead> {
    if !uri.path().starts_with('/') {
        return Err(InvalidHead::Target);
    }
    let lengths = headers.get_all(CONTENT_LENGTH).iter().count();
    if lengths > 1 || (lengths == 1 && headers.contains_key(TRANSFER_ENCODING)) {
        return Err(InvalidHead::Length);
    }
    let mut hosts = headers.get_all(HOST).iter();
    let header = match (hosts.next(), hosts.next()) {
        (Some(_), Some(_)) => return Err(InvalidHead::Host),
        (header, _) => header,
    };
    // RFC 9112 section 3.2.2: the authority of the target takes precedence over the header.
    let host = match (uri.authority(), header) {
        (Some(authority), _) => authority.as_str(),
        (None, Some(header)) => header.to_str().map_err(|_| InvalidHead::Host)?,
        (None, None) if version == Version::HTTP_10 => return Ok(String::new()),
        (None, None) => return Err(InvalidHead::Host),
    };
    if host.is_empty() || host.parse::<http::uri::Authority>().is_err() || host.contains('@') {
        return Err(InvalidHead::Host);
    }
    Ok(host.to_owned())
}

/// Returns true for a WebSocket handshake (RFC 6455 section 4.1). `Upgrade` to any other protocol is ignored, because
/// it could hide requests from the gateway.
pub(super) fn is_websocket_handshake(method: &Method, headers: &HeaderMap) -> bool {
    let is_websocket = |value: &HeaderValue| value.as_bytes().eq_ignore_ascii_case(b"websocket");
    let mut protocols = headers.get_all(UPGRADE).iter();
    let is_only = protocols.next().is_some_and(is_websocket) && protocols.next().is_none();
    method == Method::GET && is_only && connection_names(headers).iter().any(|name| name == UPGRADE.as_str())
}

/// Removes hop-by-hop headers, and the one that upstreams address to the gateway.
pub(super) fn remove_hop_by_hop(headers: &mut HeaderMap) {
    headers.remove(super::disposition_header::NAME);
    for name in connection_names(headers) {
        headers.remove(name.as_str());
    }
    for name in &HOP_BY_HOP {
        headers.remove(name);
    }
}

/// Removes headers that are reserved for the gateway. The client's key stays.
pub(super) fn remove_reserved(headers: &mut HeaderMap) {
    remove(headers, is_removed_on_arrival);
}

/// Whether [`remove_reserved`] removes this header.
pub(super) fn is_removed_on_arrival(name: &str) -> bool {
    (is_reserved(name) && !CLIENT_HEADERS.contains(&name)) || is_underscore_variant(name)
}

/// Joins several `Cookie` fields into one. HTTP/2 may split the field, and servers without HTTP/2 read only the first
/// line (RFC 9113 section 8.2.3). A request that is split differently also stays the same request for a policy that
/// compares cookies.
pub(super) fn join_cookies(headers: &mut HeaderMap) {
    let fields: Vec<&[u8]> = headers.get_all(COOKIE).iter().map(HeaderValue::as_bytes).collect();
    if fields.len() > 1
        && let Ok(joined) = HeaderValue::from_bytes(&fields.join(&b"; "[..]))
    {
        headers.insert(COOKIE, joined);
    }
}

/// Removes from a request's trailers all names that the gateway writes or reads in the head, because some servers merge
/// the two.
pub(super) fn remove_reserved_trailers(trailers: &mut HeaderMap) {
    remove(trailers, |name| is_reserved(name) || is_other_gateway_name(name) || is_underscore_variant(name));
}

fn remove(headers: &mut HeaderMap, is: impl Fn(&str) -> bool) {
    let found: Vec<HeaderName> = headers.keys().filter(|name| is(name.as_str())).cloned().collect();
    for name in found {
        headers.remove(name);
    }
}

fn is_reserved(name: &str) -> bool {
    RESERVED_PREFIXES.iter().any(|own| name.starts_with(own))
}

fn is_other_gateway_name(name: &str) -> bool {
    OTHER_GATEWAY_PREFIXES.iter().any(|known| name.starts_with(known))
}

/// Returns true if an upstream that converts header names to variables, such as CGI (RFC 3875 section 4.1.18), WSGI or
/// PHP, would read the name as one of the gateway's: `Holdfast_Attempt` becomes `Holdfast-Attempt`.
fn is_underscore_variant(name: &str) -> bool {
    let read = name.replace('_', "-");
    read != name && (is_reserved(&read) || is_other_gateway_name(&read))
}

/// The connections that a request arrives and leaves on.
#[derive(Clone, Debug)]
pub(super) struct Hop {
    pub(super) client: IpAddr,
    /// Whether the connection of the client has TLS.
    pub(super) is_tls: bool,
    /// The host that the client sent; empty if there is none.
    pub(super) host: String,
    /// HTTP version of the client.
    pub(super) version: Version,
    /// HTTP version towards the upstream.
    pub(super) upstream_version: Version,
}

impl Hop {
    /// The scheme of the client's connection.
    fn scheme(&self) -> &'static str {
        if self.is_tls { "https" } else { "http" }
    }
}

/// Returns true if the upstream would get two schemes for this request: the one that arrived in `X-Forwarded-Proto`, and
/// that of this hop in `Forwarded`, which Rack and Spring prefer. Only the operator knows which is right: if the gateway
/// took the peer for a proxy, a caller that connects directly could choose the scheme.
pub(super) fn contradicts_arrived_scheme(headers: &HeaderMap, hop: &Hop, forwarded: Forwarded) -> bool {
    let first_hop = || headers.get(X_FORWARDED_PROTO)?.to_str().ok()?.split(',').next();
    forwarded == Forwarded::Append
        && first_hop().is_some_and(|scheme| !scheme.trim().eq_ignore_ascii_case(hop.scheme()))
}

/// Converts the headers of a client's request into those of the upstream request, except for the host.
pub(super) fn prepare_for_upstream(headers: &mut HeaderMap, hop: &Hop, forwarded: Forwarded) {
    let takes_trailers = headers.get_all(TE).iter().any(|value| has_token(value, "trailers"));
    remove_hop_by_hop(headers);
    for name in [TE, EXPECT, CONTENT_LENGTH] {
        headers.remove(name);
    }
    if takes_trailers {
        headers.insert(TE, HeaderValue::from_static("trailers"));
        if hop.upstream_version != Version::HTTP_2 {
            // `TE` is a hop-by-hop header (RFC 9110 section 10.1.4). HTTP/2 has no `Connection` header, and permits
            // this value of `TE`.
            headers.insert(CONNECTION, HeaderValue::from_static("te"));
        }
    }
    let protocol = match hop.version {
        Version::HTTP_2 => "2",
        Version::HTTP_10 => "1.0",
        _ => "1.1",
    };
    append(headers, &VIA, &format!("{protocol} holdfast"));
    match forwarded {
        Forwarded::Append => add_forwarding(headers, hop),
        Forwarded::Replace => {
            for name in [&X_FORWARDED_FOR, &X_FORWARDED_PROTO, &X_FORWARDED_HOST, &FORWARDED] {
                headers.remove(name);
            }
            add_forwarding(headers, hop);
        }
        Forwarded::Off => {}
    }
}

/// Adds this hop to the forwarding headers.
fn add_forwarding(headers: &mut HeaderMap, hop: &Hop) {
    let Hop { client, host, .. } = hop;
    let scheme = hop.scheme();
    append(headers, &X_FORWARDED_FOR, &client.to_string());
    for (name, value) in [(&X_FORWARDED_PROTO, scheme), (&X_FORWARDED_HOST, host.as_str())] {
        // The values of the first hop take precedence.
        if !headers.contains_key(name)
            && !value.is_empty()
            && let Ok(value) = HeaderValue::from_str(value)
        {
            headers.insert(name, value);
        }
    }
    let node = match client {
        IpAddr::V4(client) => client.to_string(),
        IpAddr::V6(client) => format!("\"[{client}]\""),
    };
    let host = if host.is_empty() { String::new() } else { format!("host=\"{host}\";") };
    append(headers, &FORWARDED, &format!("for={node};{host}proto={scheme}"));
}

/// Appends an element to a list header.
fn append(headers: &mut HeaderMap, name: &HeaderName, element: &str) {
    let before: Vec<&str> = headers.get_all(name).iter().filter_map(|value| value.to_str().ok()).collect();
    let list = before.into_iter().chain([element]).collect::<Vec<_>>().join(", ");
    if let Ok(value) = HeaderValue::from_str(&list) {
        headers.insert(name, value);
    }
}

/// Returns the names in `Connection`, in lower case.
fn connection_names(headers: &HeaderMap) -> Vec<String> {
    let lines = headers.get_all(CONNECTION).iter().filter_map(|value| value.to_str().ok());
    lines.flat_map(|line| line.split(',')).map(|name| name.trim().to_ascii_lowercase()).collect()
}

/// Returns true if a list header contains this element, in any case.
pub(super) fn has_token(value: &HeaderValue, token: &str) -> bool {
    let elements = value.to_str().unwrap_or_default().split(',');
    elements
        .map(|element| element.split(';').next().unwrap_or_default().trim())
        .any(|name| name.eq_ignore_ascii_case(token))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn headers(lines: &[(&'static str, &'static str)]) -> HeaderMap {
        lines.iter().map(|(name, value)| (HeaderName::from_static(name), HeaderValue::from_static(value))).fold(
            HeaderMap::new(),
            |mut headers, (name, value)| {
                headers.append(name, value);
                headers
            },
        )
    }

    fn shown(headers: &HeaderMap) -> String {
        let mut lines: Vec<String> = headers
            .iter()
            .map(|(name, value)| format!("{name}: {}", value.to_str().expect("ASCII header value")))
            .collect();
        lines.sort();
        lines.join(" | ")
    }

    fn hop(version: Version) -> Hop {
        let (client, host) = (IpAddr::from([10, 0, 0, 7]), "shop.example".to_owned());
        Hop { client, is_tls: false, host, version, upstream_version: Version::HTTP_11 }
    }

    #[test]
    fn hop_by_hop_headers_are_not_forwarded() {
        let mut request = headers(&[
            ("connection", "close, X-One"),
            ("connection", "x-two"),
            ("x-one", "1"),
            ("x-two", "2"),
            ("x-three", "3"),
            ("x-three", "3b"),
            ("keep-alive", "timeout=5"),
            ("proxy-connection", "keep-alive"),
            ("te", "gzip, Trailers;q=1"),
            ("transfer-encoding", "chunked"),
            ("expect", "100-continue"),
            ("upgrade", "h2c"),
            ("trailer", "x-sum"),
        ]);
        let mut over_http2 = request.clone();
        prepare_for_upstream(&mut request, &hop(Version::HTTP_11), Forwarded::Off);
        let rest = "te: trailers | trailer: x-sum | via: 1.1 holdfast | x-three: 3 | x-three: 3b";
        assert_eq!(shown(&request), format!("connection: te | {rest}"));
        let onward = Hop { upstream_version: Version::HTTP_2, ..hop(Version::HTTP_11) };
        prepare_for_upstream(&mut over_http2, &onward, Forwarded::Off);
        assert_eq!(shown(&over_http2), rest);
    }

    #[test]
    fn several_cookie_fields_are_one_line() {
        let mut request = headers(&[("cookie", "a=1"), ("x-a", "1"), ("cookie", "b=2; c=3"), ("cookie", "d=4")]);
        join_cookies(&mut request);
        assert_eq!(shown(&request), "cookie: a=1; b=2; c=3; d=4 | x-a: 1");
        let mut none = headers(&[("x-a", "1")]);
        join_cookies(&mut none);
        assert_eq!(shown(&none), "x-a: 1");
    }

    #[test]
    fn a_check_of_the_gateway_itself_is_distinguished_from_requests_to_a_service() {
        let is = |method: Method, version, uri: &'static str, lines: &[_]| {
            is_server_check(&method, version, &Uri::from_static(uri), &headers(lines))
        };
        let host = [("host", "a")];
        assert!(is(Method::OPTIONS, Version::HTTP_10, "/", &[]), "HAProxy's check");
        assert!(is(Method::OPTIONS, Version::HTTP_11, "*", &host) && is(Method::OPTIONS, Version::HTTP_10, "*", &[]));
        assert!(!is(Method::OPTIONS, Version::HTTP_11, "*", &[]), "HTTP/1.1 asks for a host");
        assert!(!is(Method::OPTIONS, Version::HTTP_11, "/", &host), "a preflight request is for the service");
        assert!(!is(Method::OPTIONS, Version::HTTP_10, "/a", &[]) && !is(Method::GET, Version::HTTP_10, "/", &[]));
    }

    #[test]
    fn a_hop_without_a_host_names_none() {
        let mut request = HeaderMap::new();
        prepare_for_upstream(&mut request, &Hop { host: String::new(), ..hop(Version::HTTP_10) }, Forwarded::Append);
        assert_eq!(
            shown(&request),
            "forwarded: for=10.0.0.7;proto=http | via: 1.0 holdfast | x-forwarded-for: 10.0.0.7 | x-forwarded-proto: http"
        );
    }

    #[test]
    fn forwarding_headers_are_appended_replaced_or_unchanged() {
        let before = [("x-forwarded-for", "1.2.3.4"), ("x-forwarded-proto", "https"), ("forwarded", "for=1.2.3.4")];
        let of = |forwarded, version| {
            let mut request = headers(&before);
            prepare_for_upstream(&mut request, &hop(version), forwarded);
            shown(&request)
        };
        assert_eq!(
            of(Forwarded::Append, Version::HTTP_11),
            "forwarded: for=1.2.3.4, for=10.0.0.7;host=\"shop.example\";proto=http | via: 1.1 holdfast | \
             x-forwarded-for: 1.2.3.4, 10.0.0.7 | x-forwarded-host: shop.example | x-forwarded-proto: https"
        );
        assert_eq!(
            of(Forwarded::Replace, Version::HTTP_2),
            "forwarded: for=10.0.0.7;host=\"shop.example\";proto=http | via: 2 holdfast | \
             x-forwarded-for: 10.0.0.7 | x-forwarded-host: shop.example | x-forwarded-proto: http"
        );
        assert_eq!(
            of(Forwarded::Off, Version::HTTP_10),
            "forwarded: for=1.2.3.4 | via: 1.0 holdfast | x-forwarded-for: 1.2.3.4 | x-forwarded-proto: https"
        );
    }

    #[test]
    fn no_address_lets_a_caller_choose_the_last_scheme_in_forwarded() {
        for peer in ["10.0.0.7", "::ffff:127.0.0.1", "fd00::7", "203.0.113.7"] {
            for forwarded in [Forwarded::Append, Forwarded::Replace] {
                let mut request = headers(&[("x-forwarded-proto", "https")]);
                let hop = Hop { client: peer.parse().unwrap(), ..hop(Version::HTTP_11) };
                prepare_for_upstream(&mut request, &hop, forwarded);
                assert!(request[FORWARDED].as_bytes().ends_with(b"proto=http"), "{peer}, {forwarded:?}");
            }
        }
    }

    #[test]
    fn only_append_contradicts_the_scheme_that_arrived() {
        for (arrived, is_tls, forwarded, contradicts) in [
            ("https", false, Forwarded::Append, true),
            ("https, http", false, Forwarded::Append, true),
            ("http", true, Forwarded::Append, true),
            ("HTTPS", true, Forwarded::Append, false),
            ("https", false, Forwarded::Replace, false),
            ("https", false, Forwarded::Off, false),
        ] {
            let (request, hop) = (headers(&[("x-forwarded-proto", arrived)]), Hop { is_tls, ..hop(Version::HTTP_11) });
            assert_eq!(contradicts_arrived_scheme(&request, &hop, forwarded), contradicts, "{arrived}, {forwarded:?}");
        }
        assert!(!contradicts_arrived_scheme(&HeaderMap::new(), &hop(Version::HTTP_11), Forwarded::Append));
    }

    #[test]
    fn clients_cannot_send_reserved_headers() {
        let mut request = headers(&[
            ("idempotency-key", "k"),
            ("idempotency-status", "executed"),
            ("idempotent-replayed", "true"),
            ("idempotency-expires", "x"),
            ("holdfast-fencing-token", "9"),
            ("x-holdfast", "1"),
        ]);
        remove_reserved(&mut request);
        assert_eq!(shown(&request), "idempotency-key: k | x-holdfast: 1");
    }

    /// Some upstreams treat an underscore as a hyphen, and some treat trailers as headers.
    #[test]
    fn underscore_variants_and_trailers_are_removed_too() {
        let mut request = headers(&[
            ("idempotency-key", "k"),
            ("idempotency_key", "other"),
            ("holdfast_fencing-token", "9.9"),
            ("x_forwarded_for", "10.9.9.9"),
            ("correlation_id", "x"),
            ("api_key", "1"),
        ]);
        remove_reserved(&mut request);
        assert_eq!(shown(&request), "api_key: 1 | idempotency-key: k");
        let mut trailers = headers(&[
            ("x-sum", "1"),
            ("idempotency-key", "other"),
            ("holdfast-fencing-token", "9.9"),
            ("holdfast_attempt", "9"),
            ("x-forwarded-for", "10.9.9.9"),
        ]);
        remove_reserved_trailers(&mut trailers);
        assert_eq!(shown(&trailers), "x-sum: 1");
    }

    #[test]
    fn a_request_has_one_host_and_one_length() {
        let of = |uri: &str, lines: &[(&'static str, &'static str)]| {
            validated_host(Version::HTTP_11, &uri.parse().expect("valid target"), &headers(lines))
        };
        assert_eq!(validated_host(Version::HTTP_10, &Uri::from_static("/"), &HeaderMap::new()), Ok(String::new()));
        assert_eq!(of("/", &[("host", "a.example:80")]), Ok("a.example:80".to_owned()));
        assert_eq!(of("http://b.example/", &[("host", "a")]), Ok("b.example".to_owned()));
        for lines in [&[][..], &[("host", "")], &[("host", "a"), ("host", "a")], &[("host", "a b")], &[("host", "u@a")]]
        {
            assert_eq!(of("/", lines), Err(InvalidHead::Host), "{lines:?}");
        }
        let both = [("host", "a"), ("content-length", "1"), ("transfer-encoding", "chunked")];
        let twice = [("host", "a"), ("content-length", "1"), ("content-length", "1")];
        assert_eq!([of("/", &both), of("/", &twice)], [Err(InvalidHead::Length), Err(InvalidHead::Length)]);
        assert_eq!(of("*", &[("host", "a")]), Err(InvalidHead::Target));
    }

    #[test]
    fn only_a_websocket_handshake_is_an_upgrade() {
        let asks = |method: Method, lines: &[_]| is_websocket_handshake(&method, &headers(lines));
        assert!(asks(Method::GET, &[("connection", "keep-alive, Upgrade"), ("upgrade", "WebSocket")]));
        assert!(!asks(Method::POST, &[("connection", "upgrade"), ("upgrade", "websocket")]));
        assert!(!asks(Method::GET, &[("upgrade", "websocket")]));
        assert!(!asks(Method::GET, &[("connection", "upgrade")]));
        assert!(!asks(Method::GET, &[("connection", "upgrade, http2-settings"), ("upgrade", "h2c")]));
        assert!(!asks(Method::GET, &[("connection", "upgrade"), ("upgrade", "websocket"), ("upgrade", "h2c")]));
    }
}
