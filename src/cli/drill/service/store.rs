//! Finds the record of a key that the drill has sent to a service. It only reads, so the service's own token is enough.

use std::time::Duration;

use holdfast_client::proto::v1;

use super::check::CheckedKey;
use super::protection::{Expectations, Policies, StoredKey};
use super::report::{NotPassed, StepResult};
use super::request::{Request, Template};
use crate::base::clock;
use crate::base::ids::EndpointName;
use crate::cli::client::{AddressList, NodeConnection, RESPONSE_TIMEOUT};
use crate::cli::ctl::policy::fetched_policies::FetchedPolicies;
use crate::cli::drill::Drill;

/// How long a completed key may take to appear at a node of another region.
const SEARCH_TIME: Duration = Duration::from_secs(5);

/// The store of the service.
pub(super) struct Store {
    node: NodeConnection,
    policies: Policies,
    /// Where the tenant's events were read up to.
    position: String,
}

/// What the record of a key shows.
pub(super) struct Judgement {
    /// Of the step `policy`.
    pub(super) result: StepResult,
    pub(super) expected: Expectations,
    /// `None` if its policy names no check.
    pub(super) checked: Option<CheckedKey>,
}

impl Store {
    /// Connects, and fetches the policies. An error is the result of the step `policy` for all requests.
    pub(super) async fn open(flags: &Drill, requests: &[Template]) -> Result<Self, NotPassed> {
        if flags.address.is_empty() {
            return Err(NotPassed::Skipped(
                "no --address of the store, so what a retry does after a crash is not known",
            ));
        }
        let node =
            AddressList::from(flags.address.clone()).connect(&flags.credentials.load()?, RESPONSE_TIMEOUT).await?;
        let set = FetchedPolicies::fetch(&node, None).await?.set;
        let tried = requests.iter().map(|request| request.path.clone()).collect();
        Ok(Self { node, policies: Policies { set, tenant: flags.tenant.clone(), tried }, position: String::new() })
    }

    /// Notes the position before a request is sent.
    pub(super) async fn watch_from_now(&mut self) -> Result<(), NotPassed> {
        self.position.clear();
        self.next_events().await.map(drop)
    }

    /// Judges the policy of a request that was executed since `watch_from_now`.
    pub(super) async fn judge(&mut self, request: &Request, path: &EndpointName) -> Result<Judgement, NotPassed> {
        let (stored_key, record) = self.find(&request.key).await?;
        let endpoint = EndpointName::parse(&record.endpoint)
            .map_err(|_| NotPassed::Unproven("the key has no valid endpoint".to_owned()))?;
        self.policies.tried.push(endpoint.clone());
        let key = StoredKey {
            shown_endpoint: request.redact(&record.endpoint),
            endpoint,
            retention_ms: record.retention_ms,
            has_path: record.fingerprint_version != 0,
        };
        let (tenant, endpoint) = (self.policies.tenant.clone(), key.endpoint.clone());
        let checked = self.policies.check(&key).map(|url| CheckedKey { url, tenant, endpoint, stored_key, record });
        Ok(Judgement {
            result: self.policies.judge(&key, path),
            expected: self.policies.expectations(&key, path),
            checked,
        })
    }

    /// The policies that hold keys, each with an endpoint that no request has matched.
    pub(super) fn untried(&self) -> Vec<(String, String)> {
        self.policies.untried().iter().map(|rule| (rule.name.to_string(), rule.target.pattern.to_string())).collect()
    }

    /// The stored key may have a scope or a name around the one that was sent. Only its event tells that form.
    /// Returns it with the record.
    async fn find(&mut self, sent: &str) -> Result<(String, v1::Record), NotPassed> {
        let (begun, mut key) = (clock::monotonic(), sent.to_owned());
        loop {
            let lookup = v1::LookupRequest { tenant: self.policies.tenant.to_string(), key: key.clone() };
            if let Some(record) = self.node.response(self.node.reservations().lookup(lookup).await)?.record {
                return Ok((key, record));
            }
            if clock::monotonic().since(begun) > SEARCH_TIME {
                return Err(NotPassed::Unproven(format!(
                    "the tenant {} at {} does not have the key: set --tenant and --address to those of the service. If they \
                     are, the service uses another store than you think, as a gateway with --embedded does",
                    self.policies.tenant, self.node.address
                )));
            }
            // Jobs that the handler runs may have the same id in their keys, and end before the request does.
            key = self
                .next_events()
                .await?
                .into_iter()
                .rfind(|event| event.key.contains(sent))
                .map_or(key, |event| event.key);
        }
    }

    async fn next_events(&mut self) -> Result<Vec<v1::KeySummary>, NotPassed> {
        let watch = v1::WatchKeysRequest {
            tenant: self.policies.tenant.to_string(),
            after: self.position.clone(),
            wait_ms: Some(1_000),
        };
        let response = self.node.response(self.node.queries().watch_keys(watch).await)?;
        self.position = response.position;
        Ok(response.events)
    }
}
