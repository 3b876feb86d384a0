//! The calls of a reconciliation to a node, for one endpoint of a tenant.

use std::collections::BTreeMap;
use std::time::Duration;

use holdfast_client::client::Envelope;
use holdfast_client::keys::OBSERVED_PREFIX;
use holdfast_client::proto::v1;
use tonic::{Code, Status};

use crate::base::ids::{EndpointName, IdempotencyKey, TenantId};
use crate::base::{clock, limits};
use crate::cli::client::{NodeConnection, error_code};
use crate::cli::doubt_list::DoubtList;
use crate::cli::exit::CommandError;
use crate::cli::tenant_keys::TenantKeys;
use crate::reports::reconciliation::Period;
use crate::reports::reconciliation::decide::Listed;
use crate::reports::reconciliation::effects::Response;
use crate::reports::reconciliation::record::{Found, Grant, KeyRecord};
use crate::reports::reconciliation::sealing::MARKER_PREFIX;
use crate::reports::reconciliation::step::SEAL_FINGERPRINT;
use crate::rules::cluster_config::losses::RECONCILE_CLIENT;
use crate::rules::policy::response_filter::sealed;
use crate::rules::reservation::record::RecordState;

/// The pause before a call is repeated that the node could not serve.
pub(super) const RETRY_PAUSE: Duration = Duration::from_millis(200);

/// A node, with what it said about the cluster when the run began.
pub(super) struct Store {
    pub(super) node: NodeConnection,
    pub(super) tenant: String,
    pub(super) endpoint: String,
    /// The id of the cluster.
    pub(super) cluster: String,
    partitions: u32,
    /// Empty in a single-region cluster.
    homes: Vec<v1::HomeStatus>,
    /// The keys in doubt of the endpoint.
    in_doubt: BTreeMap<String, v1::KeyInDoubt>,
}

/// The outcome of a change: nothing, or the reason why it was certainly not made.
pub(super) type Change = Result<(), String>;

impl Store {
    pub(super) async fn open(
        node: NodeConnection,
        tenant: &TenantId,
        endpoint: &EndpointName,
    ) -> Result<Self, CommandError> {
        let v1::StatusResponse { cluster_id: cluster, partitions, .. } =
            node.response(node.admin().status(v1::StatusRequest::default()).await)?;
        let homes = node.response(node.admin().homes(v1::HomesRequest {}).await)?.homes;
        let listed = if homes.is_empty() { DoubtList::default() } else { DoubtList::read(&node).await? };
        let own =
            listed.keys.into_iter().filter(|key| key.tenant == tenant.as_str() && key.endpoint == endpoint.as_str());
        let in_doubt = own.map(|key| (key.key.clone(), key)).collect();
        Ok(Self {
            node,
            tenant: tenant.to_string(),
            endpoint: endpoint.to_string(),
            cluster,
            partitions,
            homes,
            in_doubt,
        })
    }

    /// Whether an ended epoch may have grants that are not replicated.
    pub(super) fn has_doubt(&self) -> bool {
        self.homes.iter().flat_map(|home| &home.ended).any(|ended| !ended.global)
    }

    pub(super) async fn retention_ms(&self) -> Result<u64, CommandError> {
        let request = v1::GetContractRequest { tenant: self.tenant.clone(), endpoint: self.endpoint.clone() };
        Ok(self.node.response(self.node.queries().get_contract(request).await)?.retention_ms)
    }

    /// Calls `each` with every key of the endpoint, in any order, and with some more than once.
    pub(super) async fn list(
        &self,
        mut each: impl FnMut(&str, Listed) -> anyhow::Result<()>,
    ) -> Result<(), CommandError> {
        for (key, listed) in &self.in_doubt {
            each(key, Listed { is_completed: false, is_released: false, changed_ms: listed.seen_at_unix_ms })?;
        }
        let mut keys = TenantKeys::new(&self.node, self.partitions, &self.tenant, &self.endpoint);
        while let Some(page) = keys.next_page().await? {
            for key in page.iter().filter(|key| !self.in_doubt.contains_key(&key.key)) {
                let (is_completed, is_released) =
                    (key.state() == v1::KeyState::Completed, key.state() == v1::KeyState::Released);
                each(&key.key, Listed { is_completed, is_released, changed_ms: key.changed_at_unix_ms })?;
            }
        }
        Ok(())
    }

    /// Calls `each` with the key and the id of every open conflict of the endpoint.
    pub(super) async fn conflicts(
        &self,
        mut each: impl FnMut(&str, &str) -> anyhow::Result<()>,
    ) -> Result<(), CommandError> {
        for partition in 0..self.partitions {
            let mut request = v1::ConflictsRequest { partition, after: None };
            loop {
                let mut page = self.node.response(self.node.admin().conflicts(request).await)?;
                let mut own =
                    page.conflicts.iter().filter(|one| one.tenant == self.tenant && one.endpoint == self.endpoint);
                own.try_for_each(|conflict| each(&conflict.key, &conflict.id))?;
                let Some(last) = page.conflicts.pop().filter(|_| page.more) else { break };
                request = v1::ConflictsRequest {
                    partition,
                    after: Some(v1::Conflict { ran: Vec::new(), answer: None, ..last }),
                };
            }
        }
        Ok(())
    }

    /// Reads a record in the region that acts for the key.
    pub(super) async fn look_up(&self, key: &str) -> Result<Found, CommandError> {
        let request = v1::LookupRequest { tenant: self.tenant.clone(), key: key.to_owned() };
        let until = clock::monotonic().plus(Duration::from_millis(limits::RECONCILE_PATIENCE_MS));
        loop {
            match self.node.reservations().lookup(request.clone()).await {
                Err(status) if error_code(&status) == "grant-unknown" => return Ok(Found::Nothing),
                Err(status) if is_about_key(&status) => return Ok(self.without_answer(key, &status)),
                // One busy moment of the node would otherwise discard the whole list of the store's keys.
                Err(status) if error_code(&status) == "overloaded" && clock::monotonic() < until => {
                    tokio::time::sleep(RETRY_PAUSE).await;
                }
                answer => return Ok(self.found(key, self.node.response(answer)?)),
            }
        }
    }

    /// What the response of a lookup says of a key.
    pub(super) fn found(&self, key: &str, found: v1::LookupResponse) -> Found {
        let Some(record) = found.record else { return Found::Nothing };
        let state = match record.state() {
            v1::KeyState::Absent => return Found::Nothing,
            v1::KeyState::Unspecified => return Found::Unanswered("its state is new to this program".to_owned()),
            v1::KeyState::Held => RecordState::InProgress,
            v1::KeyState::Lapsed => RecordState::Lapsed,
            v1::KeyState::OutcomeUnknown => RecordState::OutcomeUnknown,
            v1::KeyState::Released => RecordState::Released,
            v1::KeyState::Completed => RecordState::Completed,
        };
        let v1::FencingToken { epoch, sequence } = record.fencing.unwrap_or_default();
        // The event of a presumed grant has the time before which the lost region hid none. A replicated grant beside it
        // has no event, and may be much older.
        let is_presumed = sequence == 0;
        Found::Record(KeyRecord {
            state,
            grant: Grant { epoch, sequence },
            is_seal: record.fingerprint == SEAL_FINGERPRINT,
            has_failed: record.envelope.as_ref().is_some_and(|envelope| envelope.status >= 400),
            has_checkpoint: record.checkpoint.is_some(),
            lifetime: lifetime(&record).filter(|_| {
                is_presumed || record.dated && found.epoch.is_some_and(|place| self.knows_all_grants(key, &place))
            }),
            endpoint: record.endpoint,
        })
    }

    /// What is known of a key whose lookup was refused.
    fn without_answer(&self, key: &str, status: &Status) -> Found {
        match self.in_doubt.get(key) {
            Some(listed) if listed.has_checkpoint => Found::Unanswered("it is in doubt, with a checkpoint".to_owned()),
            Some(listed) => {
                let v1::FencingToken { epoch, sequence } = listed.fencing.unwrap_or_default();
                Found::InDoubt(Grant { epoch, sequence })
            }
            None => Found::Unanswered(refusal(status)),
        }
    }

    /// Reserves a key with the fingerprint of a seal.
    pub(super) async fn seal(&self, key: &str) -> Result<Change, CommandError> {
        use v1::reserve_response::Outcome;
        let request = self.seal_request(key);
        let reserved = match self.node.reservations().reserve(request).await {
            Err(status) if is_about_key(&status) => return Ok(Err(refusal(&status))),
            answer => self.node.response(answer)?,
        };
        Ok(match reserved.outcome {
            // The last three are answers for a seal of another run.
            Some(Outcome::Granted(_) | Outcome::InProgress(_) | Outcome::OutcomeUnknown(_) | Outcome::Replay(_)) => {
                Ok(())
            }
            Some(Outcome::Mismatch(_) | Outcome::OtherCaller(_)) => {
                Err("the key is bound to a request: reconcile again".to_owned())
            }
            Some(Outcome::Expired(_)) => Err("the key has expired, so its retries are refused anyway".to_owned()),
            Some(Outcome::Limited(limited)) => {
                Err(format!("the limit {} is reached: apply again later", limited.limit))
            }
            Some(Outcome::InDoubt(_) | Outcome::Superseded(_)) | None => {
                Err("the key cannot be granted now: see `holdfast ctl doubt`".to_owned())
            }
        })
    }

    /// Records that a grant was executed with a response, or was not executed.
    pub(super) async fn resolve(
        &self,
        key: &str,
        grant: Grant,
        response: Option<&Response>,
        signature: &v1::Signature,
    ) -> Result<Change, CommandError> {
        let request = self.resolve_request(key, grant, response, signature);
        let resolved = match self.node.reservations().resolve(request).await {
            Err(status) if is_about_key(&status) => return Ok(Err(refusal(&status))),
            answer => self.node.response(answer)?,
        };
        Ok(match resolved.outcome {
            Some(v1::resolve_response::Outcome::Resolved(_)) => Ok(()),
            Some(v1::resolve_response::Outcome::StaleToken(_)) | None => Err("the key has just changed".to_owned()),
        })
    }

    pub(super) fn seal_request(&self, key: &str) -> v1::ReserveRequest {
        v1::ReserveRequest {
            tenant: self.tenant.clone(),
            key: key.to_owned(),
            endpoint: self.endpoint.clone(),
            fingerprint: Some(v1::Fingerprint { kind: Some(v1::fingerprint::Kind::Digest(SEAL_FINGERPRINT.into())) }),
            client_version: [RECONCILE_CLIENT, env!("CARGO_PKG_VERSION")].concat(),
            lease_ms: Some(limits::SEAL_LEASE_MS),
            ..v1::ReserveRequest::default()
        }
    }

    pub(super) fn resolve_request(
        &self,
        key: &str,
        Grant { epoch, sequence }: Grant,
        response: Option<&Response>,
        signature: &v1::Signature,
    ) -> v1::ResolveRequest {
        use v1::resolve_request::Verdict;
        v1::ResolveRequest {
            tenant: self.tenant.clone(),
            key: key.to_owned(),
            fencing: Some(v1::FencingToken { epoch, sequence }),
            verdict: Some(response.map(envelope).map_or(Verdict::NotExecuted(v1::NotExecuted {}), Verdict::Executed)),
            actor: signature.actor.clone(),
            reason: signature.reason.clone(),
            corrects: None,
        }
    }

    /// Whether no unreachable or lost region, and no cluster before a restore, may have granted the key.
    fn knows_all_grants(&self, key: &str, place: &v1::Epoch) -> bool {
        let minted = IdempotencyKey::parse(key).map_or(0, |key| key.mint_epoch());
        match self.homes.iter().find(|home| home.home == place.home && home.partition == place.partition) {
            Some(home) => {
                home.epoch == place.epoch && home.ended.iter().all(|ended| ended.global || ended.epoch < minted)
            }
            // The epoch of a single region changes only with a restore.
            None => minted >= place.epoch,
        }
    }
}

/// Whether a target may have seen the key. The stage `observe` and `--seal` also make keys of their own.
pub(super) fn is_of_request(key: &str) -> bool {
    !key.starts_with(OBSERVED_PREFIX) && !key.starts_with(MARKER_PREFIX)
}

/// Whether a call certainly changed nothing, and calls on other keys may succeed.
fn is_about_key(status: &Status) -> bool {
    matches!(status.code(), Code::InvalidArgument | Code::FailedPrecondition)
        || error_code(status) == "store-unavailable"
}

pub(super) fn refusal(status: &Status) -> String {
    format!("{}: {}", error_code(status), status.message())
}

/// The time from the first grant to the last event, if the history has every grant. Those of other regions it lacks.
fn lifetime(record: &v1::Record) -> Option<Period> {
    let grants =
        record.history.iter().filter(|event| matches!(event.kind.as_str(), "granted" | "presumed" | "claimed")).count();
    let is_whole = record.history_dropped == 0 && u32::try_from(grants) == Ok(record.attempt);
    let (first, last) = (record.history.first()?, record.history.last()?);
    (is_whole && matches!(first.kind.as_str(), "granted" | "presumed"))
        .then_some(Period { from_ms: first.at_unix_ms, to_ms: last.at_unix_ms })
}

pub(super) fn envelope(response: &Response) -> v1::Envelope {
    let envelope = match response {
        Response::Lost { effect } => sealed(200).header("holdfast-effect", effect.clone()),
        Response::Known { status, body } if body.is_empty() => Envelope::new(*status, ""),
        Response::Known { status, body } => {
            let is_json = serde_json::from_str::<serde::de::IgnoredAny>(body).is_ok();
            let content_type = if is_json { "application/json" } else { "text/plain; charset=utf-8" };
            Envelope::new(*status, body.clone()).header("content-type", content_type)
        }
    };
    let headers = envelope.headers.into_iter().map(|(name, value)| v1::Header { name, value });
    v1::Envelope { status: envelope.status.into(), headers: headers.collect(), body: envelope.body }
}
