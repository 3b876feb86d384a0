//! What the steps of a `Reserve` check and convert: the terms of its policy, admission, expiry, and the outcome that a
//! reply stands for. `reserve` has their order.

use std::num::NonZeroU32;
use std::time::Duration;

use holdfast_client::keys::{KeyKind, OBSERVED_PREFIX};

use crate::base::clock::{self, Monotonic};
use crate::base::ids::{Nonce, RecordKey, TenantId};
use crate::base::limits;
use crate::base::telemetry::metrics::Overload;
use crate::base::time::LogTime;
use crate::region::admission::overload::GrantPermit;
use crate::region::admission::quotas::{AdmissionDecision, KeyLimits};
use crate::region::calls::{ClientGrant, ReserveCall, ReserveOutcome};
use crate::region::failure::{Cause, Failure, InvalidInput, LONGEST_RETRY, RETRY, overloaded, unexpected_reply};
use crate::region::keys::KeyService;
use crate::region::keys::leader_call::LeaderCall;
use crate::region::keys::replays::{GrantPolicy, is_sealed};
use crate::region::keys::revalidation::{CallTimes, GrantValidity};
use crate::region::keys::token_signer::GrantLocation;
use crate::rules::cluster_config::tenant_move;
use crate::rules::ending::AfterFailure;
use crate::rules::multi_region::attempt::{GrantName, GrantScope};
use crate::rules::multi_region::route::LocalReason;
use crate::rules::multi_region::state::EarlierEpochs;
use crate::rules::policy::{Consistency, FailMode, Severity};
use crate::rules::reservation::command::Doubt;
use crate::rules::reservation::pause::Worker;
use crate::rules::reservation::record::{GrantTerms, OnLapse};
use crate::rules::reservation::reply::{Grant, Limit};
use crate::rules::reservation::{KeyReply, Record};
use crate::storage::encryption::Vault;

/// The terms and limits of a new grant.
pub(super) struct ReserveTerms {
    pub(super) policy: GrantPolicy,
    limits: KeyLimits,
    severity: Severity,
    after_failure: AfterFailure,
    /// A held key with the checkpoint of a saga is granted to its retry.
    pub(super) resumes_sagas: bool,
    /// The policy keeps all but the status of a response out of the store, so the path of the request stays out too.
    pub(super) is_outcome_only: bool,
    /// The endpoint has a check.
    has_check: bool,
    /// Why the policies cannot be read. Then no new grant is made.
    policy_error: Option<Box<Failure>>,
}

impl KeyService {
    /// The terms of a call. Policies that cannot be read refuse new grants, not replays.
    pub(super) fn reserve_terms(&self, call: &ReserveCall) -> ReserveTerms {
        let terms = self.config.with_reserve_policy(call, |named, config| {
            let lease_ms = call.lease_ms.unwrap_or(named.terms.lease_ms);
            let tenant = config.tenants.get(&call.key.tenant).map(|tenant| tenant.limits).unwrap_or_default();
            let limits = KeyLimits { tenant, endpoint: named.contract.limits.clone() };
            let severity = named.contract.severity;
            let after_failure = AfterFailure::of(named.terms.on_lapse, named.holds_by_default, call.is_repeatable);
            // An observed key stands for no effect. If it were held, it would wait for an operator.
            let is_repeated = (call.is_repeatable || is_observed(&call.key)) && named.holds_by_default;
            let on_lapse = if is_repeated { OnLapse::Regrant } else { named.terms.on_lapse };
            let policy = GrantPolicy {
                terms: GrantTerms { lease_ms, on_lapse, ..named.terms },
                consistency: named.contract.consistency,
                fails_open: named.contract.fail == FailMode::Open,
            };
            ReserveTerms {
                policy,
                limits,
                severity,
                after_failure,
                resumes_sagas: named.holds_by_default,
                is_outcome_only: named.contract.response_filter.outcome_only,
                has_check: named.contract.check.is_some(),
                policy_error: None,
            }
        });
        terms.unwrap_or_else(|error| {
            let severity = self.config.unnamed_severity();
            let terms = severity.terms();
            let policy = GrantPolicy { terms, consistency: Consistency::Local, fails_open: false };
            ReserveTerms {
                policy,
                limits: KeyLimits::default(),
                severity,
                after_failure: AfterFailure::Held,
                resumes_sagas: false,
                is_outcome_only: true,
                has_check: false,
                policy_error: Some(Box::new(error)),
            }
        })
    }

    /// The checks for a new grant. A call that has its `permit` from before its votes is not refused for delay any more.
    pub(super) fn admit(
        &self,
        call: &ReserveCall,
        served: &LeaderCall<'_>,
        terms: &ReserveTerms,
        is_new: bool,
        permit: &mut Option<GrantPermit>,
    ) -> Result<AdmissionDecision<'_>, Failure> {
        if let Some(error) = &terms.policy_error {
            return Err(Failure::clone(error));
        }
        self.check_move(&call.key, call.nonce.as_ref())?;
        served.recheck_scope(call, terms)?;
        self.admit_grant(served, &call.key)?;
        let leads = self.partitions.iter().map(|partition| partition.slot.is_serving());
        if let Some(Err(retry_after)) =
            self.worker_of(call).map(|worker| self.admission.pauses.check(call, worker, leads))
        {
            return Ok(AdmissionDecision::Refused { limit: Limit::Paused, quota: None, retry_after });
        }
        // After the home lease, so that a region that is cut off says so, and before the rates, which count the key.
        if permit.is_none() {
            *permit = Some(self.enter_gate(served, &call.key.tenant, terms.severity)?);
        }
        if is_new {
            self.admission.admit_new_key(call, &self.config.cluster_config(), &terms.limits, served.partition)
        } else {
            Ok(AdmissionDecision::Admitted(None))
        }
    }

    /// The worker that a grant records. A replica of an older program would drop it, and so differ from the others.
    pub(super) fn worker_of(&self, call: &ReserveCall) -> Option<Worker> {
        let is_known = !call.worker.is_empty() && self.config.cluster_config().version.keeps_work();
        is_known.then(|| Worker(NonZeroU32::new(crc32c::crc32c(call.worker.as_bytes())).unwrap_or(NonZeroU32::MIN)))
    }

    /// Refuses a grant if the move of its tenant does not allow this caller.
    pub(super) fn check_move(&self, key: &RecordKey, nonce: Option<&Nonce>) -> Result<(), InvalidInput> {
        let config = self.config.cluster_config();
        let last_move = config.tenants.get(&key.tenant).and_then(|tenant| tenant.last_move.as_ref());
        tenant_move::check_caller(last_move, nonce)
            .map_err(|refusal| InvalidInput::TenantMove { tenant: key.tenant.to_string(), refusal })
    }

    /// Takes a place among the grants in the making, unless they are delayed too much and the tenant has a part in that.
    pub(super) fn enter_gate(
        &self,
        served: &LeaderCall<'_>,
        tenant: &TenantId,
        severity: Severity,
    ) -> Result<GrantPermit, Failure> {
        let view = served.partition.global_view.as_ref().filter(|_| served.needs_registration());
        let gate = if view.is_some() { &served.leader.voted_grants } else { &served.leader.regional_grants };
        // One period of batches is no delay, or refusals of the lowest severity would cause further refusals.
        let round_trip = || {
            let to_voters = view.and_then(|view| view.replica.group().round_trip());
            to_voters.unwrap_or_default() + served.partition.group.batch_period()
        };
        let (demand, now) = (&self.admission.demand, clock::monotonic());
        let permit = gate.enter(severity, self.partitions.len(), round_trip, now);
        let permit = permit.or_else(|| demand.is_modest(tenant).then(|| gate.enter_anyway(now)));
        demand.count(tenant, permit.is_some());
        self.admission.shedding.count(permit.as_ref().is_some_and(|permit| !permit.is_delayed));
        permit.ok_or_else(|| overloaded(Overload::Delay))
    }

    /// The checks for every new grant, which no other call needs: home lease, replication lag, free disk space, keys
    /// in progress, root key, erasures, cluster key.
    pub(crate) fn admit_grant(&self, served: &LeaderCall<'_>, key: &RecordKey) -> Result<(), Failure> {
        if let Some(view) = served.lease_view() {
            served.leader.admit(&served.home, served.scope.epoch(), view.replication_limits())?;
        }
        self.admission.check_room(&served.leader, &key.tenant)?;
        served.partition.with_vault(Vault::require_root_key)?;
        let state = served.partition.group.state();
        if state.clock_held && served.partition.with_vault(|vault| Ok(vault.is_erased(key, state.log_time)))? {
            let why = "log time is behind the clock, so a running erasure would erase this key's response too: check the \
                       clock, and that the data is no older copy, then run `holdfast ctl clock accept`";
            return Err(Cause::other(why, LONGEST_RETRY).definite());
        }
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
        (nonce, of_policy): (Option<&Nonce>, AfterFailure),
        left: GrantValidity,
        served: &LeaderCall<'_>,
    ) -> Result<ClientGrant, Failure> {
        // Without the data of its checkpoint, the holder may repeat the steps before it.
        let has_data = served.partition.decrypt_checkpoint(key, &mut grant.checkpoint);
        grant.possible_duplicate |= !has_data.map_err(Failure::into_indefinite)?;
        let partition = served.partition.id();
        let location = GrantLocation { home: &served.home, region: &self.region, partition };
        // The key keeps the hold of an earlier grant.
        let after_failure = match (grant.holds, of_policy) {
            _ if is_observed(key) => of_policy,
            (false, _) => AfterFailure::Repeated,
            (true, AfterFailure::Stored) => AfterFailure::Stored,
            (true, AfterFailure::Held | AfterFailure::Repeated) => AfterFailure::Held,
        };
        let token = self
            .tokens
            .sign(key, &grant, (nonce, after_failure), &location)
            .ok_or_else(|| unexpected_reply(&"no cluster key"))?;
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
            holds: grant.holds,
            repeated: grant.repeated,
            fingerprint: grant.fingerprint,
            endpoint: grant.endpoint,
        })
    }
}

impl LeaderCall<'_> {
    /// What apply has to assume of earlier epochs. A client that has seen entries which are lost may have executed any key.
    pub(super) fn doubt(&self, terms: &ReserveTerms, past: EarlierEpochs, is_client_ahead: bool) -> Doubt {
        match past {
            EarlierEpochs::Settled if !self.is_flagged && !is_client_ahead => Doubt::Settled,
            EarlierEpochs::Settled | EarlierEpochs::Lost => Doubt::Lost,
            EarlierEpochs::Unsettled if terms.policy.fails_open => Doubt::UnsettledFailOpen,
            EarlierEpochs::Unsettled => Doubt::UnsettledFailClosed,
        }
    }

    /// Whether the key is at or below the global horizon: all regions have removed such keys, and this one may never
    /// have had it. `tokens` are the grants in the merged record, read before this: either the record still existed, or
    /// the horizon shows that it was removed.
    pub(super) fn has_expired(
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
    fn recheck_scope(&self, call: &ReserveCall, terms: &ReserveTerms) -> Result<(), Failure> {
        if self.scope != GrantScope::Local {
            return Ok(());
        }
        match self.partition.local_reason(call, &self.home, &terms.policy)? {
            Some(LocalReason::Endpoint) => Ok(()),
            Some(LocalReason::NoLeaseHolder) if self.is_flagged => Ok(()),
            // The router routes the call again.
            Some(LocalReason::NoLeaseHolder) | None => match self.partition.shared_view(&self.home) {
                Some(view) => Err(Failure::OtherRegion { region: view.require_home(&self.home)?.acting }),
                None => Err(Failure::NotLeader { leader: None }),
            },
        }
    }

    /// Converts a reply into the outcome for the caller. `known` are the grants that the merged record had at the
    /// proposal. `None` if the key has to be read again.
    pub(super) async fn convert_reply(
        &self,
        service: &KeyService,
        call: &ReserveCall,
        terms: &ReserveTerms,
        known: &[GrantName],
        reply: KeyReply,
        times: CallTimes,
    ) -> Result<Option<ReserveOutcome>, Failure> {
        let outcome = match reply {
            // The lease of this grant expires as usual.
            KeyReply::Granted(grant) if !self.may_repeat(grant.token) => {
                ReserveOutcome::InProgress { retry_after: self.retry_after(&call.key) }
            }
            KeyReply::Granted(grant) => {
                let left = self.revalidate(&call.key, known, &grant, times).await?;
                self.revalidate_scope(call, &terms.policy, &grant).await?;
                let granted =
                    service.issue_grant(&call.key, *grant, (call.nonce.as_ref(), terms.after_failure), left, self)?;
                ReserveOutcome::Granted(Box::new(granted))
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
            KeyReply::OtherMethod(_)
                if let Some(sealed) = self
                    .partition
                    .read(self.partition.group.record(&call.key))?
                    .filter(|record| is_sealed(record, call)) =>
            {
                return self.partition.replay_seal(&call.key, &sealed);
            }
            KeyReply::Mismatch => ReserveOutcome::Mismatch,
            KeyReply::OtherMethod(method) => return Err(Failure::OtherMethod(method)),
            KeyReply::InProgress => ReserveOutcome::InProgress { retry_after: self.retry_after(&call.key) },
            // Every caller and queue retries after this, while many take an unknown outcome for final.
            KeyReply::OutcomeUnknown { .. } if terms.has_check && self.expects_check(&call.key)? => {
                ReserveOutcome::InProgress { retry_after: self.retry_after(&call.key).max(limits::CHECK_PERIOD) }
            }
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
            // Only the leader can compare callers, and it had not read the grant that came first.
            KeyReply::Raced | KeyReply::OtherCaller => return Ok(None),
            KeyReply::Void { open } => return Err(Cause::EpochChanged { open }.definite()),
            other @ (KeyReply::Completed { .. }
            | KeyReply::Released
            | KeyReply::Extended { .. }
            | KeyReply::Checkpointed
            | KeyReply::Kept(_)
            | KeyReply::Claimed(_)
            | KeyReply::NotClaimable(_)
            | KeyReply::Resolved(_)
            | KeyReply::StaleToken(_)
            | KeyReply::Lapsed
            | KeyReply::Voided
            | KeyReply::Presumed
            | KeyReply::Ignored) => return Err(unexpected_reply(&other)),
        };
        Ok(Some(outcome))
    }

    /// When to retry a key in doubt. No node knows when the region returns, but the longer it has been away, the longer
    /// it is likely to stay away: callers wait for a tenth of that time.
    fn doubt_retry_after(&self) -> Duration {
        let Some(view) = &self.partition.global_view else { return Duration::from_millis(limits::LOSS_RETRY_MS) };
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

fn is_observed(key: &RecordKey) -> bool {
    key.key.as_str().starts_with(OBSERVED_PREFIX)
}

/// Refuses a grant whose caller has stopped waiting. No one would use it, and its key could be held when its lease ends.
pub(super) fn check_in_time(until: Monotonic) -> Result<(), Failure> {
    if clock::monotonic() > until {
        return Err(Cause::other("the call's timeout has passed, so the key was not granted: retry", RETRY).definite());
    }
    Ok(())
}

/// Refuses a tagged key whose time is too far ahead.
pub(super) fn check_key_time(key: &RecordKey, log_time: LogTime) -> Result<(), InvalidInput> {
    let KeyKind::Tagged(tagged) = key.key.kind() else { return Ok(()) };
    let ahead_ms = tagged.unix_ms().saturating_sub(log_time.unix_ms());
    let most_ms = limits::MAX_KEY_TIME_AHEAD_MS;
    if ahead_ms > most_ms { Err(InvalidInput::KeyTimeAhead { ahead_ms, most_ms }) } else { Ok(()) }
}
