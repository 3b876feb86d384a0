//! Load balancer over the addresses of an upstream: round robin, without those that refused a connection or failed a
//! health check. Time is an argument.

use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use http::uri::{Authority, Scheme};
use http::{Uri, uri};

use super::settings::InvalidSettings;
use crate::base::clock::Monotonic;

/// How long an address is skipped after it refused a connection. Doubled for each further failure, up to the maximum.
const FIRST_EXCLUSION: Duration = Duration::from_secs(1);
const MAX_EXCLUSION: Duration = Duration::from_secs(30);

/// The addresses of one route.
#[derive(Debug)]
pub(super) struct LoadBalancer {
    addresses: Vec<UpstreamAddress>,
    next: AtomicUsize,
}

/// One address.
#[derive(Debug)]
struct UpstreamAddress {
    scheme: Scheme,
    authority: Authority,
    health: Arc<Mutex<AddressHealth>>,
}

/// The state of an address.
#[derive(Clone, Copy, Debug, Default)]
struct AddressHealth {
    /// Number of consecutive connections that failed.
    failures: u32,
    /// When the address is used again after them.
    excluded_until: Option<Monotonic>,
    /// Whether its last health check failed.
    check_failed: bool,
}

impl AddressHealth {
    fn is_available(self, now: Monotonic) -> bool {
        !self.check_failed && self.excluded_until.is_none_or(|until| now >= until)
    }
}

impl LoadBalancer {
    /// Parses addresses such as `http://127.0.0.1:9000` or `https://pay.internal`.
    ///
    /// # Errors
    /// If an address is invalid, or there is none.
    pub(super) fn parse(texts: &[String]) -> Result<Self, InvalidSettings> {
        if texts.is_empty() {
            return Err(InvalidSettings(
                "has no upstream: write at least one address, such as http://127.0.0.1:9000".to_owned(),
            ));
        }
        let all = texts.iter().map(|text| parse_address(text));
        Ok(Self { addresses: all.collect::<Result<_, InvalidSettings>>()?, next: AtomicUsize::new(0) })
    }

    /// Takes over the state of addresses that existed before a change of the settings. The results of health checks are
    /// kept only if the path of the check is unchanged (`same_check`).
    pub(super) fn inherit_health(&mut self, before: &Self, same_check: bool) {
        for address in &mut self.addresses {
            let Some(known) = before.addresses.iter().find(|known| known.authority == address.authority) else {
                continue;
            };
            if same_check {
                address.health = Arc::clone(&known.health);
                continue;
            }
            let known = *known.health.lock().unwrap_or_else(PoisonError::into_inner);
            address.health = Arc::new(Mutex::new(AddressHealth { check_failed: false, ..known }));
        }
    }

    /// Picks the next address: preferably one that is available and untried, else an untried one, else any.
    pub(super) fn pick(&self, tried: &[usize], now: Monotonic) -> usize {
        self.pick_among(tried, now, |_| true).unwrap_or_default()
    }

    /// The same without the addresses that fail their health check. `None` if all do.
    pub(super) fn pick_healthy(&self, tried: &[usize], now: Monotonic) -> Option<usize> {
        self.pick_among(tried, now, |at| !self.health_of(*at).check_failed)
    }

    /// Whether every address has failed its last health check.
    pub(super) fn is_unhealthy(&self) -> bool {
        (0..self.addresses.len()).all(|at| self.health_of(at).check_failed)
    }

    fn pick_among(&self, tried: &[usize], now: Monotonic, is_allowed: impl Fn(&usize) -> bool) -> Option<usize> {
        let first = self.next.fetch_add(1, Ordering::Relaxed);
        let count = self.addresses.len().max(1);
        let order: Vec<usize> = (0..count).map(|step| first.wrapping_add(step) % count).filter(is_allowed).collect();
        let untried = |at: &usize| !tried.contains(at);
        let serves = |at: &usize| self.health_of(*at).is_available(now);
        let best = order.iter().copied().find(|at| untried(at) && serves(at));
        best.or_else(|| order.iter().copied().find(untried)).or_else(|| order.first().copied())
    }

    /// Returns the URI of a path at an address.
    pub(super) fn target(&self, at: usize, path: uri::PathAndQuery) -> Option<Uri> {
        let address = self.addresses.get(at)?;
        let mut parts = uri::Parts::default();
        (parts.scheme, parts.path_and_query) = (Some(address.scheme.clone()), Some(path));
        parts.authority = Some(address.authority.clone());
        Uri::from_parts(parts).ok()
    }

    /// Records a successful connection.
    pub(super) fn record_connect(&self, at: usize) {
        self.update(at, |state| (state.failures, state.excluded_until) = (0, None));
    }

    /// Records a failed connection.
    pub(super) fn record_connect_failure(&self, at: usize, now: Monotonic) {
        self.update(at, |state| {
            let out = FIRST_EXCLUSION.saturating_mul(2_u32.saturating_pow(state.failures.min(10))).min(MAX_EXCLUSION);
            (state.failures, state.excluded_until) = (state.failures.saturating_add(1), Some(now.plus(out)));
        });
    }

    /// Records the result of a health check.
    pub(super) fn record_check(&self, at: usize, well: bool) {
        self.update(at, |state| state.check_failed = !well);
    }

    /// Returns every address, with whether it is available.
    pub(super) fn availability(&self, now: Monotonic) -> Vec<(String, bool)> {
        let listed = |(at, address): (usize, &UpstreamAddress)| {
            (address.authority.to_string(), self.health_of(at).is_available(now))
        };
        self.addresses.iter().enumerate().map(listed).collect()
    }

    fn health_of(&self, at: usize) -> AddressHealth {
        self.addresses
            .get(at)
            .map(|address| *address.health.lock().unwrap_or_else(PoisonError::into_inner))
            .unwrap_or_default()
    }

    fn update(&self, at: usize, change: impl FnOnce(&mut AddressHealth)) {
        if let Some(address) = self.addresses.get(at) {
            change(&mut address.health.lock().unwrap_or_else(PoisonError::into_inner));
        }
    }
}

fn parse_address(text: &str) -> Result<UpstreamAddress, InvalidSettings> {
    let wrong = || {
        InvalidSettings(format!("has the invalid upstream {text:?}: write an address such as http://127.0.0.1:9000"))
    };
    let uri: Uri = text.parse().map_err(|_| wrong())?;
    let (scheme, authority) = uri.scheme().cloned().zip(uri.authority().cloned()).ok_or_else(wrong)?;
    let has_port = match scheme.as_str() {
        "http" => authority.port().is_some(),
        "https" => authority.port().is_some() || authority == authority.host(),
        _ => false,
    };
    let is_host = !authority.host().is_empty() && !authority.as_str().contains('@');
    let is_valid = is_host && has_port && matches!(uri.path(), "" | "/") && uri.query().is_none();
    is_valid.then(|| UpstreamAddress { scheme, authority, health: Arc::default() }).ok_or_else(wrong)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn addresses(count: usize) -> LoadBalancer {
        let texts: Vec<String> = (0..count).map(|number| format!("http://127.0.0.1:{}", 9_000 + number)).collect();
        LoadBalancer::parse(&texts).expect("valid addresses")
    }

    fn at(seconds: u64) -> Monotonic {
        Monotonic::at(Duration::from_secs(seconds))
    }

    #[test]
    fn addresses_are_used_in_turn() {
        let three = addresses(3);
        let picked: Vec<usize> = (0..6).map(|_| three.pick(&[], at(0))).collect();
        assert_eq!(picked, [0, 1, 2, 0, 1, 2]);
    }

    #[test]
    fn an_address_that_refuses_connections_is_excluded_longer_each_time() {
        let two = addresses(2);
        two.record_connect_failure(0, at(10));
        assert!((0..4).all(|_| two.pick(&[], at(10)) == 1));
        assert!((0..2).any(|_| two.pick(&[], at(11)) == 0), "the pause is over");
        two.record_connect_failure(0, at(11));
        assert!((0..4).all(|_| two.pick(&[], at(12)) == 1), "twice as long");
        two.record_connect(0);
        assert!((0..2).any(|_| two.pick(&[], at(12)) == 0));
        (0..40).for_each(|_| two.record_connect_failure(0, at(20)));
        assert!((0..4).all(|_| two.pick(&[], at(49)) == 1) && (0..2).any(|_| two.pick(&[], at(50)) == 0));
    }

    #[test]
    fn where_none_serves_all_are_tried() {
        let two = addresses(2);
        two.record_check(0, false);
        two.record_connect_failure(1, at(0));
        assert_ne!(two.pick(&[], at(0)), two.pick(&[], at(0)));
        assert_eq!(two.pick(&[0], at(0)), 1);
        assert!(two.pick(&[0, 1], at(0)) < 2);
        two.record_check(0, true);
        assert!((0..4).all(|_| two.pick(&[], at(0)) == 0));
        let listed = two.availability(at(0));
        assert_eq!(listed, [("127.0.0.1:9000".to_owned(), true), ("127.0.0.1:9001".to_owned(), false)]);
    }

    #[test]
    fn a_second_try_of_a_protected_request_avoids_an_unhealthy_address() {
        let two = addresses(2);
        two.record_check(0, false);
        two.record_connect_failure(1, at(0));
        assert_eq!([two.pick_healthy(&[], at(0)), two.pick_healthy(&[1], at(0))], [Some(1); 2]);
        assert!(!two.is_unhealthy());
        two.record_check(1, false);
        assert!(two.is_unhealthy() && two.pick_healthy(&[], at(0)).is_none());
    }

    #[test]
    fn an_upstream_is_a_host_and_a_port() {
        for bad in [
            "127.0.0.1:9000",
            "ftp://a:1",
            "https://a:99999",
            "https://:1",
            "http://a",
            "http://a:1/v1",
            "http://u@a:1",
            "http://a:1/?q",
            "",
        ] {
            assert!(LoadBalancer::parse(&[bad.to_owned()]).is_err(), "{bad}");
        }
        assert!(LoadBalancer::parse(&["https://charges.internal".to_owned()]).is_ok());
        let named = LoadBalancer::parse(&["http://charges.internal:80/".to_owned()]).expect("valid upstream");
        let target = named.target(0, uri::PathAndQuery::from_static("/v1/a?b=c"));
        assert_eq!(target.map(|uri| uri.to_string()), Some("http://charges.internal:80/v1/a?b=c".to_owned()));
        assert!(LoadBalancer::parse(&[]).is_err());
    }
}
