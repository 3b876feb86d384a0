//! The rate of each scope.

use std::time::Duration;

use super::{KeyRate, KeyRateLimiter, PartitionShare, RateCap, RateCaps, RateSubject};
use crate::base::clock::Monotonic;
use crate::base::ids::{EndpointName, PartitionCount, TenantId};
use crate::base::limits::MAX_SCOPE_RATES_PER_TENANT;

/// Two keys a second for each scope.
fn admit(rates: &KeyRateLimiter, per_client: Option<u64>, scope: Option<&str>, micros: u64) -> Result<(), RateCap> {
    let (tenant, endpoint) = (TenantId::parse("shop").unwrap(), EndpointName::parse("POST /charges").unwrap());
    let who = RateSubject { tenant: &tenant, endpoint: &endpoint, client: "Mozilla/5.0" };
    let caps =
        RateCaps { endpoint: KeyRate { keys_per_second: None, per_client }, per_scope: Some(2), ..RateCaps::default() };
    let share = PartitionShare { led: 1, of: PartitionCount::new(1).unwrap() };
    let now = Monotonic::at(Duration::from_secs(100) + Duration::from_micros(micros));
    rates.admit(who, scope, &caps, share, now).map_err(|exceeded| exceeded.cap)
}

#[test]
fn the_storm_of_one_scope_takes_nothing_from_the_others() {
    let rates = KeyRateLimiter::default();
    let storm: Vec<_> = (0..100).filter_map(|_| admit(&rates, Some(10), Some("alice"), 0).err()).collect();
    assert_eq!(storm, [RateCap::EndpointScope; 98]);
    assert_eq!(admit(&rates, Some(10), Some("bob"), 0), Ok(()));
    assert_eq!(
        (0..100).filter(|_| admit(&rates, Some(10), None, 0).is_ok()).count(),
        7,
        "only the client's rate applies"
    );
}

#[test]
fn a_million_scopes_are_served_in_bounded_memory_beside_a_storm() {
    let (rates, mut storm) = (KeyRateLimiter::default(), 0);
    // 250,000 new scopes a second would need more than twice the places that there are.
    for user in 0..1_000_000_u64 {
        if user % 1_000 == 0 {
            storm += usize::from(admit(&rates, None, Some("storm"), user * 4).is_ok());
            assert!(rates.table.lock().unwrap().names <= MAX_SCOPE_RATES_PER_TENANT);
        }
        assert_eq!(admit(&rates, None, Some(&user.to_string()), user * 4), Ok(()));
    }
    assert!(storm <= 2 + 2 * 4, "{storm} keys in 4 s");
}
