//! Warns if the rules of a layer, or the policy of a request's path, say `hold`, and the store does not hold the key.
//! The retry of a failed request would then run although it must not.

use std::collections::HashSet;
use std::sync::{Arc, Mutex, Once, PoisonError};

use super::comparison::{ReserveInput, sends_digests};
use super::service::Endpoint;
use super::tasks::TaskSet;
use crate::client::{Client, Error};
use crate::http::OnLapse;

/// Endpoints that are checked. Names that contain an id would otherwise cost a call each.
const MAX_ENDPOINTS: usize = 256;

/// Reads the policy of each endpoint once, beside its first request.
pub(super) struct HoldCheck {
    /// Tenants with endpoints.
    checked: Mutex<HashSet<(String, String)>>,
    tasks: TaskSet,
    warned: Arc<Once>,
}

/// The first granted request of an endpoint.
struct FirstRequest {
    tenant: String,
    endpoint: String,
    /// Method and path.
    path: String,
    /// The store does not see the path, and so does not apply its policy.
    hides_path: bool,
    rules_hold: bool,
    /// The request has lifted a hold that is only the default.
    is_repeatable: bool,
}

impl HoldCheck {
    pub(super) fn new() -> Self {
        Self { checked: Mutex::default(), tasks: TaskSet::new(MAX_ENDPOINTS), warned: Arc::new(Once::new()) }
    }

    /// Begins to check an endpoint on which the store has just granted a key.
    pub(super) fn begin(&self, endpoint: &Endpoint, input: &ReserveInput) {
        let rules_hold = endpoint.rules.insists_on_hold();
        let name = &endpoint.name;
        let hides_path =
            sends_digests(&endpoint.rules, endpoint.shared.comparison) && input.compared.path_name() != *name;
        if !rules_hold && !hides_path {
            return;
        }
        let mut checked = self.checked.lock().unwrap_or_else(PoisonError::into_inner);
        if checked.len() >= MAX_ENDPOINTS || !checked.insert((input.tenant.clone(), name.clone())) {
            return;
        }
        let request = FirstRequest {
            tenant: input.tenant.clone(),
            endpoint: name.clone(),
            path: input.compared.path_name(),
            hides_path,
            rules_hold,
            is_repeatable: endpoint.rules.on_lapse() == OnLapse::Regrant,
        };
        let (client, warned) = (endpoint.shared.client.clone(), Arc::clone(&self.warned));
        self.tasks.spawn(async move {
            if let Err(error) = request.check(&client, &warned).await {
                tracing::debug!(%error, endpoint = request.endpoint, "the rules were not compared with the store's policy");
            }
        });
    }
}

impl FirstRequest {
    async fn check(&self, client: &Client, warned: &Once) -> Result<(), Error> {
        let Self { tenant, endpoint, path, hides_path, rules_hold, is_repeatable } = self;
        let of_store = client.contract(tenant, endpoint).await?.rules;
        if of_store.insists_on_hold() || (of_store.on_lapse() == OnLapse::Hold && !is_repeatable) {
            return Ok(());
        }
        let of_path = if path == endpoint { None } else { Some(client.contract(tenant, path).await?) };
        if let Some(policy) = of_path.filter(|of| of.rules.insists_on_hold()).and_then(|of| of.policy) {
            if *hides_path {
                warned.call_once(|| {
                    tracing::warn!(
                        tenant,
                        endpoint,
                        policy,
                        "the policy of a request's path holds a key after a failure, but is not in force, so the retry \
                         runs again: add the endpoint's name to that policy"
                    );
                });
            }
        } else if *rules_hold {
            warned.call_once(|| {
                tracing::warn!(
                    tenant,
                    endpoint,
                    "the layer's rules hold a key after a failure, but the store's policy does not, so the retry runs \
                     again: apply a policy with the severity critical, or with on_lapse = \"hold\""
                );
            });
        }
        Ok(())
    }
}
