//! A route with its upstream and its state. The state (requests in flight, retry budget, address health) is kept when
//! the settings change and the route stays the same.

mod header_spelling;

use std::borrow::Cow;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use holdfast_client::http::{Grace, endpoint_name};
use http::{Extensions, Method};

use self::header_spelling::HeaderSpelling;
pub(super) use self::header_spelling::MAX_NAMES;
use super::caller::CallerSource;
use super::credentials;
use super::default_endpoint;
use super::load_balancer::LoadBalancer;
use super::retry_budget::{self, FailedTry, RetryBudget, RetryDecision};
use super::route_keys::RouteKeys;
use super::settings::{InvalidSettings, RouteSettings, Settings};
use super::upstream_client::UpstreamClient;
use crate::base::clock::Monotonic;

/// A route with its state.
#[derive(Debug)]
pub(super) struct Route {
    /// Index in the settings file, from 0.
    pub(super) index: usize,
    /// The settings of the route.
    pub(super) settings: RouteSettings,
    /// The name in metrics and logs.
    pub(super) name: String,
    pub(super) keys: RouteKeys,
    pub(super) caller: Option<Arc<CallerSource>>,
    /// The addresses of its upstream.
    pub(super) load_balancer: LoadBalancer,
    /// For `https://` upstreams. Routes do not share such connections, because their certificates may differ.
    tls_client: Option<UpstreamClient>,
    state: Arc<RouteState>,
    spelling: HeaderSpelling,
}

/// What outlasts a change of the settings.
#[derive(Debug)]
struct RouteState {
    retry_budget: Mutex<RetryBudget>,
    in_flight: AtomicUsize,
    /// Whether a response has violated the rules of HTTP.
    has_defects: AtomicBool,
    /// Whether a granted call was passed on with a deadline below `upstream_timeout`.
    has_short_deadlines: AtomicBool,
}

/// The place of a request in flight, released when dropped.
#[derive(Debug)]
pub(super) struct InFlightSlot(Arc<RouteState>);

impl Drop for InFlightSlot {
    fn drop(&mut self) {
        self.0.in_flight.fetch_sub(1, Ordering::AcqRel);
    }
}

impl Route {
    /// Creates a route from validated settings. `before` is the same route under the previous settings, if there is one.
    ///
    /// # Errors
    /// If an address of the upstream, or a setting on keys, is invalid.
    pub(super) fn new(
        number: usize,
        settings: &RouteSettings,
        before: Option<&Self>,
        now: Monotonic,
    ) -> Result<Self, InvalidSettings> {
        let mut load_balancer = LoadBalancer::parse(&settings.upstream)?;
        let state = match before {
            Some(before) => {
                // A failed health check is forgotten if another path is checked now, or none.
                let is_same_check = settings.health_path == before.settings.health_path;
                load_balancer.inherit_health(&before.load_balancer, is_same_check);
                Arc::clone(&before.state)
            }
            None => Arc::new(RouteState {
                retry_budget: Mutex::new(RetryBudget::new(&settings.retry, now)),
                in_flight: AtomicUsize::new(0),
                has_defects: AtomicBool::new(false),
                has_short_deadlines: AtomicBool::new(false),
            }),
        };
        let invalid = |why| InvalidSettings(format!("route {} ({}) {why}", number + 1, settings.path));
        let caller = match (&settings.caller, before) {
            // The keys of an issuer stay known, also if it does not answer now.
            (_, Some(before)) if before.settings.caller == settings.caller => before.caller.clone(),
            (Some(caller), _) => {
                Some(Arc::new(CallerSource::load(caller).map_err(|why| invalid(format!("caller: {why}")))?))
            }
            (None, _) => None,
        };
        let methods = settings.methods.as_deref().unwrap_or_default().join(",");
        let host = settings.host.as_deref().unwrap_or_default();
        let name = format!("{methods} {host}{}", settings.path).trim().to_owned();
        Ok(Self {
            index: number,
            settings: settings.clone(),
            name: settings.endpoint.clone().unwrap_or(name),
            keys: RouteKeys::load(settings).map_err(invalid)?,
            caller,
            load_balancer,
            tls_client: None,
            state,
            spelling: HeaderSpelling::new(&settings.header_spelling),
        })
    }

    /// Reads the TLS files, if the upstream is `https://`.
    ///
    /// # Errors
    /// If a file is invalid.
    pub(super) fn load_tls(self, gateway: &Settings) -> Result<Self, InvalidSettings> {
        let tls = credentials::upstream_tls(&self.settings).map_err(InvalidSettings)?;
        Ok(Self { tls_client: tls.map(|tls| UpstreamClient::new(gateway, Some(tls))), ..self })
    }

    /// Returns the client for the upstream: the route's own with TLS, else the one that all routes share.
    pub(super) fn client<'a>(&'a self, plaintext: &'a UpstreamClient) -> &'a UpstreamClient {
        self.tls_client.as_ref().unwrap_or(plaintext)
    }

    /// Returns true if other settings describe the same route: the same host, methods and path.
    pub(super) fn is_same_route(&self, settings: &RouteSettings) -> bool {
        let of = |settings: &RouteSettings| {
            let mut methods = settings.methods.clone().unwrap_or_default();
            methods.sort();
            (settings.host.as_deref().map(str::to_ascii_lowercase), methods, settings.path.clone())
        };
        of(&self.settings) == of(settings)
    }

    /// Returns how long the upstream may continue to work on a request that timed out or broke off.
    pub(super) fn grace(&self) -> Grace {
        Grace(self.settings.grace.unwrap_or(self.settings.upstream_timeout).duration())
    }

    /// Returns the endpoint name of a request on this route.
    pub(super) fn endpoint(&self, method: &Method, path: &str) -> String {
        match &self.settings.endpoint {
            Some(endpoint) => endpoint.clone(),
            // An event runs once at each endpoint, so `/hooks/1` and `/hooks/2` must not share a name.
            None if self.settings.webhook.is_some() => endpoint_name(method.as_str(), &self.with_host(path)),
            None if self.settings.endpoint_by_path => {
                default_endpoint::endpoint_for(method.as_str(), &self.with_host(path))
            }
            None => endpoint_name(method.as_str(), &self.with_host(&self.settings.path)),
        }
    }

    /// Prefixes a path with the route's host, if it has one, because routes of different hosts are different endpoints.
    fn with_host<'a>(&self, path: &'a str) -> Cow<'a, str> {
        match &self.settings.host {
            Some(host) => Cow::Owned(format!("{host}{path}")),
            None => Cow::Borrowed(path),
        }
    }

    /// Reserves a place for a request, unless the limit is reached.
    pub(super) fn try_enter(&self) -> Option<InFlightSlot> {
        let before = self.state.in_flight.fetch_add(1, Ordering::AcqRel);
        let place = InFlightSlot(Arc::clone(&self.state));
        (before < self.settings.max_in_flight).then_some(place)
    }

    /// Returns the number of requests in flight.
    pub(super) fn in_flight(&self) -> usize {
        self.state.in_flight.load(Ordering::Acquire)
    }

    /// Sets the spelling of header names in an HTTP/1.1 message.
    pub(super) async fn apply_spelling(&self, message: &mut Extensions) {
        self.spelling.apply(message).await;
    }

    /// Records that a response violates the rules of HTTP. Returns whether it is the first one.
    pub(super) fn record_defect(&self) -> bool {
        !self.state.has_defects.swap(true, Ordering::Relaxed)
    }

    /// Notes a granted call that keeps a short deadline. Returns true for the first one.
    pub(super) fn record_short_deadline(&self) -> bool {
        !self.state.has_short_deadlines.swap(true, Ordering::Relaxed)
    }

    /// Adds the retry tokens of a first try.
    pub(super) fn record_first_try(&self) {
        self.retry_budget().add_first_try(&self.settings.retry);
    }

    /// Decides what to do after a failed try.
    pub(super) fn decide_retry(&self, tried: &FailedTry, now: Monotonic) -> RetryDecision {
        retry_budget::decide_retry(&self.settings.retry, &mut self.retry_budget(), tried, now)
    }

    fn retry_budget(&self) -> MutexGuard<'_, RetryBudget> {
        self.state.retry_budget.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Returns true if the path is valid for a route.
pub(super) fn is_path(path: &str) -> bool {
    path.starts_with('/') && path.bytes().all(|byte| byte.is_ascii_graphic())
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;
    use crate::serving::gateway::retry_budget::TryFailure;

    const NOW: Monotonic = Monotonic::at(Duration::ZERO);

    fn said(change: impl FnOnce(&mut RouteSettings)) -> RouteSettings {
        let upstream = ["http://127.0.0.1:1", "http://127.0.0.1:2"].map(str::to_owned).to_vec();
        let mut settings = RouteSettings { max_in_flight: 1, ..RouteSettings::new("/a", upstream) };
        change(&mut settings);
        settings
    }

    fn after(before: &Route, change: impl FnOnce(&mut RouteSettings)) -> Route {
        Route::new(7, &said(change), Some(before), NOW).expect("valid route")
    }

    #[test]
    fn what_is_in_flight_counts_in_the_route_that_comes_after() {
        let before = Route::new(0, &said(|_| {}), None, NOW).expect("valid route");
        let place = before.try_enter().expect("free place");
        let now = after(&before, |settings| settings.wait = Some(crate::base::time::Span::from_ms(1)));
        assert_eq!(now.in_flight(), 1);
        assert!(now.try_enter().is_none());
        drop(place);
        assert_eq!((now.in_flight(), before.in_flight()), (0, 0));
        assert!(now.try_enter().is_some());
    }

    #[test]
    fn a_budget_is_not_filled_by_a_change() {
        let only = |settings: &mut RouteSettings| {
            settings.retry.budget_ratio = 0.0;
            settings.retry.budget_per_second = 0.1;
        };
        let before = Route::new(0, &said(only), None, NOW).expect("valid route");
        let tried = || FailedTry {
            failure: TryFailure::Unsent,
            tries: 1,
            is_idempotent: false,
            is_resendable: true,
            random: 0.0,
        };
        assert!(matches!(before.decide_retry(&tried(), NOW), RetryDecision::Retry(_)));
        assert_eq!(after(&before, only).decide_retry(&tried(), NOW), RetryDecision::Exhausted);
    }

    #[test]
    fn the_health_of_an_address_is_kept() {
        let health = |path: &str| {
            let path = path.to_owned();
            move |settings: &mut RouteSettings| settings.health_path = Some(path)
        };
        let before = Route::new(0, &said(health("/h")), None, NOW).expect("valid route");
        before.load_balancer.record_check(0, false);
        before.load_balancer.record_connect_failure(1, NOW);
        let serve = |route: &Route| {
            route.load_balancer.availability(NOW).into_iter().map(|(_, serves)| serves).collect::<Vec<_>>()
        };
        assert_eq!(serve(&before), [false, false]);
        assert_eq!(serve(&after(&before, health("/h"))), [false, false]);
        let turned = after(&before, |settings| {
            settings.health_path = Some("/h".to_owned());
            settings.upstream = vec!["http://127.0.0.1:3".to_owned(), "http://127.0.0.1:1".to_owned()];
        });
        assert_eq!(serve(&turned), [true, false], "a new address counts as healthy");
        assert_eq!(serve(&after(&before, health("/other"))), [true, false], "the result of the old check is dropped");
        // Both routes share the state, because a running request keeps the settings that it began with.
        let now = after(&before, health("/h"));
        now.load_balancer.record_connect(1);
        assert_eq!(serve(&before), [false, true]);
    }

    #[test]
    fn a_route_is_the_same_by_what_it_takes() {
        let two_methods = |settings: &mut RouteSettings| {
            settings.methods = Some(vec!["PUT".to_owned(), "GET".to_owned()]);
        };
        let route = Route::new(0, &said(two_methods), None, NOW).expect("valid route");
        let of = |host: Option<&str>, methods: &[&str], path: &str| RouteSettings {
            host: host.map(str::to_owned),
            methods: Some(methods.iter().map(|method| (*method).to_owned()).collect()),
            ..RouteSettings::new(path, Vec::new())
        };
        assert!(route.is_same_route(&of(None, &["GET", "PUT"], "/a")));
        assert!(
            !route.is_same_route(&of(None, &["GET"], "/a")) && !route.is_same_route(&of(None, &["GET", "PUT"], "/b"))
        );
        assert!(!route.is_same_route(&of(Some("h"), &["GET", "PUT"], "/a")));
    }
}
