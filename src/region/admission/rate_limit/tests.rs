use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::time::Duration;

use proptest::prelude::*;

use super::{
    KeyRate, KeyRateLimiter, PartitionShare, RateCap, RateCaps, RateExceeded, RateSubject, SWEEP_EVERY, TableLimits,
};
use crate::base::clock::Monotonic;
use crate::base::ids::{EndpointName, PartitionCount, TenantId};

const SECOND: u64 = 1_000_000_000;
const FEW: TableLimits =
    TableLimits { tenants: 20, names: 40, endpoints_per_tenant: 3, clients_per_tenant: 10, scopes_per_tenant: 10 };

fn share(led: u16, of: u16) -> PartitionShare {
    PartitionShare { led, of: PartitionCount::new(of).unwrap() }
}

/// Any time of a machine's clock.
fn at(nanos: u64) -> Monotonic {
    Monotonic::at(Duration::from_secs(12_345) + Duration::from_nanos(nanos))
}

fn tenant(name: &str) -> TenantId {
    TenantId::parse(name).unwrap()
}

fn endpoint(name: &str) -> EndpointName {
    EndpointName::parse(name).unwrap()
}

fn caps_of(tenant: KeyRate, endpoint: KeyRate) -> RateCaps {
    RateCaps { tenant, endpoint, per_scope: None }
}

fn of_tenant(keys_per_second: u64) -> RateCaps {
    caps_of(KeyRate { keys_per_second: Some(keys_per_second), per_client: None }, KeyRate::default())
}

fn each_client(per_client: u64) -> RateCaps {
    caps_of(KeyRate { keys_per_second: None, per_client: Some(per_client) }, KeyRate::default())
}

/// More than any cap here allows.
const UNLIMITED: usize = 20_000;

struct TestLimiter {
    rates: KeyRateLimiter,
    share: PartitionShare,
}

impl TestLimiter {
    fn single_node(most: TableLimits) -> Self {
        Self { rates: KeyRateLimiter::with_limits(most), share: share(1, 1) }
    }

    /// How many buckets are kept.
    fn tracked(&self) -> usize {
        let table = self.rates.table.lock().unwrap();
        table.tenants.len() + table.names
    }

    fn admit(&self, who: (&str, &str, &str), caps: &RateCaps, nanos: u64) -> Result<(), RateExceeded> {
        let (tenant, endpoint) = (tenant(who.0), endpoint(who.1));
        self.rates.admit(
            RateSubject { tenant: &tenant, endpoint: &endpoint, client: who.2 },
            None,
            caps,
            self.share,
            at(nanos),
        )
    }

    /// How many keys in a row are admitted at one time, at most [`UNLIMITED`].
    fn admit_all(&self, who: (&str, &str, &str), caps: &RateCaps, nanos: u64) -> usize {
        (0..UNLIMITED).take_while(|_| self.admit(who, caps, nanos).is_ok()).count()
    }
}

const SUBJECT: (&str, &str, &str) = ("acme", "POST /v1/charges", "a");

#[test]
fn a_second_of_keys_at_once_and_then_one_each_period() {
    let limiter = TestLimiter::single_node(super::TABLE_LIMITS);
    let caps = of_tenant(10);
    assert_eq!(limiter.admit_all(SUBJECT, &caps, 0), 10);
    let refused = RateExceeded {
        cap: RateCap::Tenant,
        keys_per_second: 10,
        retry_after: Duration::from_millis(100),
        reset: Duration::from_secs(1),
    };
    assert_eq!(limiter.admit(SUBJECT, &caps, 0), Err(refused));
    let (retry_after, reset) = (Duration::from_nanos(1), Duration::from_nanos(900_000_001));
    let refused = RateExceeded { retry_after, reset, ..refused };
    assert_eq!(limiter.admit(SUBJECT, &caps, SECOND / 10 - 1), Err(refused));
    assert_eq!(limiter.admit_all(SUBJECT, &caps, SECOND / 10), 1, "after what retry_after said");
    assert_eq!(limiter.admit_all(SUBJECT, &caps, 10 * SECOND), 10, "never more than one burst");
}

#[test]
fn each_cap_refuses_only_the_keys_it_counts() {
    let one = |keys_per_second, per_client| KeyRate { keys_per_second, per_client };
    let (free, one_key) = (one(None, None), Some(1));
    let cases = [
        (RateCap::Tenant, caps_of(one(one_key, None), free), ("acme", "other", "other")),
        (RateCap::TenantClient, caps_of(one(None, one_key), free), ("acme", "other", "a")),
        (RateCap::Endpoint, caps_of(free, one(one_key, None)), ("acme", SUBJECT.1, "other")),
        (RateCap::EndpointClient, caps_of(free, one(None, one_key)), SUBJECT),
    ];
    let covered = |same: (&'static str, &'static str, &'static str)| {
        [
            ("other", SUBJECT.1, "a"),
            ("acme", "other", "other"),
            ("acme", "other", "a"),
            ("acme", SUBJECT.1, "other"),
            SUBJECT,
        ]
        .into_iter()
        .filter(move |who| {
            // The cap covers everyone with the same names, as far as it counts by them.
            (who.0 == same.0) && (same.1 == "other" || who.1 == same.1) && (same.2 == "other" || who.2 == same.2)
        })
    };
    for (cap, caps, counts) in cases {
        let limited: Vec<_> = covered(counts).collect();
        for who in [
            ("other", SUBJECT.1, "a"),
            ("acme", "other", "other"),
            ("acme", "other", "a"),
            ("acme", SUBJECT.1, "other"),
        ] {
            let limiter = TestLimiter::single_node(super::TABLE_LIMITS);
            assert_eq!(limiter.admit(SUBJECT, &caps, 0), Ok(()));
            let expected = limited.contains(&who).then_some(cap);
            assert_eq!(limiter.admit(who, &caps, 0).err().map(|exceeded| exceeded.cap), expected, "{cap:?} {who:?}");
        }
    }
}

#[test]
fn of_several_refusals_the_longest_is_returned() {
    let limiter = TestLimiter::single_node(super::TABLE_LIMITS);
    let caps = caps_of(
        KeyRate { keys_per_second: Some(2), per_client: Some(1) },
        KeyRate { keys_per_second: Some(2), per_client: Some(2) },
    );
    assert_eq!(limiter.admit(SUBJECT, &caps, 0), Ok(()));
    assert_eq!(limiter.admit(("acme", SUBJECT.1, "b"), &caps, 0), Ok(()));
    let refused = limiter.admit(SUBJECT, &caps, 0).unwrap_err();
    assert_eq!((refused.cap, refused.keys_per_second), (RateCap::TenantClient, 1));
    assert_eq!(refused.retry_after, Duration::from_secs(1));
}

#[test]
fn without_caps_nothing_is_kept_and_after_a_refusal_nothing_new() {
    let limiter = TestLimiter::single_node(super::TABLE_LIMITS);
    for _ in 0..10 {
        assert_eq!(limiter.admit(SUBJECT, &RateCaps::default(), 0), Ok(()));
    }
    assert_eq!(limiter.tracked(), 0);
    let caps = RateCaps { endpoint: KeyRate { keys_per_second: None, per_client: Some(5) }, ..of_tenant(1) };
    assert_eq!(limiter.admit(SUBJECT, &caps, 0), Ok(()));
    assert_eq!(limiter.tracked(), 2, "tenant, client of the endpoint");
    for client in ["b", "c", "d"] {
        assert!(limiter.admit(("acme", client, client), &caps, 0).is_err());
    }
    assert_eq!(limiter.tracked(), 2);
}

#[test]
fn threads_admit_exactly_what_is_allowed() {
    const THREADS: u64 = 8;
    const CALLS: u64 = 5_000;
    let limiter = TestLimiter { rates: KeyRateLimiter::default(), share: share(1, 1) };
    let caps = RateCaps { endpoint: KeyRate { keys_per_second: None, per_client: Some(40) }, ..of_tenant(100) };
    let clock = AtomicU64::new(0);
    let admitted: [AtomicUsize; 2] = Default::default();
    let admit_both = |nanos| {
        for (client, admitted) in ["a", "b"].into_iter().zip(&admitted) {
            admitted.fetch_add(
                usize::from(limiter.admit(("acme", SUBJECT.1, client), &caps, nanos).is_ok()),
                Ordering::Relaxed,
            );
        }
    };
    let used_up = |nanos| (0..100).for_each(|_| admit_both(nanos));
    used_up(0);
    std::thread::scope(|scope| {
        for _ in 0..THREADS {
            // Another thread may call first with a later time.
            let work = || (0..CALLS).for_each(|_| admit_both(clock.fetch_add(100_000, Ordering::Relaxed)));
            std::thread::Builder::new().spawn_scoped(scope, work).unwrap();
        }
    });
    let took = clock.load(Ordering::Relaxed);
    used_up(took);
    let seconds = usize::try_from(took / SECOND).unwrap();
    let [a, b] = admitted.map(AtomicUsize::into_inner);
    assert_eq!((took, seconds), (THREADS * CALLS * 100_000, 4));
    assert_eq!((a, b), (40 + 40 * seconds, 40 + 40 * seconds), "each client, and the tenant would allow more");
}

#[test]
fn threads_at_one_moment_admit_exactly_the_burst() {
    let limiter = TestLimiter { rates: KeyRateLimiter::default(), share: share(1, 1) };
    for (nanos, expected) in [(0, 100), (SECOND / 4, 25), (SECOND / 4, 0), (60 * SECOND, 100)] {
        let admitted = AtomicUsize::new(0);
        std::thread::scope(|scope| {
            for client in ["a", "b", "c", "d", "e", "f", "g", "h"] {
                let (limiter, admitted) = (&limiter, &admitted);
                let work = move || {
                    for _ in 0..500 {
                        let ok = limiter.admit(("acme", client, client), &of_tenant(100), nanos).is_ok();
                        admitted.fetch_add(usize::from(ok), Ordering::Relaxed);
                    }
                };
                std::thread::Builder::new().spawn_scoped(scope, work).unwrap();
            }
        });
        assert_eq!(admitted.into_inner(), expected, "at {nanos}");
    }
}

#[test]
fn a_changed_cap_holds_for_the_next_key() {
    let limiter = TestLimiter::single_node(super::TABLE_LIMITS);
    assert_eq!(limiter.admit_all(SUBJECT, &of_tenant(1_000), 0), 1_000);
    assert_eq!(limiter.admit_all(SUBJECT, &of_tenant(10), 0), 0, "used keys stay used");
    assert_eq!(limiter.admit_all(SUBJECT, &of_tenant(10), SECOND), 10);
    assert_eq!(limiter.admit_all(SUBJECT, &of_tenant(1), SECOND), 0);
    assert_eq!(
        limiter.admit_all(SUBJECT, &of_tenant(1_000), SECOND + SECOND / 1_000),
        1,
        "the new rate applies at once"
    );
    assert_eq!(limiter.admit_all(SUBJECT, &RateCaps::default(), SECOND * 2), UNLIMITED, "without a cap");
}

#[test]
fn a_changed_share_holds_for_the_next_key() {
    let mut limiter = TestLimiter { rates: KeyRateLimiter::default(), share: share(1, 1_024) };
    assert_eq!(limiter.admit_all(SUBJECT, &of_tenant(1), 0), 1);
    let refused = limiter.admit(SUBJECT, &of_tenant(1), 0).unwrap_err();
    assert_eq!(refused.retry_after, Duration::from_secs(1_024), "one of 1,024 partitions");
    limiter.share = share(1_024, 1_024);
    let refused = limiter.admit(SUBJECT, &of_tenant(1), 0).unwrap_err();
    assert_eq!(refused.retry_after, Duration::from_secs(1), "all of them: no longer than a key takes now");
    assert_eq!(limiter.admit_all(SUBJECT, &of_tenant(1), SECOND), 1);
    limiter.share = share(0, 16);
    assert!(limiter.admit(SUBJECT, &of_tenant(1), SECOND).is_err(), "a share of no partition counts as one");
}

#[test]
fn what_is_full_again_is_dropped() {
    let limiter = TestLimiter::single_node(super::TABLE_LIMITS);
    let caps = RateCaps { endpoint: KeyRate { keys_per_second: Some(100), per_client: Some(10) }, ..each_client(10) };
    for client in 0..1_000 {
        // The endpoint's burst goes to a hundred clients.
        let _either = limiter.admit(("acme", SUBJECT.1, &client.to_string()), &caps, 0);
    }
    assert_eq!(limiter.tracked(), 202, "tenant, endpoint, and each client twice");
    assert_eq!(limiter.admit(("acme", SUBJECT.1, "new"), &caps, 2 * SECOND), Ok(()));
    assert_eq!(limiter.tracked(), 4, "adding a bucket drops full ones");
}

#[test]
fn what_is_almost_full_is_kept() {
    let limiter = TestLimiter::single_node(super::TABLE_LIMITS);
    let caps = each_client(10);
    assert_eq!(limiter.admit_all(SUBJECT, &caps, 0), 10);
    let almost = SECOND - 1;
    assert_eq!(limiter.admit(("acme", SUBJECT.1, "new"), &caps, almost), Ok(()), "adds a bucket");
    assert_eq!(limiter.admit_all(SUBJECT, &caps, almost), 9);
}

#[test]
fn clients_beyond_the_capacity_are_limited_by_their_tenants_cap() {
    let limiter = TestLimiter::single_node(FEW);
    let caps = caps_of(KeyRate { keys_per_second: Some(30), per_client: Some(1) }, KeyRate::default());
    let made_up: Vec<String> = (0..100).map(|number| format!("made-up-{number}")).collect();
    let admitted = made_up.iter().filter(|name| limiter.admit(("greedy", "e", name), &caps, 0).is_ok()).count();
    assert_eq!(admitted, 30, "by the cap of all clients");
    assert_eq!(limiter.tracked(), 11, "the tenant and ten clients");
    assert_eq!(limiter.admit(("greedy", "e", &made_up[50]), &caps, 0).unwrap_err().cap, RateCap::Tenant);
    assert_eq!(limiter.admit_all(("modest", "e", "a"), &caps, 0), 1, "another tenant's clients are limited");
    assert_eq!(limiter.admit(("modest", "e", "a"), &caps, 0).unwrap_err().cap, RateCap::TenantClient);
}

#[test]
fn clients_leave_room_for_endpoints() {
    let limiter = TestLimiter::single_node(FEW);
    let caps = caps_of(KeyRate { keys_per_second: None, per_client: Some(1) }, KeyRate::default());
    for client in 0..100 {
        assert_eq!(limiter.admit(("greedy", "e", &client.to_string()), &caps, 0), Ok(()));
    }
    let caps = caps_of(KeyRate::default(), KeyRate { keys_per_second: Some(7), per_client: None });
    assert_eq!(limiter.admit_all(("greedy", "e", "a"), &caps, 0), 7);
}

#[test]
fn room_that_idle_tenants_take_is_found_again() {
    let limiter = TestLimiter::single_node(FEW);
    for number in 0..20 {
        assert_eq!(limiter.admit((&format!("t{number}"), "e", "a"), &of_tenant(1), 0), Ok(()));
    }
    assert_eq!(
        limiter.admit_all(("late", "e", "a"), &of_tenant(1), 1).min(100),
        100,
        "not limited: there is no room for another tenant"
    );
    assert_eq!(limiter.tracked(), 20);
    assert_eq!(limiter.admit_all(("late", "e", "a"), &of_tenant(1), 2 * SECOND), 1, "all buckets are full now");
}

#[test]
fn many_tenants_are_counted_right() {
    let limiter = TestLimiter::single_node(super::TABLE_LIMITS);
    let mut nanos = 0;
    for round in 0..20_u64 {
        for number in 0..200 {
            let name = format!("t{round}-{number}");
            assert_eq!(limiter.admit((&name, "e", "a"), &each_client(10), nanos), Ok(()));
        }
        nanos += u64::try_from(SWEEP_EVERY.as_nanos()).unwrap();
        assert!(limiter.tracked() <= 4 * 400, "round {round}: {}", limiter.tracked());
    }
}

/// The largest number of keys beyond rate × t in any time t, multiplied by the rate's period in nanoseconds so that it
/// is an integer.
fn most_at_once(admitted: &[u64], period: u64) -> u64 {
    let (mut lead, mut most) = (0_u64, 0_u64);
    let mut before = admitted.first().copied().unwrap_or_default();
    for nanos in admitted {
        // The lead over an even pace shrinks with time, never below zero, and grows by a period with each key.
        lead = lead.saturating_sub(nanos - before) + period;
        before = *nanos;
        most = most.max(lead);
    }
    most
}

#[test]
fn the_checker_finds_one_key_too_many() {
    let paced: Vec<u64> = (0..50).map(|key| key * 100).collect();
    assert_eq!(most_at_once(&paced, 100), 100, "one at once");
    let mut planted = paced.clone();
    planted.insert(20, 1_950);
    assert!(most_at_once(&planted, 100) > 100);
    assert_eq!(most_at_once(&[5, 5, 5], 100), 300);
}

/// A region of three nodes that lead 6, 5 and 5 of 16 partitions.
struct Region {
    nodes: [TestLimiter; 3],
    random: u64,
}

impl Region {
    fn new() -> Self {
        let nodes = [6, 5, 5].map(|led| TestLimiter { rates: KeyRateLimiter::default(), share: share(led, 16) });
        Self { nodes, random: 7 }
    }

    fn bursts(&self, rate: u64) -> u64 {
        self.nodes.iter().map(|node| node.share.burst(rate)).sum()
    }

    /// Sends a key of a random partition to the node that leads it.
    fn admit(&mut self, caps: &RateCaps, nanos: u64) -> bool {
        let partition = splitmix(&mut self.random) % 16;
        let node = [0, 0, 0, 0, 0, 0, 1, 1, 1, 1, 1, 2, 2, 2, 2, 2][usize::try_from(partition).unwrap()];
        self.nodes[node].admit(SUBJECT, caps, nanos).is_ok()
    }
}

fn splitmix(state: &mut u64) -> u64 {
    *state = state.wrapping_add(0x9e37_79b9_7f4a_7c15);
    let mut z = *state;
    z = (z ^ (z >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    z = (z ^ (z >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    z ^ (z >> 31)
}

#[test]
fn a_region_admits_its_rate_and_its_bursts_and_not_one_more() {
    for (rate, seconds) in [(1, 2_000), (2, 1_000), (10, 500), (100, 100), (1_000, 20)] {
        let (mut region, caps) = (Region::new(), of_tenant(rate));
        let period = SECOND / rate;
        let mut admitted = Vec::new();
        // Five times as many keys come as are allowed, the first ones at once.
        let first = (0..rate * 20).map(|_| 0);
        for nanos in first.chain((0..seconds * rate * 5).map(|key| key * period / 5)) {
            if region.admit(&caps, nanos) {
                admitted.push(nanos);
            }
        }
        let bound = region.bursts(rate) * period;
        assert!(most_at_once(&admitted, period) <= bound, "{rate}/s: {admitted:?}");
        let (got, allowed) = (u64::try_from(admitted.len()).unwrap(), rate * seconds);
        assert!(got >= allowed * 97 / 100, "{rate}/s: {got} of {allowed}");
    }
}

#[test]
fn a_tenant_below_its_rate_is_seldom_refused() {
    for (rate, seldom) in [(1, 15), (10, 6), (100, 2), (1_000, 1)] {
        let (mut region, caps) = (Region::new(), of_tenant(rate));
        let keys = 20_000;
        // Four fifths of the allowed keys, evenly in time, spread by hash.
        let refused = (0..keys).filter(|key| !region.admit(&caps, key * SECOND / rate * 5 / 4)).count();
        assert!(refused <= usize::try_from(keys).unwrap() * seldom / 100, "{rate}/s: {refused} of {keys}");
    }
}

#[test]
fn three_nodes_admit_a_larger_burst_than_one() {
    for (rate, of_three) in [(1, 6), (10, 19), (100, 130), (1_000, 1_090)] {
        assert_eq!((share(16, 16).burst(rate), Region::new().bursts(rate)), (rate, of_three));
    }
}

#[test]
fn bounds_of_rates_and_shares_are_met() {
    for rate in [0, 1, 999_999, 1_000_000, u64::MAX] {
        for share in [share(1, 1), share(1, 1_024), share(512, 1_024), share(1_024, 1_024), share(u16::MAX, 3)] {
            let limiter = TestLimiter { rates: KeyRateLimiter::default(), share };
            let burst = usize::try_from(share.burst(rate)).unwrap();
            if burst <= 10_000 {
                assert_eq!(limiter.admit_all(SUBJECT, &of_tenant(rate), 0), burst, "{rate} {share:?}");
            }
            assert_eq!(limiter.admit(SUBJECT, &of_tenant(rate), u64::MAX / 2), Ok(()));
        }
    }
}

/// One call of a random history.
#[derive(Clone, Debug)]
struct Call {
    later: u64,
    tenant: usize,
    endpoint: usize,
    client: usize,
    caps: usize,
}

const TENANTS: [&str; 2] = ["acme", "other"];
const NAMES: [&str; 3] = ["a", "b", "c"];

impl Call {
    fn subject(&self) -> (&'static str, &'static str, &'static str) {
        (TENANTS[self.tenant], NAMES[self.endpoint], NAMES[self.client])
    }

    /// The caps of a tenant and endpoint stay the same, unless `caps` says that a policy changed.
    fn caps(&self) -> RateCaps {
        let some = |rate: u64| (!(self.caps as u64 + rate).is_multiple_of(5)).then_some(rate);
        caps_of(
            KeyRate { keys_per_second: some(8), per_client: some(3) },
            KeyRate { keys_per_second: some(5), per_client: some(2) },
        )
    }
}

fn calls(most: usize) -> impl Strategy<Value = Vec<Call>> {
    let later = prop_oneof![Just(0), 0..SECOND / 10, 0..3 * SECOND];
    let call = (later, 0..2_usize, 0..3_usize, 0..3_usize, 0..5_usize)
        .prop_map(|(later, tenant, endpoint, client, caps)| Call { later, tenant, endpoint, client, caps });
    proptest::collection::vec(call, 1..most)
}

/// The outcome of every call.
fn outcomes(calls: &[Call], admit: impl Fn(&TestLimiter, &Call, u64) -> bool) -> Vec<bool> {
    let limiter = TestLimiter::single_node(super::TABLE_LIMITS);
    let mut now = 0;
    let run = |call: &Call| {
        now += call.later;
        admit(&limiter, call, now)
    };
    calls.iter().map(run).collect()
}

/// Whether refused calls have no effect: each call has the same outcome if only the admitted ones came before it.
fn refusals_leave_no_trace(calls: &[Call], admit: impl Fn(&TestLimiter, &Call, u64) -> bool) -> bool {
    let mut kept: Vec<Call> = Vec::new();
    let mut later = 0;
    calls.iter().zip(outcomes(calls, &admit)).all(|(call, admitted)| {
        later += call.later;
        kept.push(Call { later, ..call.clone() });
        let again = outcomes(&kept, &admit);
        if admitted {
            later = 0;
        } else {
            kept.pop();
        }
        again.last() == Some(&admitted)
    })
}

fn admit(limiter: &TestLimiter, call: &Call, nanos: u64) -> bool {
    limiter.admit(call.subject(), &call.caps(), nanos).is_ok()
}

/// The planted bug: the tenant's cap has counted the key although the endpoint's refuses it.
fn admit_one_after_another(limiter: &TestLimiter, call: &Call, nanos: u64) -> bool {
    let RateCaps { tenant, endpoint, .. } = call.caps();
    limiter.admit(call.subject(), &RateCaps { tenant, endpoint: KeyRate::default(), per_scope: None }, nanos).is_ok()
        && limiter
            .admit(call.subject(), &RateCaps { tenant: KeyRate::default(), endpoint, per_scope: None }, nanos)
            .is_ok()
}

#[test]
fn a_refusal_that_leaves_a_trace_is_found() {
    let call = |endpoint| Call { later: 0, tenant: 0, endpoint, client: 0, caps: 1 };
    // The endpoint allows a client two keys, the tenant three: the third is admitted for another endpoint.
    let calls = [0, 0, 0, 1].map(call);
    assert_eq!(outcomes(&calls, admit), [true, true, false, true]);
    assert!(refusals_leave_no_trace(&calls, admit));
    assert_eq!(outcomes(&calls, admit_one_after_another), [true, true, false, false]);
    assert!(!refusals_leave_no_trace(&calls, admit_one_after_another));
}

/// A reference that counts credit instead of time: each name has some nanoseconds of it, and a key costs a period.
#[derive(Default)]
struct Reference {
    now: u64,
    /// By tenant and, where the cap counts by them, endpoint and client; with the time at which it was computed.
    credits: BTreeMap<[&'static str; 3], (u64, u64)>,
}

impl Reference {
    fn admit(&mut self, call: &Call) -> bool {
        self.now += call.later;
        let (tenant, endpoint, client) = call.subject();
        const ALL: &str = "";
        let RateCaps { tenant: all, endpoint: one, .. } = call.caps();
        let caps = [
            ([tenant, ALL, ALL], all.keys_per_second),
            ([tenant, ALL, client], all.per_client),
            ([tenant, endpoint, ALL], one.keys_per_second),
            ([tenant, endpoint, client], one.per_client),
        ];
        let caps: Vec<_> =
            caps.into_iter().filter_map(|(name, rate)| Some((name, SECOND.div_ceil(rate?), rate?))).collect();
        let mut credit = |name, period: u64, rate: u64| {
            let (credit, at) = self.credits.entry(name).or_insert((period * rate, self.now));
            *credit = (period * rate).min(*credit + (self.now - *at));
            *at = self.now;
            *credit
        };
        let ok = caps.iter().fold(true, |ok, (name, period, rate)| credit(*name, *period, *rate) >= *period && ok);
        for (name, period, _) in caps.iter().filter(|_| ok) {
            self.credits.get_mut(name).unwrap().0 -= period;
        }
        ok
    }
}

proptest! {
    #[test]
    fn every_outcome_is_the_references(calls in calls(300)) {
        let mut reference = Reference::default();
        let expected: Vec<bool> = calls.iter().map(|call| reference.admit(call)).collect();
        prop_assert_eq!(outcomes(&calls, admit), expected);
    }

    #[test]
    fn refusals_leave_no_trace_at_all(calls in calls(60)) {
        prop_assert!(refusals_leave_no_trace(&calls, admit));
    }
}
