//! Applies the response filter of an endpoint's policy before a response is proposed, so that no log has what the
//! policy omits. The filter itself is in `policy/`.

use holdfast_client::client;

use crate::base::ids::{EndpointName, TenantId};
use crate::region::calls::{CompleteCall, Envelope};
use crate::region::failure::{Cause, Failure};
use crate::region::keys::KeyService;
use crate::rules::cluster_config::ClusterConfig;
use crate::rules::policy::response_filter;
use crate::rules::reservation::Record;
use crate::storage::codec::pb;
use crate::storage::codec::token::Claims;

impl KeyService {
    /// What is stored of the response of a completion.
    pub(super) fn filter_completion(&self, call: &CompleteCall, claims: &Claims) -> Result<pb::Envelope, Failure> {
        self.filter_response(&call.key.tenant, Some(&claims.endpoint), claims.policy_revision, &call.envelope)
    }

    /// What is stored of the response in an operator's verdict on a record.
    pub(super) fn filter_verdict(
        &self,
        tenant: &TenantId,
        record: Option<&Record>,
        envelope: &Envelope,
    ) -> Result<pb::Envelope, Failure> {
        match record {
            Some(record) => {
                self.filter_response(tenant, Some(&record.endpoint), record.terms.policy_revision, envelope)
            }
            // The verdict will be refused, but only after its response was written to the log.
            None => self.filter_response(tenant, None, 0, envelope),
        }
    }

    /// Fails while a crash has set the policies back to before the grant. A recovered node never fails: after a restore,
    /// the revision of a grant may never come.
    fn filter_response(
        &self,
        tenant: &TenantId,
        endpoint: Option<&EndpointName>,
        granted_revision: u32,
        envelope: &Envelope,
    ) -> Result<pb::Envelope, Failure> {
        let mut config = self.config.cluster_config();
        if config.revision() < granted_revision {
            if !self.config.is_recovered() {
                return Err(Cause::NotApplied("the policies of this grant".to_owned()).definite());
            }
            // The recovery may have ended since the first read.
            config = self.config.cluster_config();
        }
        // The filter of the grant, so that a Complete that is sent again after a change is no second response.
        let load = || {
            if granted_revision == 0 {
                return Some(ClusterConfig::default());
            }
            let (revision, sources) = self.config.revision(granted_revision).ok()??;
            let revisions = [(granted_revision, revision.into())].into();
            Some(ClusterConfig { revisions, sources: sources.into(), ..ClusterConfig::default() })
        };
        let is_earlier = endpoint.is_some() && granted_revision < config.revision();
        let earlier = is_earlier.then(|| self.config.policies.earlier(granted_revision, load)).flatten();
        let policies = earlier.map_or_else(|| self.config.policies.current(&config), Ok);
        let client::Envelope { status, headers, body } = match (policies, endpoint) {
            (Ok(parsed), _) if !parsed.has_response_filters => return Ok(envelope.to_stored()),
            (Ok(parsed), Some(endpoint)) => {
                let filter = &self.config.policies.effective(&parsed, tenant, endpoint).contract.response_filter;
                if filter.is_empty() {
                    return Ok(envelope.to_stored());
                }
                let Envelope { status, headers, body } = envelope.clone();
                filter.apply(client::Envelope { status, headers, body })
            }
            // The filter is unknown, and the execution has to be recorded.
            (Ok(_), None) | (Err(_), _) => response_filter::outcome(envelope.status),
        };
        Ok(Envelope { status, headers, body }.to_stored())
    }
}
