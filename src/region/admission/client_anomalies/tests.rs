use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use super::{AnomalyDetector, AnomalyKind, KeyUse, MISMATCHES, MonitoredClient, STORM_KEYS, USUAL_STORMS, WINDOW_MS};
use crate::base::clock::Monotonic;
use crate::base::ids::{EndpointName, Epoch, FencingToken, Fingerprint, TenantId};
use crate::base::telemetry::metrics::{self, Page};
use crate::region::admission::rate_limit::RateSubject;
use crate::region::calls::{ClientGrant, ReserveOutcome};
use crate::rules::reservation::reply::Limit;

fn request(number: u64) -> Fingerprint {
    Fingerprint { version: 1, selection: 1, digest: number.to_be_bytes().into(), owner: None }
}

fn at(millis: u64) -> Monotonic {
    Monotonic::at(Duration::from_secs(777) + Duration::from_millis(millis))
}

/// The calls of one client, and the alarms that they cause.
struct Client {
    detector: AnomalyDetector,
    tenant: TenantId,
    endpoint: EndpointName,
    millis: u64,
    next: u64,
    alarms: Vec<AnomalyKind>,
}

impl Client {
    fn new() -> Self {
        let (tenant, endpoint) = (TenantId::parse("acme").unwrap(), EndpointName::parse("POST /v1/charges").unwrap());
        Self { detector: AnomalyDetector::default(), tenant, endpoint, millis: 0, next: 0, alarms: Vec::new() }
    }

    fn observe(&mut self, what: KeyUse<'_>) {
        let who = RateSubject { tenant: &self.tenant, endpoint: &self.endpoint, client: "pay/1.0" };
        self.alarms.extend(self.detector.observe(who, what, at(self.millis)));
    }

    fn new_key(&mut self, number: u64) {
        self.observe(KeyUse::NewKey(&request(number)));
    }

    /// New keys for new requests.
    fn requests(&mut self, keys: u64) {
        for _ in 0..keys {
            self.next += 1;
            self.new_key(self.next);
        }
    }

    fn retries(&mut self, retries: u64) {
        (0..retries).for_each(|_| self.observe(KeyUse::Retry));
    }

    /// Begins the next window. Returns the alarms until then.
    fn window(&mut self) -> Vec<AnomalyKind> {
        self.millis += WINDOW_MS;
        std::mem::take(&mut self.alarms)
    }
}

#[test]
fn outcomes_say_what_was_seen() {
    let request = request(1);
    let of = |outcome: &ReserveOutcome| {
        KeyUse::from_outcome(&request, outcome).map(|seen| match seen {
            KeyUse::NewKey(fingerprint) => {
                assert_eq!(*fingerprint, request);
                "fresh"
            }
            KeyUse::Retry => "replay",
            KeyUse::Mismatch => "modified",
        })
    };
    let granted = |attempt, repeated| {
        let fencing = FencingToken { epoch: Epoch::FIRST, sequence: 1 };
        let endpoint = EndpointName::parse("e").unwrap();
        ReserveOutcome::Granted(Box::new(ClientGrant {
            token: String::new(),
            fencing,
            start_within_ms: 1,
            holds: false,
            finish_within_ms: 1,
            lease_ms: 1,
            attempt,
            checkpoint: None,
            possible_duplicate: attempt > 1,
            repeated,
            fingerprint: request.clone(),
            endpoint,
        }))
    };
    assert_eq!(of(&granted(1, false)), Some("fresh"));
    assert_eq!(of(&granted(1, true)), Some("replay"), "a resend after a lost response");
    assert_eq!(of(&granted(2, false)), Some("replay"), "the key of an attempt that lapsed");
    let retry_after = Duration::ZERO;
    assert_eq!(of(&ReserveOutcome::InProgress { retry_after }), Some("replay"));
    assert_eq!(of(&ReserveOutcome::OutcomeUnknown { attempt: 1, checkpoint: None }), Some("replay"));
    assert_eq!(of(&ReserveOutcome::Mismatch), Some("modified"));
    assert_eq!(
        of(&ReserveOutcome::Limited { limit: Limit::TenantRate, quota: None, retry_after }),
        None,
        "nothing was granted"
    );
    assert_eq!(of(&ReserveOutcome::Expired), None);
}

#[test]
fn a_busy_client_without_retries_is_no_storm_from_its_first_window_on() {
    let mut client = Client::new();
    for keys in [100_000, 50_000, 150_000, 100_000, 0, 100_000, 20_000, 200_000] {
        client.requests(keys);
        assert_eq!(client.window(), []);
    }
}

#[test]
fn retries_under_their_old_keys_are_no_storm() {
    let mut client = Client::new();
    for _ in 0..10 {
        client.requests(40);
        client.window();
    }
    // An outage: every request of many more callers is retried three times, with its key.
    for _ in 0..7_000 {
        client.requests(1);
        client.retries(3);
    }
    assert_eq!(client.window(), []);
}

#[test]
fn one_request_that_comes_again_and_again_makes_no_storm_of_the_others() {
    let mut client = Client::new();
    for _ in 0..1_000 {
        client.requests(100);
        // The same request each time, by nature: a probe.
        client.new_key(u64::MAX);
    }
    assert_eq!(client.window(), []);
}

#[test]
fn a_new_key_for_each_retry_is_a_storm_once_a_window() {
    let mut client = Client::new();
    for window in 0..10 {
        for number in 0..2_000 {
            let number = window * 1_000_000 + number;
            client.new_key(number);
            client.new_key(number);
            let keys = u32::try_from(number % 1_000_000 + 1).unwrap() * 2;
            assert_eq!(client.alarms.len(), usize::from(keys >= STORM_KEYS), "at {keys} keys");
            if number % 100 == 0 {
                // Some proxy repeats a call.
                client.retries(1);
            }
        }
        assert_eq!(client.window(), [AnomalyKind::RepeatedRequests]);
    }
}

#[test]
fn one_request_again_and_again_is_a_storm() {
    let mut client = Client::new();
    client.requests(200);
    (0..2_000).for_each(|_| client.new_key(7));
    assert_eq!(client.window(), [AnomalyKind::RepeatedRequests]);
}

#[test]
fn each_of_three_nodes_finds_a_storm_of_single_retries() {
    let mut nodes = [(); 3].map(|()| Client::new());
    let mut random = 1_u64;
    let mut node = || {
        random = random.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
        usize::try_from((random >> 33) % 3).unwrap()
    };
    for number in 0..3_000 {
        nodes[node()].new_key(number);
        nodes[node()].new_key(number);
    }
    for mut client in nodes {
        assert_eq!(client.window(), [AnomalyKind::RepeatedRequests]);
    }
}

#[test]
fn a_request_of_an_earlier_window_is_not_repeated() {
    let mut client = Client::new();
    for _ in 0..10 {
        (0..2_000).for_each(|number| client.new_key(number));
        assert_eq!(client.window(), []);
    }
}

#[test]
fn requests_that_are_alike_by_nature_are_usual_after_a_while() {
    let mut client = Client::new();
    for window in 0..120 {
        (0..1_200).for_each(|_| client.new_key(7));
        assert_eq!(client.window().len(), usize::from(window < USUAL_STORMS), "window {window}");
        client.requests(10);
        client.window();
    }
    client.requests(2_000);
    client.window();
    (0..1_200).for_each(|_| client.new_key(7));
    assert_eq!(client.window(), [AnomalyKind::RepeatedRequests], "after a window of different requests");
}

#[test]
fn a_surge_raises_one_alarm_and_is_usual_from_then_on() {
    let mut client = Client::new();
    for _ in 0..10 {
        client.requests(50);
        assert_eq!(client.window(), []);
    }
    client.requests(999);
    assert_eq!(client.alarms, []);
    client.requests(2_001);
    assert_eq!(client.window(), [AnomalyKind::Surge], "once");
    // The same batch in each of the next nights, among the usual windows of the days.
    for night in 0..3 {
        for _ in 0..1_000 {
            client.requests(50);
            assert_eq!(client.window(), [], "night {night}");
        }
        client.requests(3_000);
        assert_eq!(client.window(), [], "night {night}");
    }
    client.requests(15_000);
    assert_eq!(client.window(), [AnomalyKind::Surge], "five times as many as ever");
    for _ in 0..20_000 {
        client.requests(1);
        client.window();
    }
    client.requests(15_000);
    assert_eq!(client.window(), [AnomalyKind::Surge], "a peak from weeks ago counts less");
}

#[test]
fn no_surge_without_earlier_windows_or_with_retries() {
    let mut client = Client::new();
    for _ in 0..4 {
        client.requests(1);
        client.window();
    }
    client.requests(50_000);
    assert_eq!(client.window(), [], "four windows are too few");
    let mut client = Client::new();
    for _ in 0..10 {
        client.requests(50);
        client.window();
    }
    client.requests(500);
    client.retries(3);
    client.requests(2_500);
    assert_eq!(client.window(), [], "one retry in a thousand keys");
}

#[test]
fn modified_payloads_raise_an_alarm_at_the_twentieth_once_a_window() {
    let mut client = Client::new();
    for _ in 0..3 {
        for number in 1..=100 {
            client.observe(KeyUse::Mismatch);
            assert_eq!(client.alarms.len(), usize::from(number >= MISMATCHES), "at {number}");
        }
        assert_eq!(client.window(), [AnomalyKind::ModifiedPayloads]);
    }
    for _ in 0..5 {
        (0..MISMATCHES - 1).for_each(|_| client.observe(KeyUse::Mismatch));
        assert_eq!(client.window(), [], "one too few in each window");
    }
}

#[test]
fn clients_endpoints_and_tenants_are_counted_apart() {
    let detector = AnomalyDetector::default();
    let names = |number: u32| {
        let tenant = TenantId::parse(&format!("t{}", number % 2)).unwrap();
        (tenant, EndpointName::parse(&format!("e{}", number / 2 % 2)).unwrap(), format!("c{}", number / 4))
    };
    let mut alarms = 0;
    for _ in 0..MISMATCHES {
        assert_eq!(alarms, 0);
        for (tenant, endpoint, client) in (0..8).map(names) {
            let who = RateSubject { tenant: &tenant, endpoint: &endpoint, client: &client };
            alarms += usize::from(detector.observe(who, KeyUse::Mismatch, at(0)).is_some());
        }
    }
    // Two of them may have the same place.
    assert!((7..=8).contains(&alarms), "{alarms}");
}

#[test]
fn a_place_is_given_away_once_its_client_is_gone() {
    let place = MonitoredClient::default();
    assert!(place.is_current(1, 5));
    for now_ms in [WINDOW_MS, 2 * WINDOW_MS, 3 * WINDOW_MS] {
        assert!(!place.is_current(2, now_ms) && place.is_current(1, now_ms));
    }
    assert!(place.is_current(2, 5 * WINDOW_MS) && !place.is_current(1, 5 * WINDOW_MS));
}

#[test]
fn many_tasks_get_one_alarm_a_window_and_the_page_counts_it() {
    let watch = AnomalyDetector::default();
    let tenant = TenantId::parse("storms-test").unwrap();
    let endpoint = EndpointName::parse("POST /v1/charges").unwrap();
    let who = RateSubject { tenant: &tenant, endpoint: &endpoint, client: "pay\n1" };
    let lines = Lines::default();
    let writer = lines.clone();
    let dispatch =
        tracing::Dispatch::new(tracing_subscriber::fmt().with_ansi(false).with_writer(move || writer.clone()).finish());
    for window in 0..2 {
        let alarms = AtomicUsize::new(0);
        let all = || {
            tracing::dispatcher::with_default(&dispatch, || {
                for number in 0..500 {
                    let now = at(window * WINDOW_MS);
                    let fresh = watch.observe(who, KeyUse::NewKey(&request(number)), now);
                    let modified = watch.observe(who, KeyUse::Mismatch, now);
                    alarms.fetch_add(usize::from(fresh.is_some()) + usize::from(modified.is_some()), Ordering::Relaxed);
                }
            });
        };
        std::thread::scope(|scope| {
            for _ in 0..8 {
                std::thread::Builder::new().spawn_scoped(scope, all).unwrap();
            }
        });
        assert_eq!(alarms.into_inner(), 2, "a storm, and modified payloads");
    }
    let mut page = Page::default();
    metrics::write(&mut page);
    let page = page.finish();
    for name in ["holdfast_key_storms_total", "holdfast_modified_replay_alarms_total"] {
        let sample = format!("{name}{{tenant=\"storms-test\",endpoint=\"POST /v1/charges\"}} 2\n");
        assert!(page.contains(&sample), "{sample}");
    }
    let lines = lines.text();
    assert_eq!(lines.lines().count(), 4, "{lines}");
    let fields = "tenant=storms-test endpoint=POST /v1/charges client=\"pay\\n1\"";
    assert!(lines.lines().all(|line| line.contains("WARN") && line.contains(fields)), "{lines}");
    assert_eq!(lines.matches("kind=repeated_requests fresh=").count(), 2, "{lines}");
    assert_eq!(lines.matches("modified=").count(), 2, "{lines}");
}

#[test]
fn threads_that_begin_a_window_together_all_count_in_it() {
    const THREADS: u32 = 4;
    let clients: Vec<_> = std::iter::repeat_with(MonitoredClient::default).take(200_000).collect();
    for window in 0..4 {
        let call_each = || {
            for client in &clients {
                assert!(client.is_current(1, window * WINDOW_MS));
                client.count_new_key(false);
            }
        };
        std::thread::scope(|scope| {
            for _ in 0..THREADS {
                std::thread::Builder::new().spawn_scoped(scope, call_each).unwrap();
            }
        });
        let miscounted = clients.iter().filter(|client| client.new_keys.load(Ordering::Relaxed) != THREADS).count();
        assert_eq!(miscounted, 0, "in window {window}");
    }
}

/// The captured log.
#[derive(Clone, Debug, Default)]
struct Lines(Arc<Mutex<Vec<u8>>>);

impl Lines {
    fn text(&self) -> String {
        String::from_utf8(self.0.lock().unwrap().clone()).unwrap()
    }
}

impl std::io::Write for Lines {
    fn write(&mut self, bytes: &[u8]) -> std::io::Result<usize> {
        self.0.lock().unwrap().write(bytes)
    }

    fn flush(&mut self) -> std::io::Result<()> {
        Ok(())
    }
}

#[test]
fn the_reference_page_says_how_many_and_how_long() {
    let help = metrics::catalog::MODIFIED_REPLAYS.help;
    assert!(help.contains(&format!("{MISMATCHES} times or more in a minute")), "{help}");
    assert_eq!(WINDOW_MS, 60_000);
}
