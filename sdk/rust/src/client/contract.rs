//! Reads the policy that the store applies to an endpoint, and converts it into rules for the layer.

use std::time::Duration;

use super::error::SendError;
use super::key_queries::non_empty;
use super::types::from_millis;
use super::{Certainty, Client, Error};
use crate::http::{FailMode, OnLapse, Rules, Severity, Stage};
use crate::proto::v1;
use crate::proto::v1::queries_client::QueriesClient;

/// The policy of an endpoint, with all defaults resolved.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Contract {
    /// The name of the policy; `None` if none names the endpoint.
    pub policy: Option<String>,
    /// The revision of the policies; 0 if none were applied yet.
    pub revision: u32,
    /// The severity.
    pub severity: Severity,
    /// The consistency, as it is written in a policy.
    pub consistency: String,
    /// The lease of a grant.
    pub lease: Duration,
    /// How long a response is kept.
    pub retention: Duration,
    /// The request headers that the fingerprint covers, in lower case.
    pub fingerprint_headers: Vec<String>,
    /// Rules that agree with the policy: stage, fail mode, `on_lapse`, the compared headers, and what is stored. They
    /// leave lease and retention to the store.
    pub rules: Rules,
}

impl Client {
    /// Returns the policy that applies to an endpoint of a tenant. Every call goes to a node: keep the result for some
    /// seconds.
    ///
    /// # Errors
    /// If no node responds, or the policy has a value that this version does not know.
    pub async fn contract(&self, tenant: &str, endpoint: &str) -> Result<Contract, Error> {
        Ok(self.contract_with_path_prefixes(tenant, endpoint).await?.0)
    }

    /// Also returns how the method and path of a request begin if another policy may add `hold` for it.
    pub(crate) async fn contract_with_path_prefixes(
        &self,
        tenant: &str,
        endpoint: &str,
    ) -> Result<(Contract, Vec<String>), Error> {
        let method = |channel, _| async move {
            let request = v1::GetContractRequest { tenant: tenant.to_owned(), endpoint: endpoint.to_owned() };
            QueriesClient::new(channel).get_contract(request).await
        };
        let mut message = self.read(method).await?;
        let is_local = message.consistency == "local" && message.on_lapse != "hold";
        self.0.view().local_endpoints.record(tenant, endpoint, is_local);
        let path_prefixes = std::mem::take(&mut message.path_prefixes);
        let contract = Contract::from_message(message);
        Ok((contract.ok_or_else(|| SendError::unknown_outcome().into_error(Certainty::Definite))?, path_prefixes))
    }

    /// Whether every node has failed, so that a wait for a contract is likely to be in vain.
    #[cfg(feature = "tower")]
    pub(crate) fn is_in_outage(&self) -> bool {
        !self.0.view().has_untried_node(super::call::Reach::AnyRegion, &[], super::cluster_view::Standing::Trusted)
    }

    /// The time limit of a call with all its resends.
    #[cfg(feature = "tower")]
    pub(crate) fn deadline(&self) -> Duration {
        self.0.settings.deadline
    }
}

impl Contract {
    fn from_message(message: v1::Contract) -> Option<Self> {
        let severity = match message.severity.as_str() {
            "critical" => Severity::Critical,
            "high" => Severity::High,
            "medium" => Severity::Medium,
            "low" => Severity::Low,
            _ => return None,
        };
        Some(Self {
            rules: rules(severity, &message)?,
            policy: non_empty(message.policy),
            revision: message.revision,
            severity,
            consistency: message.consistency,
            lease: from_millis(message.lease_ms),
            retention: Duration::from_millis(message.retention_ms),
            fingerprint_headers: message.fingerprint_headers,
        })
    }
}

fn rules(severity: Severity, message: &v1::Contract) -> Option<Rules> {
    let stage = match message.stage.as_str() {
        "off" => Stage::Off,
        "observe" => Stage::Observe,
        "optional" => Stage::Optional,
        "required" => Stage::Required,
        "strict" => Stage::Strict,
        _ => return None,
    };
    let fail = match message.fail.as_str() {
        "open" => FailMode::Open,
        "closed" => FailMode::Closed,
        _ => return None,
    };
    let on_lapse = match message.on_lapse.as_str() {
        "regrant" => OnLapse::Regrant,
        "hold" => OnLapse::Hold,
        _ => return None,
    };
    let rules = Rules::of(severity)
        .with_stage(stage)
        .with_fail(fail)
        .with_on_lapse(on_lapse)
        .with_window(Duration::from_millis(message.retention_ms))
        .with_max_response_bytes(usize::try_from(message.max_body_bytes).unwrap_or(usize::MAX))
        .with_fingerprint_headers(&message.fingerprint_headers)
        .with_headers(&message.headers)
        .ok()?;
    let rules = if message.hold_by_default { rules.with_hold_by_default() } else { rules };
    Some(match message.client_header.parse() {
        Ok(name) => rules.with_client_header(name),
        Err(_) => rules,
    })
}
