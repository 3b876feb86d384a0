//! The calls on a key that was granted: complete, release, extend, checkpoint, claim, lookup. Each finds the
//! leader that serves the key, proposes its command, and converts the reply. `reserve` has the call that grants keys,
//! `resolve` that of operators.

use std::time::Duration;

use bytes::Bytes;

use crate::base::clock::{self, Monotonic};
use crate::base::ids::{EndpointName, FencingToken, RecordKey, TenantId};
use crate::base::limits;
use crate::region::admission::disk_reads::Queueing;
use crate::region::calls::{
    CheckpointCall, ClaimCall, ClaimOutcome, CompleteCall, CompleteOutcome, ExtendCall, GrantCall, GrantOutcome,
    KeyDetails, Located, LookupCall, ReleaseCall,
};
use crate::region::failure::{Cause, Failure, InvalidInput, RETRY, unexpected_reply};
use crate::region::keys::KeyService;
use crate::region::keys::leader_call::{LeaderCall, region_unreachable};
use crate::region::keys::registration::give_up;
use crate::region::keys::replays::check_reportable;
use crate::region::keys::reserve_checks::check_in_time;
use crate::region::keys::revalidation::CallTimes;
use crate::region::keys::token_signer::VerifyError;
use crate::rules::cluster_config::losses::SEAL_NONCE;
use crate::rules::ending::AfterFailure;
use crate::rules::multi_region::attempt::{GrantName, GrantScope};
use crate::rules::multi_region::placement::Placement;
use crate::rules::multi_region::poll::VoteFailure;
use crate::rules::multi_region::state::EarlierEpochs;
use crate::rules::multi_region::steps::DeadEnd;
use crate::rules::policy::Consistency;
use crate::rules::reservation::KeyReply;
use crate::rules::reservation::command::{ClaimScope, CommandKind, Complete};
use crate::rules::reservation::record::{GrantTerms, Homing, RecordState};
use crate::rules::reservation::reply::CompletionResult;
use crate::rules::reservation::saga_stage::SagaStage;
use crate::storage::codec;
use crate::storage::codec::token::Claims;
use crate::storage::encryption::Vault;

/// Maximum wait for a cluster key that this node has not applied yet.
const KEY_TIMEOUT: Duration = Duration::from_secs(2);

impl KeyService {
    /// Serves a call that names only a key. `until` bounds the wait until this node serves the partition.
    pub(crate) async fn lead_key_call(&self, key: &RecordKey, until: Monotonic) -> Result<LeaderCall<'_>, Failure> {
        let (partition, fixed) = (self.partitions.of(key)?, self.config.home_of(key, until).await?);
        self.admission.reads.read_ahead(partition, key, Queueing::Behind).await?;
        // A new leader knows all `local` grants only once it serves. A follower uses what it has applied.
        let _follows = partition.wait_for_leader(until).await;
        let mut named = None;
        for _ in 0..limits::MAX_RESERVE_RETRIES {
            let placement = partition.place(key, &fixed, named.as_ref())?;
            let mut served = partition.lead_call(&placement, partition.has_local_grant(key)?, until).await?;
            named = Box::pin(served.consult(key, until)).await?;
            if named.is_none() && !partition.is_misplaced(key, &served.home, &served.past) {
                self.wait_for_cluster_key(until).await;
                return Ok(served);
            }
        }
        Err(give_up(named.map_or(DeadEnd::Races, |named| DeadEnd::Votes(VoteFailure::Split(named.home)))))
    }

    /// The same for a call with a token, and the token's claims. Only the token says which home has granted a
    /// registered key, and only the region that made a `local` grant knows it and can end it.
    async fn lead_token_call(
        &self,
        key: &RecordKey,
        (token, verified): (&str, Option<&Claims>),
        until: Monotonic,
    ) -> Result<(LeaderCall<'_>, Claims), Failure> {
        let verify = async || match verified {
            Some(claims) => Ok(claims.clone()),
            None => self.verify_token(key, token, until).await,
        };
        let (partition, fixed) = (self.partitions.of(key)?, self.config.home_of(key, until).await?);
        let is_local = codec::token::is_local(token);
        if !is_local && (partition.global_view.is_none() || key.time_ms().is_some()) {
            let served = partition.lead_call(&Placement::fixed(fixed, key, Homing::Implied), false, until).await?;
            return Ok((served, verify().await?));
        }
        let claims = verify().await?;
        if is_local && claims.region != self.region {
            return Err(Failure::OtherRegion { region: claims.region });
        }
        let served = partition.lead_call(&partition.place_token(key, &fixed, &claims.home), is_local, until).await?;
        let own = served.past.is_registered().then(|| partition.read(partition.group.record(key))).transpose()?;
        if let Some(own) = own.flatten().filter(|own| served.is_of_other_home(key, own)) {
            Box::pin(served.discard(key, &own)).await?;
        }
        Ok((served, claims))
    }

    /// Gives the signer the cluster keys that this node has applied.
    pub(crate) fn refresh_cluster_keys(&self) {
        let state = self.config.client.group().state();
        self.tokens.update_keys(&self.config.vaults.of(&state.cluster_config).signing_keys(&state.cluster_keys));
    }

    /// Waits for the cluster key, if this node has none. One that begins to lead right after its start may apply it a
    /// moment later.
    pub(crate) async fn wait_for_cluster_key(&self, until: Monotonic) {
        if self.tokens.current_key().is_none() {
            let deadline = clock::monotonic().plus(KEY_TIMEOUT).min(until);
            let current = |_: &_| {
                self.refresh_cluster_keys();
                self.tokens.current_key()
            };
            let _current = Box::pin(self.config.client.wait_for(deadline, current)).await;
        }
    }

    /// Verifies a token and returns its claims. Waits for a cluster key that this node may not have applied yet: only a
    /// node that has applied all of them calls a token invalid.
    pub(crate) async fn verify_token(&self, key: &RecordKey, token: &str, until: Monotonic) -> Result<Claims, Failure> {
        let is_verified = |verified: &Result<Claims, VerifyError>| !matches!(verified, Err(VerifyError::NewerKey(_)));
        let verify_with_latest = || {
            self.refresh_cluster_keys();
            self.tokens.verify(key, token)
        };
        let mut verified = self.tokens.verify(key, token);
        if !is_verified(&verified) {
            verified = verify_with_latest();
        }
        if !is_verified(&verified) {
            self.partitions.of(key)?.with_vault(Vault::require_root_key)?;
            let not_applied = || Cause::NotApplied("the cluster key of this token".to_owned()).definite();
            let deadline = clock::monotonic().plus(KEY_TIMEOUT).min(until);
            verified = match Box::pin(self.config.client.confirm_current(deadline)).await.map_err(|_| not_applied())? {
                true => verify_with_latest(),
                false => {
                    let applied = |_: &_| Some(verify_with_latest()).filter(is_verified);
                    Box::pin(self.config.client.wait_for(deadline, applied)).await.ok_or_else(not_applied)?
                }
            };
        }
        verified.map_err(|error| match error {
            VerifyError::Invalid(invalid) => invalid.into(),
            VerifyError::NewerKey(error) => InvalidInput::Token(error.to_string()).into(),
        })
    }

    /// The consistency that the endpoint's policy demands. If policies cannot be read it is `local`, so that the
    /// recorded one applies: nothing is granted then, and completions are accepted.
    fn policy_consistency(&self, tenant: &TenantId, endpoint: &EndpointName) -> Consistency {
        self.config
            .with_effective_policy(tenant, endpoint, |promised, _| promised.contract.consistency)
            .unwrap_or(Consistency::Local)
    }

    /// Determines the consistency for a call that names only a key: its endpoint is that of the regional record.
    pub(super) fn resolve_key_consistency(&self, served: &mut LeaderCall<'_>, key: &RecordKey) -> Result<(), Failure> {
        let partition = served.partition;
        if partition.global_view.is_none() {
            return Ok(());
        }
        let Some(record) = partition.read(partition.group.record(key))? else { return Ok(()) };
        let required = self.policy_consistency(&key.tenant, &record.endpoint);
        served.resolve_consistency(&key.tenant, &record.endpoint, required)
    }

    /// Completes a grant: stores its response.
    ///
    /// # Errors
    /// If there is no outcome. The failure says whether it is definite.
    pub(crate) async fn complete(
        &self,
        call: &CompleteCall,
        until: Monotonic,
    ) -> Result<Located<CompleteOutcome>, Failure> {
        let (mut served, claims) = self.lead_token_call(&call.key, (&call.token, call.claims.as_ref()), until).await?;
        let envelope = self.filter_completion(call, &claims)?;
        let (bytes, digest) = served.partition.with_vault(|vault| vault.store_envelope(&call.key, &envelope))?;
        let Claims { fencing, region, fingerprint, endpoint, policy_revision, nonce, .. } = claims;
        let replicated = served.partition.merged_answer(&call.key)?;
        let granted = GrantName::new(fencing, &region);
        // The global group already has this completion. The call is a retry, possibly in a region without a record of
        // the key.
        if let Some((_, answer)) =
            replicated.as_ref().filter(|(token, answer)| *token == granted && answer.envelope == digest)
        {
            let outcome = CompleteOutcome { recorded: CompletionResult::Repeated, expires_at: answer.expires_at };
            return Ok(Located { outcome, location: served.location() });
        }
        // Needed for a grant that this region does not know. Policies that cannot be read never refuse a completion.
        let policy = self.config.with_effective_policy(&call.key.tenant, &endpoint, |policy, _| {
            (policy.terms, policy.contract.consistency)
        });
        let (terms, consistency) =
            policy.unwrap_or_else(|_| (self.config.unnamed_severity().terms(), Consistency::Local));
        served.resolve_consistency(&call.key.tenant, &endpoint, consistency)?;
        let complete = Complete {
            token: fencing,
            fingerprint,
            endpoint,
            nonce,
            terms: GrantTerms { policy_revision, ..terms },
            envelope: digest,
            retention_ms: call.retention_ms,
            answered_elsewhere: replicated.is_some(),
            failure: call.envelope.failure(),
        };
        let proposed = clock::monotonic();
        let reply = served.propose(&call.key, CommandKind::Complete(Box::new(complete)), bytes).await?;
        let KeyReply::Completed { recorded, expires_at } = reply else { return Err(reply_error(&reply)) };
        if served.lease_view().is_some() {
            let now = clock::monotonic();
            served.leader.lags.hurry(self.partitions.len(), now.since(proposed), now);
        }
        served.wait_until_replicated(until).await?;
        Ok(Located { outcome: CompleteOutcome { recorded, expires_at }, location: served.location() })
    }

    async fn change_grant(
        &self,
        call: &GrantCall,
        until: Monotonic,
        kind: impl FnOnce(FencingToken) -> CommandKind,
    ) -> Result<Located<GrantOutcome>, Failure> {
        let (mut served, claims) = self.lead_token_call(&call.key, (&call.token, None), until).await?;
        let mut kind = kind(claims.fencing);
        let consistency = self.policy_consistency(&call.key.tenant, &claims.endpoint);
        served.resolve_consistency(&call.key.tenant, &claims.endpoint, consistency)?;
        if claims.fencing.epoch != served.scope.epoch() {
            served.import_grants(&call.key).await?;
            served.require_known_grant(&call.key, claims.fencing)?;
            // A region that has taken over counts the lease that it knows, not one that is extended here now.
            if matches!(kind, CommandKind::Extend { .. }) && !served.confirm_sole_acting(until).await {
                return Err(region_unreachable(
                    "another region may act for the key's home by now: retry here or there",
                ));
            }
        }
        // Right before the proposal: a data key may be retired while the call waits.
        if let CommandKind::Checkpoint { checkpoint, .. } = &mut kind {
            checkpoint.stored_at = served.partition.group.state().log_time;
            *checkpoint = served.partition.with_vault(|vault| vault.store_checkpoint(&call.key, checkpoint))?;
        }
        #[expect(clippy::wildcard_enum_match_arm, reason = "every other reply is an error")]
        let outcome = match served.propose(&call.key, kind, Bytes::new()).await? {
            KeyReply::StaleToken(state) => GrantOutcome::StaleToken(state),
            KeyReply::Released | KeyReply::Extended { .. } | KeyReply::Checkpointed => GrantOutcome::Done,
            reply => return Err(reply_error(&reply)),
        };
        served.wait_until_replicated(until).await?;
        Ok(Located { outcome, location: served.location() })
    }

    /// Releases a grant, since nothing was executed.
    ///
    /// # Errors
    /// If there is no outcome. The failure says whether it is definite.
    pub(crate) async fn release(&self, call: &ReleaseCall, until: Monotonic) -> Result<Located<GrantOutcome>, Failure> {
        self.change_grant(&call.0, until, |token| CommandKind::Release { token }).await
    }

    /// Restarts the lease of a grant.
    ///
    /// # Errors
    /// If there is no outcome. The failure says whether it is definite.
    pub(crate) async fn extend(&self, call: &ExtendCall, until: Monotonic) -> Result<Located<GrantOutcome>, Failure> {
        let (lease_ms, cause, has_ended) = (call.lease_ms, call.cause.clone(), call.has_ended);
        self.change_grant(&call.grant, until, |token| CommandKind::Extend { token, lease_ms, cause, has_ended }).await
    }

    /// Stores a checkpoint.
    ///
    /// # Errors
    /// If there is no outcome. The failure says whether it is definite.
    pub(crate) async fn checkpoint(
        &self,
        call: &CheckpointCall,
        until: Monotonic,
    ) -> Result<Located<GrantOutcome>, Failure> {
        let mut checkpoint = call.checkpoint.clone();
        let command = |token| {
            let stage = SagaStage::of(token, &checkpoint.name, &checkpoint.data);
            checkpoint.saga_stage = stage.map(|stage| Box::new(SagaStage { is_kept: true, ..stage }));
            CommandKind::Checkpoint { token, checkpoint }
        };
        self.change_grant(&call.grant, until, command).await
    }

    /// Claims a key whose attempt ended without an outcome.
    ///
    /// # Errors
    /// If there is no outcome. The failure says whether it is definite.
    pub(crate) async fn claim(&self, call: &ClaimCall, until: Monotonic) -> Result<Located<ClaimOutcome>, Failure> {
        let scope = if call.include_released { ClaimScope::Unfinished } else { ClaimScope::Lapsed };
        let mut served = self.lead_key_call(&call.key, until).await?;
        self.check_move(&call.key, call.nonce.as_ref())?;
        let is_seal = call.nonce.as_ref().is_some_and(|nonce| nonce.as_bytes() == SEAL_NONCE);
        if !is_seal && self.clients_ahead.awaits_operator(&call.key.tenant, served.partition) {
            let why = "the cluster may have lost the outcome of this key: claim it after `holdfast ctl accept-loss`";
            return Err(Cause::other(why, Duration::from_millis(limits::LOSS_RETRY_MS)).definite());
        }
        if let Err(refused) = self.admit_grant(&served, &call.key) {
            if !served.wait_for_lease(until).await {
                return Err(refused);
            }
            self.admit_grant(&served, &call.key)?;
        }
        if served.needs_registration() && served.partition.merged_answer(&call.key)?.is_some() {
            let outcome = ClaimOutcome::NotClaimable(RecordState::Completed);
            return Ok(Located { outcome, location: served.location() });
        }
        // A claim costs as much as a new grant. Without a limit, the claims of a backlog delay each other until every
        // one is granted after its worker has left, and its key is held again. The key's endpoint may not be known yet.
        let permit = self.enter_gate(&served, &call.key.tenant, self.config.unnamed_severity())?;
        if served.needs_registration() {
            served.register(&call.key, until).await?;
        }
        let known = served.import_grants(&call.key).await?;
        if known.earlier_epochs == EarlierEpochs::Unsettled {
            return Err(region_unreachable(
                "an unreachable region may have granted the key last: claim it when that region is back",
            ));
        }
        self.resolve_key_consistency(&mut served, &call.key)?;
        // The completion of a `local` key in another region is not imported, so the regional record does not show it.
        if known.answer_record.is_some() && served.scope == GrantScope::Local {
            let outcome = ClaimOutcome::NotClaimable(RecordState::Completed);
            return Ok(Located { outcome, location: served.location() });
        }
        let worker = call.worker.as_str().into();
        let kind = CommandKind::Claim { scope, nonce: call.nonce.clone(), lease_ms: call.lease_ms, worker };
        check_in_time(until)?;
        let led_at = clock::monotonic();
        let reply = served.propose(&call.key, kind, Bytes::new()).await?;
        permit.committed(clock::monotonic());
        #[expect(clippy::wildcard_enum_match_arm, reason = "every other reply is an error")]
        let outcome = match reply {
            // Another region may have voided this grant (R9), so no worker gets it again. It ends with its lease.
            KeyReply::Claimed(grant) if !served.may_repeat(grant.token) => {
                ClaimOutcome::NotClaimable(RecordState::InProgress)
            }
            KeyReply::Claimed(grant) => {
                let times = CallTimes { received: call.received, led_at, until };
                let left = served.revalidate(&call.key, &known.tokens, &grant, times).await?;
                let granted =
                    self.issue_grant(&call.key, *grant, (call.nonce.as_ref(), AfterFailure::Held), left, &served)?;
                ClaimOutcome::Claimed(Box::new(granted))
            }
            KeyReply::NotClaimable(state) => {
                check_reportable(state, known.earlier_epochs)?;
                ClaimOutcome::NotClaimable(state)
            }
            KeyReply::Limited(limit) => ClaimOutcome::Limited(limit),
            reply => return Err(reply_error(&reply)),
        };
        Ok(Located { outcome, location: served.location() })
    }

    /// Returns what is known of a key. `None` if it has no record.
    ///
    /// # Errors
    /// If the partition is not served here, or another region may have a later state.
    pub(crate) async fn lookup(
        &self,
        call: &LookupCall,
        until: Monotonic,
    ) -> Result<Located<Option<KeyDetails>>, Failure> {
        let mut served = self.lead_key_call(&call.0, until).await?;
        let found = served.lookup(&call.0).await?;
        let outcome = found.map(|found| {
            let is_open = [RecordState::InProgress, RecordState::OutcomeUnknown].contains(&found.state);
            let check = is_open.then(|| self.config.check_of(&call.0.tenant, &found.endpoint)).flatten();
            KeyDetails { other_caller: self.other_callers.of_key(&call.0), check, ..found }
        });
        let is_free = outcome.as_ref().is_none_or(|found| found.state.is_free());
        if is_free && !served.confirm_sole_acting(until).await {
            return Err(region_unreachable(
                "another region may act for the home by now, and have granted the key: retry",
            ));
        }
        self.resolve_key_consistency(&mut served, &call.0)?;
        served.wait_until_replicated(until).await?;
        Ok(Located { outcome, location: served.location() })
    }
}

/// Converts a reply that is no outcome of the command: its epoch is not open any more, another region registers the key,
/// or the program is wrong.
pub(super) fn reply_error(reply: &KeyReply) -> Failure {
    if let KeyReply::Void { open } = reply {
        Cause::EpochChanged { open: *open }.definite()
    } else if *reply == KeyReply::Raced {
        Cause::other("another region registers the key at the same time: retry", RETRY).definite()
    } else {
        unexpected_reply(reply)
    }
}
