//! Takes the rules of a request from the store: fetches the contract of an endpoint at its first request, renews it in
//! the background, and keeps it while the store is unreachable. docs/reference/middleware.md has the rules for this.

use std::collections::HashMap;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use tokio::sync::watch;

use super::comparison::sends_digests;
use super::tasks::{self, TaskSet};
use super::{Shared, Subject};
use crate::client::Client;
use crate::client::clock::Moment;
use crate::http::{OnLapse, Rules, Stage, endpoint_name};

/// The age at which a request makes the layer renew a contract.
const RENEWAL: Duration = Duration::from_secs(5);
/// The pause between two fetches while an endpoint has no contract at all.
const RETRY: Duration = Duration::from_secs(1);
/// If a renewal is overdue by this much, requests wait for it. Otherwise the first request of a rare endpoint would run
/// under a policy that may have been replaced days ago.
const MAX_IDLE: Duration = Duration::from_secs(25);
/// How long requests wait for a fetch if a longer wait would not make them safer.
const SHORT_WAIT: Duration = Duration::from_secs(3);
/// Callers choose paths, so the number of endpoints has no limit of its own. At least this many of the latest are kept.
const GENERATION: usize = 4_096;
/// The store refuses longer names of tenants and endpoints.
const MAX_NAME_BYTES: usize = 256;

/// The application's changes to the rules of a contract.
pub(super) type Adjust = Arc<dyn Fn(Rules) -> Rules + Send + Sync>;

/// The contracts of one layer.
pub(super) struct Contracts {
    adjust: Adjust,
    /// The rules of an endpoint whose contract was never fetched. They fail closed.
    unknown: Arc<Rules>,
    /// Whether the application's own stage requires no key, whatever a contract says.
    accepts_no_key: bool,
    names: Mutex<Cache>,
    /// Paths may contain ids, and must not evict the contracts of names.
    paths: Mutex<Cache>,
    fetches: TaskSet,
}

/// What the layer keeps of a contract.
struct KnownContract {
    /// With the application's changes.
    rules: Arc<Rules>,
    /// The name of the policy, if it protects requests and holds their keys.
    holding_policy: Option<String>,
    /// Only a path that begins with one of these can have such a policy.
    path_prefixes: Vec<String>,
}

/// The state of one tenant and endpoint.
#[derive(Default)]
struct Entry {
    known: Option<Arc<KnownContract>>,
    /// When a request begins the next fetch. `None` before the first one.
    due: Option<Moment>,
    /// Until when requests wait for the running fetch.
    wait_until: Option<Moment>,
}

/// The entries that were used last, by tenant and endpoint.
#[derive(Default)]
struct Cache {
    newer: HashMap<(String, String), watch::Sender<Entry>>,
    older: HashMap<(String, String), watch::Sender<Entry>>,
}

impl Contracts {
    pub(super) fn new(adjust: Adjust) -> Self {
        Self {
            unknown: Arc::new(adjust(Rules::default())),
            accepts_no_key: adjust(Rules::default().with_stage(Stage::Required)).stage() < Stage::Required,
            adjust,
            names: Mutex::default(),
            paths: Mutex::default(),
            fetches: TaskSet::new(tasks::MAX_PROTECTED),
        }
    }

    /// Returns the rules of a request: those of its endpoint, with the `hold` that the store adds for its path.
    pub(super) async fn rules(&self, shared: &Shared, subject: Subject<'_>) -> Arc<Rules> {
        let Subject { tenant, endpoint, parts } = subject;
        let Some(tenant) = tenant else { return Arc::clone(&self.unknown) };
        let Some(named) = self.get(&self.names, &shared.client, tenant, endpoint).await else {
            return Arc::clone(&self.unknown);
        };
        let rules = Arc::clone(&named.rules);
        let path = endpoint_name(parts.method.as_str(), parts.uri.path());
        if path == endpoint || !named.path_prefixes.iter().any(|prefix| path.starts_with(prefix)) {
            return rules;
        }
        let of_path = self.get(&self.paths, &shared.client, tenant, &path).await;
        let Some(policy) = of_path.as_ref().and_then(|known| known.holding_policy.as_deref()) else { return rules };
        if sends_digests(&rules, shared.comparison) {
            shared.warnings.hidden_path(endpoint, policy);
            return rules;
        }
        Arc::new(Rules::clone(&rules).with_on_lapse(OnLapse::Hold))
    }

    /// Returns the rules of an endpoint's name, unless its contract cannot be fetched.
    pub(super) async fn known_rules(&self, client: &Client, tenant: &str, endpoint: &str) -> Option<Arc<Rules>> {
        Some(Arc::clone(&self.get(&self.names, client, tenant, endpoint).await?.rules))
    }

    /// Returns the last contract that was fetched, and begins a fetch if one is due.
    async fn get(&self, cache: &Mutex<Cache>, client: &Client, tenant: &str, name: &str) -> Option<Arc<KnownContract>> {
        if tenant.len().max(name.len()) > MAX_NAME_BYTES {
            return None;
        }
        let entry = cache.lock().unwrap_or_else(PoisonError::into_inner).entry(tenant, name);
        let now = Moment::now();
        // Without its contract, a request that lacks a required key would run. So it waits for the resends too, unless
        // every node has failed already, or the application's own stage requires no key.
        let first_wait = || if self.accepts_no_key || client.is_in_outage() { SHORT_WAIT } else { client.deadline() };
        if entry.send_if_modified(|entry| entry.begin_fetch(now, client.deadline(), first_wait)) {
            self.fetch(&entry, client.clone(), tenant.to_owned(), name.to_owned());
        }
        let wait_until = entry.borrow().wait_until.filter(|until| *until > now);
        if let Some(until) = wait_until {
            let mut changes = entry.subscribe();
            let fetched = async { changes.wait_for(|entry| entry.wait_until.is_none()).await.is_ok() };
            let _fetched_or_late = tokio::time::timeout(until.since(now), fetched).await;
        }
        entry.borrow().known.clone()
    }

    /// Fetches in a task of its own, which continues if the caller of the first request leaves.
    fn fetch(&self, entry: &watch::Sender<Entry>, client: Client, tenant: String, endpoint: String) {
        let (adjust, waiting) = (Arc::clone(&self.adjust), entry.clone());
        let is_begun = self.fetches.spawn(async move {
            let fetched = match client.contract_with_path_prefixes(&tenant, &endpoint).await {
                Ok((contract, path_prefixes)) => {
                    let holds = contract.rules.insists_on_hold() && contract.rules.stage() > Stage::Observe;
                    let holding_policy = contract.policy.filter(|_| holds);
                    Some(KnownContract { rules: Arc::new(adjust(contract.rules)), holding_policy, path_prefixes })
                }
                Err(error) => {
                    tracing::info!(%error, endpoint, "the contract of an endpoint was not renewed");
                    None
                }
            };
            waiting.send_modify(|entry| entry.end_fetch(fetched, Moment::now()));
        });
        if !is_begun {
            entry.send_modify(|entry| entry.end_fetch(None, Moment::now()));
        }
    }
}

impl Entry {
    /// Returns true if a fetch is due. The caller then makes it, which takes up to `limit`.
    fn begin_fetch(&mut self, now: Moment, limit: Duration, first_wait: impl FnOnce() -> Duration) -> bool {
        if self.due.is_some_and(|due| now < due) {
            return false;
        }
        if self.due.is_none_or(|due| now.since(due) >= MAX_IDLE) {
            self.wait_until = Some(now.plus(if self.known.is_some() { SHORT_WAIT } else { first_wait() }));
        }
        // The task of a fetch ends with the runtime of its request, and then never calls `end_fetch`.
        self.due = Some(now.plus(limit).plus(RENEWAL));
        true
    }

    /// Keeps the last contract if the fetch has failed.
    fn end_fetch(&mut self, fetched: Option<KnownContract>, now: Moment) {
        self.known = fetched.map(Arc::new).or(self.known.take());
        self.due = Some(now.plus(if self.known.is_some() { RENEWAL } else { RETRY }));
        self.wait_until = None;
    }
}

impl Cache {
    fn entry(&mut self, tenant: &str, endpoint: &str) -> watch::Sender<Entry> {
        let name = (tenant.to_owned(), endpoint.to_owned());
        if let Some(entry) = self.newer.get(&name) {
            return entry.clone();
        }
        let entry = self.older.remove(&name).unwrap_or_default();
        self.newer.insert(name, entry.clone());
        if self.newer.len() >= GENERATION {
            self.older = std::mem::take(&mut self.newer);
        }
        entry
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const LIMIT: Duration = Duration::from_secs(15);

    fn at(seconds: u64) -> Moment {
        Moment::at(Duration::from_secs(seconds))
    }

    /// Whether a request at that time begins a fetch, and until when it waits.
    fn request(entry: &mut Entry, seconds: u64) -> (bool, Option<Moment>) {
        (entry.begin_fetch(at(seconds), LIMIT, || LIMIT), entry.wait_until)
    }

    #[test]
    fn requests_wait_only_for_the_first_fetch_and_after_a_long_pause() {
        let mut entry = Entry::default();
        assert_eq!(request(&mut entry, 0), (true, Some(at(15))));
        assert_eq!(request(&mut entry, 1), (false, Some(at(15))));
        entry.end_fetch(None, at(2));
        assert_eq!([2, 3].map(|seconds| request(&mut entry, seconds)), [(false, None), (true, None)]);
        let contract = KnownContract { rules: Arc::default(), holding_policy: None, path_prefixes: Vec::new() };
        entry.end_fetch(Some(contract), at(3));
        assert_eq!([7, 8].map(|seconds| request(&mut entry, seconds)), [(false, None), (true, None)]);
        entry.end_fetch(None, at(10));
        assert!(entry.known.is_some(), "the last contract stays");
        assert_eq!(request(&mut entry, 40), (true, Some(at(43))));
        assert!(request(&mut entry, 60).0, "a fetch that never ends is repeated");
    }

    #[test]
    fn names_with_ids_do_not_evict_an_endpoint_that_is_in_use() {
        let mut cache = Cache::default();
        let charges = cache.entry("shop", "charges");
        for id in 0..3 * GENERATION {
            cache.entry("shop", &id.to_string());
            assert!(cache.entry("shop", "charges").same_channel(&charges));
        }
        assert!(cache.newer.len() + cache.older.len() <= 2 * GENERATION);
    }
}
