//! `Reserve`, from the call to the grant that is returned. The functions stand in the order of its steps: find where the
//! key is served, wait for a running attempt, read, decide, admit, commit, revalidate (R8), sign.

use std::time::Duration;

use bytes::Bytes;
use holdfast_client::keys::KeyKind;

use crate::clock::{self, Monotonic};
use crate::ids::{FingerprintMethod, Nonce, RecordKey, TenantId};
use crate::limits;
use crate::multi_region::attempt::{GrantName, GrantScope};
use crate::multi_region::registration::Origin;
use crate::multi_region::route::LocalReason;
use crate::multi_region::state::EarlierEpochs;
use crate::policy::{Consistency, FailMode};
use crate::region::admission::client_anomalies::KeyUse;
use crate::region::admission::quotas::{self, AdmissionDecision, KeyLimits};
use crate::region::admission::rate_limit::{self};
use crate::region::calls::{ClientGrant, Located, ReserveCall, ReserveOutcome};
use crate::region::failure::{
    Cause, Certainty, Failure, InvalidInput, LONGEST_RETRY, RETRY, overloaded, unexpected_reply,
};
use crate::region::keys::KeyService;
use crate::region::keys::leader_call::{KeyView, LeaderCall};
use crate::region::keys::replays::{GrantPolicy, reserve_command};
use crate::region::keys::revalidation::{CallTimes, GrantValidity};
use crate::region::keys::routing::Routed;
use crate::region::keys::token_signer::GrantLocation;
use crate::reservation::command::Doubt;
use crate::reservation::record::GrantTerms;
use crate::reservation::reply::Grant;
use crate::reservation::{KeyReply, Record};
use crate::telemetry::metrics::{self, Overload};
use crate::time::LogTime;

/// Outcome of a `Reserve` on the leader.
pub(crate) enum Reserved {
    /// A valid grant, with its times.
    Granted(Box<Grant>, GrantValidity),
    /// Any other outcome.
    Other(ReserveOutcome),
    /// The key is registered in another home.
    Elsewhere(Origin),
}

/// What the leader needs of a `Reserve` beside its call.
struct ReserveTerms<'a> {
    policy: GrantPolicy,
    /// A new grant warns of a possible duplicate in any case.
    is_flagged: bool,
    limits: &'a KeyLimits,
    /// Why the policies cannot be read. Then no new grant is made.
    policy_error: Option<&'a Failure>,
    /// The deadline of the call.
    until: Monotonic,
}

impl KeyService {
    /// Reserves a key. Any node returns the response of a completed key, whether it leads the partition or not. `until`
    /// bounds how long the call waits until this node serves a partition that it has begun to lead.
    ///
    /// # Errors
    /// If there is no outcome. The failure says whether it is definite.
    pub async fn reserve(&self, call: &ReserveCall, until: Monotonic) -> Result<Located<ReserveOutcome>, Failure> {
        let located = self.route_and_reserve(call, until).await?;
        self.record_outcome(call, &located.outcome);
        Ok(located)
    }

    async fn route_and_reserve(
        &self,
        call: &ReserveCall,
        until: Monotonic,
    ) -> Result<Located<ReserveOutcome>, Failure> {
        let (partition, fixed) = (self.partitions.of(&call.key)?, self.config.home_of(&call.key, until).await?);
        let (policy, limits, policy_error) = self.reserve_policy(call);
        let (mut has_waited, mut named) = (false, None);
        for _ in 0..limits::MAX_RESERVE_RETRIES {
            let placement = partition.place(&call.key, &fixed, named.as_ref())?;
            let (mut served, is_flagged) = match partition.route_reserve(call, &placement, &policy, until).await? {
                Routed::Answered(outcome, epoch) => {
                    return Ok(Located { outcome, location: partition.location(placement.home, epoch) });
                }
                Routed::Here { served, .. } if partition.is_misplaced(&call.key, &served.home, &served.past) => {
                    continue;
                }
                Routed::Here { served, is_flagged } => (served, is_flagged),
            };
            self.wait_for_cluster_key(until).await;
            check_key_time(&call.key, partition.group.state().log_time)?;
            let terms =
                ReserveTerms { policy, is_flagged, limits: &limits, policy_error: policy_error.as_ref(), until };
            match self.reserve_or_wait(call, &mut served, &terms).await {
                Ok(Reserved::Elsewhere(origin)) => named = Some(origin),
                Ok(Reserved::Other(outcome)) => return Ok(Located { outcome, location: served.location() }),
                Ok(Reserved::Granted(grant, left)) => {
                    let granted = self.issue_grant(&call.key, *grant, call.nonce.as_ref(), left, &served)?;
                    let outcome = ReserveOutcome::Granted(Box::new(granted));
                    return Ok(Located { outcome, location: served.location() });
                }
                // A region has no home lease for a moment when it begins to act, or while the global group elects a
                // leader. It reads a new epoch again.
                Err(Failure::Unavailable { certainty: Certainty::Definite, cause })
                    if !has_waited
                        && (matches!(cause, Cause::EpochChanged { .. })
                            || matches!(cause, Cause::NoHomeLease(_))
                                && Box::pin(served.wait_for_lease(until)).await) =>
                {
                    has_waited = true;
                }
                // A grant that was returned to no call may have ended because an earlier holder completed the key. Then
                // that completion is the outcome.
                Err(failure @ Failure::Unavailable { certainty: Certainty::Indefinite, .. }) => {
                    let epoch = served.scope.epoch();
                    return match partition.replay_regional(call, epoch, policy.terms) {
                        Ok(Some(outcome))
                            if partition.may_answer_from_record(&served.home, call, &policy) == Ok(true) =>
                        {
                            Ok(Located { outcome, location: served.location() })
                        }
                        Ok(_) | Err(_) => Err(failure),
                    };
                }
                Err(failure) => return Err(failure),
            }
        }
        Err(overloaded(Overload::Races))
    }

    /// The terms and limits of a new grant. Policies that cannot be read refuse new grants, not replays.
    fn reserve_policy(&self, call: &ReserveCall) -> (GrantPolicy, KeyLimits, Option<Failure>) {
        let policy = self.config.with_effective_policy(&call.key.tenant, &call.endpoint, |policy, config| {
            let lease_ms = call.lease_ms.unwrap_or(policy.terms.lease_ms);
            let tenant = config.tenants.get(&call.key.tenant).map(|tenant| tenant.limits).unwrap_or_default();
            let limits = KeyLimits { tenant, endpoint: policy.contract.limits.clone() };
            let (terms, consistency) = (GrantTerms { lease_ms, ..policy.terms }, policy.contract.consistency);
            (GrantPolicy { terms, consistency, fails_open: policy.contract.fail == FailMode::Open }, limits)
        });
        match policy {
            Ok((policy, limits)) => (policy, limits, None),
            Err(error) => {
                let terms = self.config.unnamed_severity().terms();
                let policy = GrantPolicy { terms, consistency: Consistency::Local, fails_open: false };
                (policy, KeyLimits::default(), Some(error))
            }
        }
    }

    /// Reserves a key on the leader of its partition. While another attempt is in flight, the call waits as long as it
    /// allows. Only calls that wait take a place; without a free one a call returns `InProgress` at once.
    async fn reserve_or_wait(
        &self,
        call: &ReserveCall,
        served: &mut LeaderCall<'_>,
        terms: &ReserveTerms<'_>,
    ) -> Result<Reserved, Failure> {
        let mut confirmed = None;
        if call.wait.is_zero() {
            return self.decide_and_commit(call, served, terms, &mut confirmed).await;
        }
        let until = call.received.plus(call.wait);
        let mut permit = None;
        loop {
            let mut notified = std::pin::pin!(served.partition.slot.watchers.notifier(&call.key).notified());
            // Registered before the state is read, so that no change in between is missed.
            notified.as_mut().enable();
            let reserved = self.decide_and_commit(call, served, terms, &mut confirmed).await?;
            let left = until.since(clock::monotonic());
            match &reserved {
                Reserved::Other(ReserveOutcome::InProgress { .. }) if !left.is_zero() => {}
                Reserved::Other(_) | Reserved::Granted(..) | Reserved::Elsewhere(_) => return Ok(reserved),
            }
            if permit.is_none() {
                permit = served.partition.wait_permits.try_acquire(&call.key.tenant);
            }
            if permit.is_none() {
                metrics::count_overload(Overload::Waiters);
                return Ok(reserved);
            }
            // A registration that waited would keep its home's later votes from ending.
            served.registration = None;
            // After a notification or a timeout alike, the state is read again.
            let _ = tokio::time::timeout(left, notified).await;
            confirmed = None;
        }
    }

    /// Reserves a key without waiting for other attempts. `confirmed` is a moment at which this node was confirmed as
    /// the leader: the applied state is at least as new.
    async fn decide_and_commit(
        &self,
        call: &ReserveCall,
        served: &mut LeaderCall<'_>,
        terms: &ReserveTerms<'_>,
        confirmed: &mut Option<Monotonic>,
    ) -> Result<Reserved, Failure> {
        let partition = served.partition;
        // Counts against the limits until the entry is applied, and with the stored records from then on.
        let mut _pending = None;
        for _ in 0..limits::MAX_RESERVE_RETRIES {
            served.check_term()?;
            let is_recent =
                confirmed.is_some() || call.seen_position.is_none_or(|seen| seen <= partition.group.position());
            let own = partition.read(partition.group.record(&call.key))?;
            let Some(KeyView { answer_record, earlier_epochs, tokens }) =
                served.read_key(&call.key, own.as_ref()).await?
            else {
                continue;
            };
            let record = answer_record.or(own);
            let doubt = terms.doubt(earlier_epochs);
            let command = reserve_command(call, record.as_ref(), (served.scope.epoch(), terms.policy.terms), doubt);
            if served.has_expired(call, record.as_ref(), earlier_epochs, &tokens)? {
                return Ok(Reserved::Other(ReserveOutcome::Expired));
            }
            let preview = partition.group.preview(&call.key, &call.endpoint, record.as_ref(), &command);
            let preview = partition.read(preview)?;
            // A completed key stays completed. Any other state may have changed under a newer leader that this node has
            // not seen yet.
            let is_new = record.is_none() && tokens.is_empty();
            let is_bound = record.as_ref().is_some_and(Record::is_bound);
            let is_final = is_recent && record.is_some_and(|record| record.answer.is_some());
            let now = clock::monotonic();
            let (reply, led_at) = match preview {
                Some(reply) if is_final || confirmed.is_some() => (reply, confirmed.unwrap_or(now)),
                Some(_) => {
                    Box::pin(served.confirm_read()).await?;
                    *confirmed = Some(now);
                    continue;
                }
                None if call.only_compares && !is_bound => {
                    return Err(Failure::OtherMethod(FingerprintMethod::OPAQUE));
                }
                None => {
                    let admitted = self.admit(call, served, terms, is_new);
                    // A newer leader may have granted the key, and no limit applies to a known key. So leadership is
                    // confirmed before a refusal.
                    if matches!(admitted, Ok(AdmissionDecision::Refused { .. }) | Err(Failure::Invalid(_)))
                        && confirmed.is_none()
                    {
                        Box::pin(served.confirm_read()).await?;
                        *confirmed = Some(now);
                        continue;
                    }
                    _pending = match admitted? {
                        AdmissionDecision::Admitted(pending) => pending,
                        AdmissionDecision::Refused { limit, quota, retry_after } => {
                            return Ok(Reserved::Other(ReserveOutcome::Limited { limit, quota, retry_after }));
                        }
                    };
                    if served.needs_registration() {
                        if let Some(origin) = Box::pin(served.register(&call.key, terms.until)).await? {
                            return Ok(Reserved::Elsewhere(origin));
                        }
                        // The voters may have raised doubt, and a grant is proposed right after its read (R15).
                        *confirmed = None;
                        continue;
                    }
                    let reply = served.propose(&call.key, command.kind, Bytes::new()).await;
                    served.registration = None;
                    (reply?, now)
                }
            };
            let times = CallTimes { received: call.received, led_at, until: response_deadline(call) };
            if let Some(reserved) = served.convert_reply(call, terms, &tokens, reply, times).await? {
                return Ok(reserved);
            }
        }
        Err(overloaded(Overload::Races))
    }

    /// The checks for a new grant.
    fn admit(
        &self,
        call: &ReserveCall,
        served: &LeaderCall<'_>,
        terms: &ReserveTerms<'_>,
        is_new: bool,
    ) -> Result<AdmissionDecision<'_>, Failure> {
        if let Some(error) = terms.policy_error {
            return Err(error.clone());
        }
        served.recheck_scope(call, terms)?;
        self.admit_grant(served, &call.key.tenant)?;
        if is_new {
            self.admission.admit_new_key(call, &self.config.cluster_config(), terms.limits, served.partition)
        } else {
            Ok(AdmissionDecision::Admitted(None))
        }
    }

    /// The checks for every new grant, which no other call needs: home lease, replication lag, free disk space, held
    /// keys, cluster key.
    pub(crate) fn admit_grant(&self, served: &LeaderCall<'_>, tenant: &TenantId) -> Result<(), Failure> {
        if let Some(view) = served.lease_view() {
            served.leader.admit(&served.home, served.scope.epoch(), view.replication_limits())?;
        }
        self.admission.check_room(&served.leader, tenant)?;
        if self.tokens.current_key().is_none() {
            return Err(Cause::NotApplied("the cluster key".to_owned()).definite());
        }
        Ok(())
    }

    /// Signs the token of a grant, and returns the grant as its client gets it.
    pub(crate) fn issue_grant(
        &self,
        key: &RecordKey,
        mut grant: Grant,
        nonce: Option<&Nonce>,
        left: GrantValidity,
        served: &LeaderCall<'_>,
    ) -> Result<ClientGrant, Failure> {
        // Without the data of its checkpoint, the holder may repeat the steps before it.
        let has_data = served.partition.decrypt_checkpoint(key, &mut grant.checkpoint);
        grant.possible_duplicate |= !has_data.map_err(Failure::into_indefinite)?;
        let partition = served.partition.id();
        let location = GrantLocation { home: &served.home, region: &self.region, partition };
        let token =
            self.tokens.sign(key, &grant, nonce, &location).ok_or_else(|| unexpected_reply(&"no cluster key"))?;
        let in_ms = |left: Duration| u32::try_from(left.as_millis()).unwrap_or(u32::MAX);
        Ok(ClientGrant {
            token,
            fencing: grant.token,
            start_within_ms: in_ms(left.start_within),
            finish_within_ms: in_ms(left.finish_within),
            lease_ms: grant.lease_ms,
            attempt: grant.attempt,
            checkpoint: grant.checkpoint,
            possible_duplicate: grant.possible_duplicate,
            repeated: grant.repeated,
            fingerprint: grant.fingerprint,
            endpoint: grant.endpoint,
        })
    }

    /// Counts the outcome of a call, and passes it to the detection of clients that misuse keys.
    fn record_outcome(&self, call: &ReserveCall, outcome: &ReserveOutcome) {
        let tenant = &call.key.tenant;
        if let ReserveOutcome::Limited { limit, .. } = outcome {
            metrics::count_limited(tenant, quotas::metric_label(*limit));
        }
        if let Some(seen) = KeyUse::from_outcome(&call.fingerprint, outcome) {
            let subject = rate_limit::RateSubject { tenant, endpoint: &call.endpoint, client: &call.client_version };
            let _alarm = self.anomaly_detector.observe(subject, seen, clock::monotonic());
        }
    }
}

impl ReserveTerms<'_> {
    /// What apply has to assume of earlier epochs.
    fn doubt(&self, past: EarlierEpochs) -> Doubt {
        match past {
            EarlierEpochs::Settled if !self.is_flagged => Doubt::Settled,
            EarlierEpochs::Settled | EarlierEpochs::Lost => Doubt::Lost,
            EarlierEpochs::Unsettled if self.policy.fails_open => Doubt::UnsettledFailOpen,
            EarlierEpochs::Unsettled => Doubt::UnsettledFailClosed,
        }
    }
}

impl LeaderCall<'_> {
    /// Whether the key is at or below the global horizon: all regions have removed such keys, and this one may never
    /// have had it. `tokens` are the grants in the merged record, read before this: either the record still existed, or
    /// the horizon shows that it was removed.
    fn has_expired(
        &self,
        call: &ReserveCall,
        record: Option<&Record>,
        earlier_epochs: EarlierEpochs,
        tokens: &[GrantName],
    ) -> Result<bool, Failure> {
        // A grant of an earlier, settled epoch without an answer does not count: other regions may have granted the key
        // since, and removed it. The key is treated as if this record had been removed too.
        let is_outdated = |own: &Record| {
            own.answer.is_none()
                && earlier_epochs == EarlierEpochs::Settled
                && own.last_token().is_some_and(|last| last.epoch < self.scope.epoch())
        };
        match self.partition.shared_view(&self.home) {
            Some(view) if tokens.is_empty() && record.is_none_or(is_outdated) => {
                view.has_passed_horizon(&call.key, &self.home, &call.endpoint)
            }
            Some(_) | None => Ok(false),
        }
    }

    /// Refuses a new `local` grant if the key is no longer `local`. The grant that this region answered for may have
    /// ended while the call waited; the next grant may then belong to the acting region, or need the flag.
    fn recheck_scope(&self, call: &ReserveCall, terms: &ReserveTerms<'_>) -> Result<(), Failure> {
        if self.scope != GrantScope::Local {
            return Ok(());
        }
        match self.partition.local_reason(call, &self.home, &terms.policy)? {
            Some(LocalReason::Endpoint) => Ok(()),
            Some(LocalReason::NoLeaseHolder) if terms.is_flagged => Ok(()),
            // The router routes the call again.
            Some(LocalReason::NoLeaseHolder) | None => match self.partition.shared_view(&self.home) {
                Some(view) => Err(Failure::OtherRegion { region: view.require_home(&self.home)?.acting }),
                None => Err(Failure::NotLeader { leader: None }),
            },
        }
    }

    /// Converts a reply into the outcome for the caller. `known` are the grants that the merged record had at the
    /// proposal. `None` if the key has to be read again.
    async fn convert_reply(
        &self,
        call: &ReserveCall,
        terms: &ReserveTerms<'_>,
        known: &[GrantName],
        reply: KeyReply,
        times: CallTimes,
    ) -> Result<Option<Reserved>, Failure> {
        let outcome = match reply {
            // The lease of this grant expires as usual.
            KeyReply::Granted(grant) if !self.may_repeat(grant.token) => {
                ReserveOutcome::InProgress { retry_after: self.retry_after(&call.key) }
            }
            KeyReply::Granted(grant) => {
                let left = self.revalidate(&call.key, known, &grant, times).await?;
                self.revalidate_scope(call, &terms.policy, &grant).await?;
                return Ok(Some(Reserved::Granted(grant, left)));
            }
            KeyReply::Replay(answer) => {
                if !self.partition.matches_merged_answer(&call.key, &answer.envelope)? {
                    Box::pin(self.wait_until_replicated(times.until)).await?;
                }
                match self.partition.load_replay(&call.key, &answer)? {
                    None => return Ok(None),
                    Some(replay) => replay,
                }
            }
            KeyReply::Mismatch => ReserveOutcome::Mismatch,
            KeyReply::OtherMethod(method) => return Err(Failure::OtherMethod(method)),
            KeyReply::InProgress => ReserveOutcome::InProgress { retry_after: self.retry_after(&call.key) },
            KeyReply::OutcomeUnknown { attempt, mut checkpoint } => {
                self.partition.decrypt_checkpoint(&call.key, &mut checkpoint)?;
                // Under `global` the next region takes a grant that it lacks for void, and would grant the key (R12).
                Box::pin(self.wait_until_replicated(times.until)).await?;
                ReserveOutcome::OutcomeUnknown { attempt, checkpoint }
            }
            KeyReply::InDoubt => ReserveOutcome::InDoubt { retry_after: self.doubt_retry_after() },
            KeyReply::Superseded { epoch } => ReserveOutcome::Superseded { epoch },
            KeyReply::Expired => ReserveOutcome::Expired,
            KeyReply::Limited(limit) => ReserveOutcome::Limited { limit, quota: None, retry_after: LONGEST_RETRY },
            KeyReply::Raced => return Ok(None),
            KeyReply::Void { open } => return Err(Cause::EpochChanged { open }.definite()),
            other @ (KeyReply::Completed { .. }
            | KeyReply::Released
            | KeyReply::Extended { .. }
            | KeyReply::Checkpointed
            | KeyReply::Claimed(_)
            | KeyReply::NotClaimable(_)
            | KeyReply::Resolved(_)
            | KeyReply::StaleToken(_)
            | KeyReply::Lapsed
            | KeyReply::Voided
            | KeyReply::Ignored) => return Err(unexpected_reply(&other)),
        };
        Ok(Some(Reserved::Other(outcome)))
    }

    /// When to retry a key in doubt. No node knows when the region returns, but the longer it has been away, the longer
    /// it is likely to stay away: callers wait for a tenth of that time.
    fn doubt_retry_after(&self) -> Duration {
        let Some(view) = &self.partition.global_view else { return RETRY };
        let state = view.replica.group().state();
        let ended = state.global_homes.get(&self.home).into_iter().flat_map(|home| &home.ended);
        let since = ended.filter(|ended| ended.lost.is_none()).map(|ended| ended.ended_at).min();
        let away_ms = since.map_or(0, |since| state.log_time.unix_ms().saturating_sub(since.unix_ms()));
        Duration::from_millis((away_ms / 10).min(limits::MAX_DOUBT_RETRY_MS)).max(RETRY)
    }

    fn retry_after(&self, key: &RecordKey) -> Duration {
        let left = self.leader.grant_leases.time_left(key, clock::monotonic()).unwrap_or(RETRY);
        left.clamp(Duration::from_millis(50), LONGEST_RETRY)
    }
}

fn check_key_time(key: &RecordKey, log_time: LogTime) -> Result<(), InvalidInput> {
    let KeyKind::Tagged(tagged) = key.key.kind() else { return Ok(()) };
    let ahead_ms = tagged.unix_ms().saturating_sub(log_time.unix_ms());
    let most_ms = limits::MAX_KEY_TIME_AHEAD_MS;
    if ahead_ms > most_ms { Err(InvalidInput::KeyTimeAhead { ahead_ms, most_ms }) } else { Ok(()) }
}

/// The deadline of a call, which may wait for another attempt.
fn response_deadline(call: &ReserveCall) -> Monotonic {
    call.received.plus(Duration::from_millis(limits::CALL_TIMEOUT_MS).saturating_add(call.wait))
}
