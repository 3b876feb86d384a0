//! CORS headers (section 3.2 of the Fetch standard) for the responses that the gateway creates itself: refusals and
//! replays.
//!
//! The permission always comes from the service. A replay has the headers of the first response. For any other response
//! the gateway sends the service a preflight request, as a browser would. This needs no settings, and all gateways give
//! the same permissions, even after a restart. Permissions are cached, also those from forwarded preflight requests,
//! and are used longer while the service does not respond.
//!
//! Preflight requests of browsers are not answered here; they are forwarded to the service.

use std::collections::HashMap;
use std::sync::{Mutex, PoisonError};
use std::time::Duration;

use holdfast_client::http::Status;
use holdfast_client::layer::Verdict;
use http::header::{
    ACCESS_CONTROL_ALLOW_CREDENTIALS, ACCESS_CONTROL_ALLOW_ORIGIN, ACCESS_CONTROL_EXPOSE_HEADERS,
    ACCESS_CONTROL_REQUEST_METHOD, CONTENT_TYPE, HeaderName, ORIGIN, VARY,
};
use http::uri::PathAndQuery;
use http::{HeaderMap, HeaderValue, Method, Request, Response};
use sha2::{Digest as _, Sha256};

use super::body::AnyBody;
use super::header_filter;
use super::proxy::{GatewayErrorCode, RequestContext};
use super::upstream_client::UpstreamClient;
use crate::base::clock::{Monotonic, monotonic};

/// How long a cached permission is used before the service is asked again. Browsers keep one for up to two hours
/// (Chromium), if the service allows it.
const CACHE_PERIOD: Duration = Duration::from_secs(300);
/// Time limit of a preflight request. The client waits for its refusal meanwhile.
const PREFLIGHT_TIMEOUT: Duration = Duration::from_secs(1);
/// Maximum number of cached permissions, about 64 bytes each. When it is exceeded, the cache is cleared.
const MAX_CACHED: usize = 16_384;
/// Set by current browsers; `same-origin` for a request to the page's own origin.
const SEC_FETCH_SITE: HeaderName = HeaderName::from_static("sec-fetch-site");

/// A request that a script of another origin may have sent.
pub(super) struct CrossOriginRequest {
    origin: HeaderValue,
    /// The method of the request; for a preflight request, the method that it asks about.
    method: Method,
    target: PathAndQuery,
    is_preflight: bool,
}

/// What a service permits scripts of an origin to read.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct CorsPermission {
    /// Whether the permission applies to every origin.
    any_origin: bool,
    with_credentials: bool,
}

/// A cached answer of a service, with its time. `None` means that it gives no permission.
#[derive(Clone, Copy, Debug)]
struct CachedPermission {
    permission: Option<CorsPermission>,
    cached_at: Monotonic,
}

/// Cached answers, by the digest of the preflight request.
#[derive(Debug, Default)]
pub(super) struct PermissionCache(Mutex<HashMap<[u8; 32], CachedPermission>>);

impl CrossOriginRequest {
    /// Returns `None` for a request that browsers do not apply CORS to.
    pub(super) fn from_request<B>(request: &Request<B>) -> Option<Self> {
        let headers = request.headers();
        let origin = headers.get(ORIGIN)?.clone();
        if headers.get(SEC_FETCH_SITE).is_some_and(|site| site == "same-origin") {
            return None;
        }
        let requested = headers.get(ACCESS_CONTROL_REQUEST_METHOD).filter(|_| request.method() == Method::OPTIONS);
        let method = match requested {
            Some(requested) => Method::from_bytes(requested.as_bytes()).ok()?,
            None => request.method().clone(),
        };
        let target = request.uri().path_and_query().cloned()?;
        Some(Self { origin, method, target, is_preflight: requested.is_some() })
    }

    /// Returns the digest of everything that the service's answer depends on.
    fn digest(&self, context: &RequestContext) -> [u8; 32] {
        let parts = [
            context.route.name.as_bytes(),
            context.hop.host.as_bytes(),
            self.method.as_str().as_bytes(),
            self.target.as_str().as_bytes(),
            self.origin.as_bytes(),
        ];
        let mut hash = Sha256::new();
        for part in parts {
            hash.update(part.len().to_be_bytes());
            hash.update(part);
        }
        hash.finalize().into()
    }
}

impl CorsPermission {
    /// Reads the permission for this origin from the headers of a response.
    fn from_headers(headers: &HeaderMap, origin: &HeaderValue) -> Option<Self> {
        let mut allowed = headers.get_all(ACCESS_CONTROL_ALLOW_ORIGIN).iter();
        let any_origin = match (allowed.next()?, allowed.next()) {
            (one, None) if one == "*" => true,
            (one, None) if one == origin => false,
            // Browsers treat several values as none.
            (_, None | Some(_)) => return None,
        };
        let with_credentials = headers.get(ACCESS_CONTROL_ALLOW_CREDENTIALS).is_some_and(|value| value == "true");
        Some(Self { any_origin, with_credentials })
    }

    fn write(self, origin: &HeaderValue, headers: &mut HeaderMap) {
        let allowed = if self.any_origin { HeaderValue::from_static("*") } else { origin.clone() };
        headers.insert(ACCESS_CONTROL_ALLOW_ORIGIN, allowed);
        if self.with_credentials {
            headers.insert(ACCESS_CONTROL_ALLOW_CREDENTIALS, HeaderValue::from_static("true"));
        }
    }
}

impl PermissionCache {
    /// Adds the service's permission to a response of the gateway. Responses of the service are unchanged.
    pub(super) async fn add_to_response(
        &self,
        upstreams: &UpstreamClient,
        context: &RequestContext,
        script: &CrossOriginRequest,
        response: &mut Response<AnyBody>,
    ) {
        let verdict = response.extensions().get::<Verdict>();
        let is_replay = verdict.is_some_and(|verdict| *verdict == Verdict::Answered(Status::Replayed));
        let is_refusal = response.extensions().get::<GatewayErrorCode>().is_some()
            || verdict.is_some_and(|verdict| matches!(verdict, Verdict::Refused(_)));
        if script.is_preflight {
            // A refusal is not cached, because browsers never treat it as a permission.
            if !is_refusal {
                self.store(script.digest(context), read_preflight(response, script));
            }
            return;
        }
        let is_allowed = is_replay && CorsPermission::from_headers(response.headers(), &script.origin).is_some();
        if is_allowed || (!is_replay && !is_refusal) {
            return;
        }
        let permission = self.permission(upstreams, context, script).await;
        let headers = response.headers_mut();
        // These headers are those of the first response, for another origin.
        headers.remove(ACCESS_CONTROL_ALLOW_ORIGIN);
        headers.remove(ACCESS_CONTROL_ALLOW_CREDENTIALS);
        // Prevents shared caches from returning this response to a page of another origin.
        if !headers.get_all(VARY).iter().any(|value| header_filter::has_token(value, "origin")) {
            headers.append(VARY, HeaderValue::from_static("origin"));
        }
        let Some(permission) = permission else { return };
        permission.write(&script.origin, headers);
        if is_refusal {
            expose_headers(headers);
        }
    }

    /// Returns the permission from the cache if it is fresh, else from the service, else the expired one.
    async fn permission(
        &self,
        upstreams: &UpstreamClient,
        context: &RequestContext,
        script: &CrossOriginRequest,
    ) -> Option<CorsPermission> {
        let digest = script.digest(context);
        let known = self.0.lock().unwrap_or_else(PoisonError::into_inner).get(&digest).copied();
        if let Some(known) = known.filter(|known| monotonic().since(known.cached_at) < CACHE_PERIOD) {
            return known.permission;
        }
        let sending = tokio::time::timeout(PREFLIGHT_TIMEOUT, send_preflight(upstreams, context, script));
        let result = sending.await.unwrap_or(PreflightResult::Failed);
        self.store(digest, result);
        match result {
            PreflightResult::Answered(permission) => permission,
            PreflightResult::Failed => known?.permission,
        }
    }

    fn store(&self, digest: [u8; 32], result: PreflightResult) {
        let PreflightResult::Answered(permission) = result else { return };
        let mut known = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        if known.len() >= MAX_CACHED && !known.contains_key(&digest) {
            known.clear();
        }
        known.insert(digest, CachedPermission { permission, cached_at: monotonic() });
    }
}

/// The result of a preflight request.
#[derive(Clone, Copy)]
enum PreflightResult {
    /// The service answered, with a permission or without.
    Answered(Option<CorsPermission>),
    /// The service did not answer, or failed.
    Failed,
}

/// Reads the result from the response to a preflight request.
fn read_preflight<B>(response: &Response<B>, script: &CrossOriginRequest) -> PreflightResult {
    let status = response.status();
    if status.is_server_error() {
        return PreflightResult::Failed;
    }
    // Browsers accept a permission only with a successful status.
    PreflightResult::Answered(
        CorsPermission::from_headers(response.headers(), &script.origin).filter(|_| status.is_success()),
    )
}

/// Sends a preflight request to the service. It names no headers, because the browser has already asked for those of
/// its request.
async fn send_preflight(
    upstreams: &UpstreamClient,
    context: &RequestContext,
    script: &CrossOriginRequest,
) -> PreflightResult {
    let Ok(method) = HeaderValue::from_str(script.method.as_str()) else { return PreflightResult::Failed };
    let headers = HeaderMap::from_iter([(ORIGIN, script.origin.clone()), (ACCESS_CONTROL_REQUEST_METHOD, method)]);
    let response = context.ask_upstream(upstreams, Method::OPTIONS, &script.target, headers, PREFLIGHT_TIMEOUT).await;
    response.map_or(PreflightResult::Failed, |response| read_preflight(&response, script))
}

/// Permits scripts to read the headers of a refusal, such as `Retry-After`. All of them come from the gateway.
fn expose_headers(headers: &mut HeaderMap) {
    let own =
        |name: &&HeaderName| ![CONTENT_TYPE, VARY].contains(name) && !name.as_str().starts_with("access-control-");
    let names: Vec<&str> = headers.keys().filter(own).map(HeaderName::as_str).collect();
    if let Ok(names) = HeaderValue::try_from(names.join(", "))
        && !names.is_empty()
    {
        headers.insert(ACCESS_CONTROL_EXPOSE_HEADERS, names);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const ORIGIN_OF_SHOP: HeaderValue = HeaderValue::from_static("https://shop.example");

    fn allowed(lines: &[(HeaderName, &'static str)]) -> Option<CorsPermission> {
        let mut headers = HeaderMap::new();
        for (name, value) in lines {
            headers.append(name, HeaderValue::from_static(value));
        }
        CorsPermission::from_headers(&headers, &ORIGIN_OF_SHOP)
    }

    #[test]
    fn a_permission_is_read_as_browsers_read_it() {
        let origin = |value| (ACCESS_CONTROL_ALLOW_ORIGIN, value);
        let credentials = |value| (ACCESS_CONTROL_ALLOW_CREDENTIALS, value);
        let permission = |any_origin, with_credentials| Some(CorsPermission { any_origin, with_credentials });
        assert_eq!(allowed(&[origin("https://shop.example")]), permission(false, false));
        assert_eq!(allowed(&[origin("https://shop.example"), credentials("true")]), permission(false, true));
        assert_eq!(allowed(&[origin("*"), credentials("TRUE")]), permission(true, false));
        for lines in [&[][..], &[origin("https://other.example")], &[origin("*"), origin("*")], &[credentials("true")]]
        {
            assert_eq!(allowed(lines), None, "{lines:?}");
        }
    }

    #[test]
    fn a_cross_origin_request_is_recognised_by_its_headers() {
        let of = |method: &str, lines: &[(&str, &str)]| {
            let mut request = Request::builder().method(method).uri("/v1/charges?a=1");
            for (name, value) in lines {
                request = request.header(*name, *value);
            }
            let script = CrossOriginRequest::from_request(&request.body(()).expect("valid request"))?;
            Some((script.method.to_string(), script.is_preflight))
        };
        let (origin, asks) = (("origin", "https://shop.example"), ("access-control-request-method", "PATCH"));
        assert_eq!(of("POST", &[origin]), Some(("POST".to_owned(), false)));
        assert_eq!(of("OPTIONS", &[origin, asks]), Some(("PATCH".to_owned(), true)));
        assert_eq!(of("OPTIONS", &[origin]), Some(("OPTIONS".to_owned(), false)));
        assert_eq!(of("POST", &[]), None);
        assert_eq!(of("POST", &[origin, ("sec-fetch-site", "same-origin")]), None);
        assert!(of("POST", &[origin, ("sec-fetch-site", "same-site")]).is_some());
    }

    #[test]
    fn only_so_many_answers_are_kept_and_a_failure_is_none() {
        let permissions = PermissionCache::default();
        let digest = |number: usize| Sha256::digest(number.to_be_bytes()).into();
        permissions.store(digest(0), PreflightResult::Failed);
        assert_eq!(permissions.0.lock().map(|known| known.len()).ok(), Some(0));
        for number in 0..=MAX_CACHED {
            permissions.store(digest(number), PreflightResult::Answered(None));
        }
        assert_eq!(permissions.0.lock().map(|known| known.len()).ok(), Some(1));
    }

    #[test]
    fn the_headers_of_a_refusal_can_be_read() {
        let mut headers = HeaderMap::new();
        for name in ["content-type", "vary", "access-control-allow-origin", "retry-after", "stripe-should-retry"] {
            headers.insert(HeaderName::from_static(name), HeaderValue::from_static("x"));
        }
        expose_headers(&mut headers);
        let exposed = headers.get(ACCESS_CONTROL_EXPOSE_HEADERS).and_then(|names| names.to_str().ok());
        assert_eq!(exposed, Some("retry-after, stripe-should-retry"));
    }
}
