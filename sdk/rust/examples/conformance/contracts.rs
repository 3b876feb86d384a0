//! Keeps the rules of the store's contracts. `Builder::rules_of` cannot wait, so a middleware gets them first.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use holdfast_client::client::Client;
use holdfast_client::http::Rules;

const RENEWAL: Duration = Duration::from_secs(5);
/// Maximum number of kept contracts. Others are fetched for every request.
const MAX_CONTRACTS: usize = 1_024;

/// The rules of each tenant and endpoint.
type Known = BTreeMap<(String, String), Rules>;

#[derive(Clone)]
pub(crate) struct Contracts {
    client: Client,
    known: Arc<Mutex<Known>>,
}

impl Contracts {
    pub(crate) fn new(client: Client) -> Self {
        Self { client, known: Arc::default() }
    }

    /// Returns the last known rules of an endpoint. If the store has never returned any: severity high, fail closed.
    pub(crate) async fn rules(&self, tenant: String, endpoint: String) -> Rules {
        let subject = (tenant, endpoint);
        let known = self.known().get(&subject).cloned();
        match known {
            Some(rules) => rules,
            None => self.fetch(subject).await.unwrap_or_default(),
        }
    }

    pub(crate) async fn renew_periodically(self) {
        loop {
            tokio::time::sleep(RENEWAL).await;
            let subjects: Vec<_> = self.known().keys().cloned().collect();
            futures_util::future::join_all(subjects.into_iter().map(|subject| self.fetch(subject))).await;
        }
    }

    async fn fetch(&self, subject: (String, String)) -> Option<Rules> {
        let rules = self.client.contract(&subject.0, &subject.1).await.ok()?.rules;
        let mut known = self.known();
        if known.len() < MAX_CONTRACTS || known.contains_key(&subject) {
            known.insert(subject, rules.clone());
        }
        Some(rules)
    }

    fn known(&self) -> MutexGuard<'_, Known> {
        self.known.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
