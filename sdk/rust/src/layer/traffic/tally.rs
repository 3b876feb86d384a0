//! Adds up requests between two reports. A request allocates only if its endpoint, verdict, client version or replay is
//! the first one since the last report.

use std::collections::BTreeMap;

use crate::layer::Verdict;
use crate::proto::v1::{ClientTraffic, EndpointTraffic};

/// The name under which endpoints and client versions beyond their limits are counted.
const OTHER: &str = "(other)";
/// Maximum number of pairs of tenant and endpoint, and of client versions of each. Clients choose these names, so the
/// limits bound the memory.
const MAX_ENDPOINTS: usize = 2_000;
const MAX_CLIENTS: usize = 16;
/// Maximum lengths of names in a report, in bytes. Those of client versions are limited when they are read.
const MAX_TENANT_BYTES: usize = 64;
const MAX_ENDPOINT_BYTES: usize = 256;

const MINUTE_MS: u64 = 60_000;
const HOUR_MS: u64 = 60 * MINUTE_MS;
const DAY_MS: u64 = 24 * HOUR_MS;
/// The exclusive upper bounds of `replay_ages`. Its last bucket has none.
const REPLAY_AGE_BOUNDS_MS: [u64; 8] =
    [MINUTE_MS, 10 * MINUTE_MS, HOUR_MS, 6 * HOUR_MS, DAY_MS, 3 * DAY_MS, 7 * DAY_MS, 30 * DAY_MS];

/// What is counted of one request.
#[derive(Clone, Copy, Debug, Default)]
pub(in crate::layer) struct RequestFacts {
    /// Whether it has a header that names a key, valid or not.
    pub(in crate::layer) has_key: bool,
    pub(in crate::layer) has_child_key: bool,
    /// Whether it reached the application without a grant.
    pub(in crate::layer) is_unprotected: bool,
    /// Whether it equals a recent request; `None` if it was not compared.
    pub(in crate::layer) is_repeated: Option<bool>,
    /// Its latest verdict.
    pub(in crate::layer) verdict: Option<Verdict>,
    pub(in crate::layer) replay_age_ms: Option<u64>,
    pub(in crate::layer) upstream_retries: u64,
}

/// The sums since the last report.
#[derive(Debug, Default)]
pub(super) struct Tally {
    /// By tenant and endpoint. The values have no names yet.
    tenants: BTreeMap<String, BTreeMap<String, EndpointTraffic>>,
    /// The number of endpoints of all tenants.
    endpoints: usize,
    /// Endpoints beyond the limit.
    other: Option<EndpointTraffic>,
}

impl RequestFacts {
    fn verdict_name(&self) -> &'static str {
        match self.verdict {
            Some(verdict) => verdict.as_str(),
            None if self.is_unprotected => "passed",
            // The request was dropped while its body arrived.
            None => Verdict::CallerGone.as_str(),
        }
    }
}

impl Tally {
    /// Adds a request.
    pub(super) fn add(&mut self, tenant: &str, endpoint: &str, client_version: &str, facts: &RequestFacts) {
        let (tenant, endpoint) = (truncate(tenant, MAX_TENANT_BYTES), truncate(endpoint, MAX_ENDPOINT_BYTES));
        let sums = match self.tenants.get_mut(tenant).and_then(|endpoints| endpoints.get_mut(endpoint)) {
            Some(sums) => sums,
            None if self.endpoints == MAX_ENDPOINTS => self.other.get_or_insert_default(),
            None => {
                self.endpoints += 1;
                self.tenants.entry(tenant.to_owned()).or_default().entry(endpoint.to_owned()).or_default()
            }
        };
        add_to_endpoint(sums, facts);
        add_to_client(&mut sums.clients, client_version, facts);
    }

    /// Returns the sums, ordered by tenant and endpoint.
    pub(super) fn into_endpoints(self) -> impl Iterator<Item = EndpointTraffic> {
        let named = self.tenants.into_iter().flat_map(|(tenant, endpoints)| {
            endpoints.into_iter().map(move |(endpoint, sums)| EndpointTraffic {
                tenant: tenant.clone(),
                endpoint,
                ..sums
            })
        });
        named.chain(self.other.map(|sums| EndpointTraffic { endpoint: OTHER.to_owned(), ..sums }))
    }
}

/// Returns at most `max_bytes` of a text, up to the boundary of a character.
pub(super) fn truncate(text: &str, max_bytes: usize) -> &str {
    (0..=max_bytes.min(text.len())).rev().find_map(|end| text.get(..end)).unwrap_or_default()
}

fn add_to_endpoint(sums: &mut EndpointTraffic, facts: &RequestFacts) {
    sums.with_key += u64::from(facts.has_key);
    sums.without_key += u64::from(!facts.has_key);
    sums.unprotected += u64::from(facts.is_unprotected);
    sums.compared_without_key += u64::from(facts.is_repeated.is_some());
    sums.repeated_without_key += u64::from(facts.is_repeated == Some(true));
    sums.child_keys += u64::from(facts.has_child_key);
    sums.upstream_retries += facts.upstream_retries;
    // The layer has fewer verdicts than a report may have.
    match sums.verdicts.get_mut(facts.verdict_name()) {
        Some(count) => *count += 1,
        None => sums.verdicts.extend([(facts.verdict_name().to_owned(), 1)]),
    }
    if let Some(age_ms) = facts.replay_age_ms {
        sums.replay_ages.resize(REPLAY_AGE_BOUNDS_MS.len() + 1, 0);
        let bucket = REPLAY_AGE_BOUNDS_MS.partition_point(|bound_ms| *bound_ms <= age_ms);
        *sums.replay_ages.get_mut(bucket).expect("there is one more bucket than bounds") += 1;
    }
}

fn add_to_client(clients: &mut Vec<ClientTraffic>, version: &str, facts: &RequestFacts) {
    let position = |version: &str| clients.iter().position(|client| client.client_version == version);
    let version = if clients.len() < MAX_CLIENTS || position(version).is_some() { version } else { OTHER };
    let at = position(version).unwrap_or(clients.len());
    if at == clients.len() {
        clients.push(ClientTraffic { client_version: version.to_owned(), ..ClientTraffic::default() });
    }
    let client = clients.get_mut(at).expect("the client was found or added");
    let verdict = facts.verdict_name();
    let is_retry = matches!(verdict, "replayed" | "in-progress" | "outcome-unknown") || facts.is_repeated == Some(true);
    client.requests += 1;
    client.without_key += u64::from(!facts.has_key);
    client.retries += u64::from(is_retry);
    client.conflicts += u64::from(verdict == "key-reused");
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::http::{Refusal, Status};

    fn with_verdict(verdict: Verdict) -> RequestFacts {
        RequestFacts { has_key: true, verdict: Some(verdict), ..RequestFacts::default() }
    }

    /// Returns the sums of requests to one endpoint, from one client version.
    fn sums(requests: impl IntoIterator<Item = RequestFacts>) -> EndpointTraffic {
        let mut tally = Tally::default();
        requests.into_iter().for_each(|facts| tally.add("shop", "POST /a", "app/1", &facts));
        tally.into_endpoints().next().expect("one endpoint")
    }

    #[test]
    fn each_fact_has_its_count() {
        let refused = |refusal: Refusal| with_verdict(Verdict::Refused(refusal.code()));
        let without_key = |is_repeated| RequestFacts { is_unprotected: true, is_repeated, ..RequestFacts::default() };
        let counted = sums([
            RequestFacts {
                has_child_key: true,
                upstream_retries: 2,
                ..with_verdict(Verdict::Answered(Status::Executed))
            },
            with_verdict(Verdict::Answered(Status::Replayed)),
            refused(Refusal::InProgress { retry_after_ms: 0 }),
            refused(Refusal::OutcomeUnknown { attempt: 1 }),
            refused(Refusal::KeyReused),
            RequestFacts { has_key: true, ..RequestFacts::default() },
            without_key(None),
            without_key(Some(false)),
            without_key(Some(true)),
        ]);
        let once = ["executed", "replayed", "in-progress", "outcome-unknown", "key-reused", "caller-gone"];
        let verdicts = once.map(|name| (name, 1)).into_iter().chain([("passed", 3)]);
        let client_version = "app/1".to_owned();
        let expected = EndpointTraffic {
            tenant: "shop".to_owned(),
            endpoint: "POST /a".to_owned(),
            with_key: 6,
            without_key: 3,
            unprotected: 3,
            compared_without_key: 2,
            repeated_without_key: 1,
            child_keys: 1,
            upstream_retries: 2,
            verdicts: verdicts.map(|(name, count)| (name.to_owned(), count)).collect(),
            clients: vec![ClientTraffic { client_version, requests: 9, without_key: 3, retries: 4, conflicts: 1 }],
            replay_ages: Vec::new(),
        };
        assert_eq!(counted, expected);
    }

    #[test]
    fn an_age_at_a_bound_is_in_the_next_bucket() {
        let ages = REPLAY_AGE_BOUNDS_MS.into_iter().flat_map(|bound| [bound - 1, bound]);
        let replays = ages.map(|age| RequestFacts { replay_age_ms: Some(age), ..RequestFacts::default() });
        assert_eq!(sums(replays).replay_ages, [1, 2, 2, 2, 2, 2, 2, 2, 1]);
    }

    #[test]
    fn client_versions_beyond_the_limit_are_counted_together() {
        let mut tally = Tally::default();
        for version in (0..MAX_CLIENTS + 3).chain([0]) {
            tally.add("shop", "POST /a", &format!("app/{version}"), &RequestFacts::default());
        }
        let clients = tally.into_endpoints().next().expect("one endpoint").clients;
        let shown = |at: usize| (clients[at].client_version.as_str(), clients[at].requests);
        assert_eq!((clients.len(), shown(0), shown(MAX_CLIENTS)), (MAX_CLIENTS + 1, ("app/0", 2), (OTHER, 3)));
    }

    #[test]
    fn endpoints_beyond_the_limit_are_counted_together() {
        let mut tally = Tally::default();
        for number in (0..MAX_ENDPOINTS + 3).chain([0]) {
            tally.add(&format!("t{}", number % 7), &format!("POST /{number}"), "", &RequestFacts::default());
        }
        let all: Vec<_> = tally.into_endpoints().collect();
        let shown = |at: usize| (all[at].tenant.as_str(), all[at].endpoint.as_str(), all[at].without_key);
        assert_eq!((all.len(), shown(0)), (MAX_ENDPOINTS + 1, ("t0", "POST /0", 2)));
        assert_eq!(shown(MAX_ENDPOINTS), ("", OTHER, 3));
    }

    #[test]
    fn long_names_are_truncated_between_characters() {
        let mut tally = Tally::default();
        for end in ["a", "b"] {
            let name = "€".repeat(100) + end;
            tally.add(&name, &name, "", &RequestFacts::default());
        }
        let all: Vec<_> = tally.into_endpoints().map(|sums| (sums.tenant, sums.endpoint, sums.without_key)).collect();
        assert_eq!(all, [("€".repeat(21), "€".repeat(85), 2)]);
    }
}
