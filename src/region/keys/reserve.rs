//! `Reserve`, from the call to its outcome: one loop that executes named steps. `multi_region::steps` decides which is
//! next, and `reserve_checks` has what they check.

use std::ops::ControlFlow::{self, Break, Continue};
use std::time::Duration;

use bytes::Bytes;

use crate::base::clock::{self, Monotonic};
use crate::base::ids::{EndpointName, FingerprintMethod, HomeId, RecordKey};
use crate::base::limits;
use crate::base::telemetry::metrics::{self, Overload};
use crate::region::admission::client_anomalies::KeyUse;
use crate::region::admission::disk_reads::Queueing;
use crate::region::admission::fair_share::FairPermit;
use crate::region::admission::overload::GrantPermit;
use crate::region::admission::quotas::{self, AdmissionDecision, PendingKeyGuard};
use crate::region::admission::rate_limit;
use crate::region::calls::{KeyLocation, Located, ReserveCall, ReserveOutcome};
use crate::region::failure::{Cause, Certainty, Failure, overloaded};
use crate::region::keys::KeyService;
use crate::region::keys::leader_call::{KeyView, LeaderCall};
use crate::region::keys::losses::Comparison;
use crate::region::keys::registration::give_up;
use crate::region::keys::replays::reserve_command;
use crate::region::keys::reserve_checks::{ReserveTerms, check_in_time, check_key_time};
use crate::region::keys::revalidation::CallTimes;
use crate::region::keys::routing::{Routed, Serving};
use crate::region::partition::Partition;
use crate::rules::caller::Judgement;
use crate::rules::cluster_config::losses::Losses;
use crate::rules::cluster_config::positions::PositionOrigin;
use crate::rules::multi_region::attempt::GrantName;
use crate::rules::multi_region::placement::Placement;
use crate::rules::multi_region::registration::Origin;
use crate::rules::multi_region::state::EarlierEpochs;
use crate::rules::multi_region::steps::{Event, Finding, Progress, Step};
use crate::rules::policy::path_policy::JOB_PATH;
use crate::rules::reservation::command::{ClaimScope, CommandKind};
use crate::rules::reservation::presume::Intent;
use crate::rules::reservation::story::RequestDetails;
use crate::rules::reservation::{KeyReply, Record};

/// The worker in the history of a saga that its caller's retry has resumed.
const RETRY_AS_WORKER: &str = "retry";

/// The end of a step: the response of the call, or what decides its next step.
type Stepped<'a> = ControlFlow<Located<ReserveOutcome>, Event<LeaderCall<'a>, Proposal>>;
/// The same for a step of the leader.
type Found = ControlFlow<ReserveOutcome, Finding<Proposal>>;

/// A grant that is admitted.
struct Proposal {
    command: CommandKind,
    /// The grants that the merged record had when the key was read.
    known: Vec<GrantName>,
}

/// A `Reserve` on this node, with what outlasts a step.
struct ReserveRun<'a> {
    service: &'a KeyService,
    partition: &'a Partition,
    call: &'a ReserveCall,
    /// The home that follows from the key or its tenant.
    fixed_home: HomeId,
    terms: ReserveTerms,
    /// The deadline of the call.
    until: Monotonic,
    /// A moment at which this node was confirmed as the leader: the applied state is at least as new.
    confirmed: Option<Monotonic>,
    /// Counts a new key against the limits until its entry is applied. The stored records count from then on.
    pending_key: Option<PendingKeyGuard<'a>>,
    /// The call's place among the grants in the making, from its admission to its commit.
    grant_permit: Option<GrantPermit>,
    /// The call's place among those that wait for another attempt.
    wait_permit: Option<FairPermit>,
    /// The call has begun again for a new epoch or home lease, which it does once.
    has_restarted: bool,
    /// The caller has seen entries that this leader lacked, by this origin. That stays so if the log grows during the call.
    client_ahead: Option<PositionOrigin>,
}

impl KeyService {
    /// Reserves a key. Any node returns the response of a completed key, whether it leads the partition or not. `until`
    /// bounds how long the call waits until this node serves a partition that it has begun to lead.
    ///
    /// # Errors
    /// If there is no outcome. The failure says whether it is definite.
    pub(crate) async fn reserve(
        &self,
        call: &ReserveCall,
        until: Monotonic,
    ) -> Result<Located<ReserveOutcome>, Failure> {
        let partition = self.partitions.of(&call.key)?;
        let fixed_home = self.config.home_of(&call.key, until).await?;
        let terms = self.reserve_terms(call);
        let Losses { is_closed, origin, .. } = self.config.cluster_config().losses;
        let has_origin = origin.exists();
        // Also for a completed key and an endpoint that fails open: the caller's token may be revoked.
        if is_closed && !call.is_seal() {
            return Ok(partition.refuse_while_closed(fixed_home));
        }
        // A caller that fails open may take a refusal for an outage, and would execute a completed key again.
        if self.admission.saturation.is_reached() && !terms.policy.fails_open {
            // The processors may be busy with replays, so every call counts as demand.
            self.admission.demand.count(&call.key.tenant, false);
            if !self.admission.demand.is_modest(&call.key.tenant) {
                return Err(overloaded(Overload::Processors));
            }
        }
        self.admission.reads.read_ahead(partition, &call.key, Queueing::Behind).await?;
        let mut run = ReserveRun {
            service: self,
            partition,
            call,
            fixed_home,
            terms,
            until,
            confirmed: None,
            pending_key: None,
            grant_permit: None,
            wait_permit: None,
            has_restarted: false,
            client_ahead: None,
        };
        let mut located = run.take_steps().await?;
        // This node may not have applied the first origin yet. It has responded as a confirmed leader.
        if let Some(seen) = call.seen_position.filter(|seen| !has_origin && PositionOrigin::is_in(*seen)) {
            located.location.position = located.location.position.max(seen);
        }
        self.record_outcome(call, &located.outcome);
        if let ReserveOutcome::Replay(replay) = &located.outcome
            && self.admission.replays.is_on()
        {
            drop(run);
            // Middleware takes a timeout for an outage, so half of the call's time is left for the way back.
            let allowed = (until.since(call.received) / 2).min(Duration::from_millis(limits::MAX_PACED_REPLAY_MS));
            let patience = call.received.plus(allowed).since(clock::monotonic());
            Box::pin(self.admission.replays.wait_for_turn(&call.key.tenant, replay.envelope.body.len(), patience))
                .await;
        }
        Ok(located)
    }

    /// Where a key is, for an outcome that does not depend on its record.
    pub(crate) async fn locate(&self, key: &RecordKey, until: Monotonic) -> Result<KeyLocation, Failure> {
        Ok(self.partitions.of(key)?.known_location(self.config.home_of(key, until).await?))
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

impl<'a> ReserveRun<'a> {
    async fn take_steps(&mut self) -> Result<Located<ReserveOutcome>, Failure> {
        let mut progress = Progress::default();
        let mut step = Step::Place;
        loop {
            let stepped = match step {
                Step::Place => self.place(None)?,
                Step::Follow(origin) => self.place(Some(&origin))?,
                Step::Route(placement) => self.route(placement).await?,
                Step::Read(mut served) => {
                    let found = match self.call.wait.is_zero() {
                        true => self.read(&served).await,
                        false => Box::pin(self.read_or_wait(&mut served)).await,
                    };
                    self.conclude(served, found).await?
                }
                Step::Ask(mut served) => {
                    let found = Box::pin(self.ask(&mut served)).await;
                    self.conclude(served, found).await?
                }
                Step::Grant(mut served, proposal) => {
                    let found = self.grant(&mut served, proposal).await;
                    self.conclude(served, found).await?
                }
                Step::GiveUp(end) => return Err(give_up(end)),
            };
            step = match stepped {
                Break(located) => return Ok(located),
                Continue(event) => progress.next_step(event),
            };
        }
    }

    /// Chooses the home. `named` is where the voters have said that the key is.
    fn place(&mut self, named: Option<&Origin>) -> Result<Stepped<'a>, Failure> {
        self.confirmed = None;
        self.grant_permit = None;
        let placement = self.partition.place(&self.call.key, &self.fixed_home, named)?;
        Ok(Continue(Event::Placed(placement)))
    }

    /// Replays a completed key, or begins to serve the call. Fails if another node or region serves it.
    async fn route(&self, placement: Placement) -> Result<Stepped<'a>, Failure> {
        let Self { partition, call, .. } = *self;
        let served = match partition.replay_or_serve(call, &placement, &self.terms.policy)? {
            Routed::Answered(outcome, epoch) => {
                return Ok(Break(Located { outcome, location: partition.location(placement.home, epoch) }));
            }
            Routed::Here(Serving::After(wait)) => {
                Box::pin(partition.wait(wait, &placement.home, self.until)).await?;
                return Ok(Continue(Event::Placed(placement)));
            }
            Routed::Here(Serving::Now(served)) => served,
        };
        if partition.is_misplaced(&call.key, &served.home, &served.past) {
            return Ok(Continue(Event::Displaced));
        }
        self.service.wait_for_cluster_key(self.until).await;
        check_key_time(&call.key, partition.group.state().log_time)?;
        Ok(Continue(Event::Served(served, Finding::Unread)))
    }

    /// Reads the key and decides. Returns an outcome that changes nothing, or admits a grant.
    async fn read(&mut self, served: &LeaderCall<'_>) -> Result<Found, Failure> {
        let Self { partition, call, .. } = *self;
        served.check_term()?;
        let is_recent = self.has_applied_what_was_seen();
        let own = partition.read(partition.group.record(&call.key))?;
        // A record of another home cannot be discarded while a lost epoch has a vote, and a replay does not need that.
        if own.as_ref().is_some_and(|own| served.is_of_other_home(&call.key, own))
            && let Some(replay) = partition.replay_merged(call, served.scope.epoch(), self.terms.policy.terms)?
        {
            return Ok(Break(replay));
        }
        let view = served.read_key(&call.key, own.as_ref()).await?;
        let Some(KeyView { answer_record, earlier_epochs, tokens }) = view else {
            return Ok(Continue(Finding::Outdated));
        };
        let record = answer_record.or(own);
        // Also for a free key: a refusal may be kept under that digest.
        if let Some(Judgement::NeedsDigest(fields)) = record.as_ref().and_then(|record| call.judge_caller(record)) {
            return Ok(Break(ReserveOutcome::NeedsDigest(fields)));
        }
        if served.has_expired(call, record.as_ref(), earlier_epochs, &tokens)? {
            return Ok(Break(ReserveOutcome::Expired));
        }
        let is_stopped = !call.is_seal()
            && (self.client_ahead.is_some() || self.service.clients_ahead.awaits_operator(&call.key.tenant, partition));
        let past = if is_stopped { EarlierEpochs::Unsettled } else { earlier_epochs };
        let doubt = served.doubt(&self.terms, past, self.client_ahead.is_some());
        let mut command =
            reserve_command(call, record.as_ref(), (served.scope.epoch(), self.terms.policy.terms), doubt);
        // In a block, so that the copy of the record does not enlarge this future.
        let (preview, resumes_saga) = {
            let resumed =
                record.as_ref().filter(|_| self.terms.resumes_sagas && !is_stopped).and_then(Record::as_resumable_saga);
            let decided = resumed.as_ref().or(record.as_ref());
            (partition.read(partition.group.preview(&call.key, &call.endpoint, decided, &command))?, resumed.is_some())
        };
        if resumes_saga {
            // Apply would refuse a Reserve of the held key, so the retry claims it as a worker would.
            let (nonce, lease_ms) = (call.nonce.clone(), Some(self.terms.policy.terms.lease_ms));
            command.kind = CommandKind::Claim {
                scope: ClaimScope::OutcomeUnknown,
                nonce,
                lease_ms,
                worker: RETRY_AS_WORKER.into(),
            };
        } else if let CommandKind::Reserve(reserve) = &mut command.kind {
            reserve.worker = self.service.worker_of(call);
            reserve.request = preview.is_none().then(|| self.stored_request()).transpose()?;
        }
        let is_new = record.is_none() && tokens.is_empty();
        let is_bound = record.as_ref().is_some_and(Record::is_bound);
        // A completed key stays completed. Any other state may have changed under a newer leader that this node has not
        // seen yet.
        let is_final = is_recent && record.as_ref().is_some_and(|record| record.answer.is_some());
        let is_refused = preview == Some(KeyReply::OtherCaller) && (is_final || self.confirmed.is_some());
        if let Some(record) = record.filter(|_| is_refused) {
            return Ok(Break(self.service.other_callers.refuse(call, &record, clock::monotonic())));
        }
        match preview {
            Some(reply) if is_final || self.confirmed.is_some() => {
                let led_at = self.confirmed.unwrap_or_else(clock::monotonic);
                Box::pin(self.respond(served, reply, &tokens, led_at)).await
            }
            Some(_) => Box::pin(self.confirm(served)).await,
            None if call.only_compares && !is_bound => Err(Failure::OtherMethod(FingerprintMethod::OPAQUE)),
            None => self.admit(served, Proposal { command: command.kind, known: tokens }, is_new).await,
        }
    }

    /// Also notes if entries that the caller has seen are missing.
    fn has_applied_what_was_seen(&mut self) -> bool {
        let comparison = self.partition.compare_with_seen(self.call);
        match comparison {
            Comparison::Missing(origin) => self.client_ahead = Some(origin),
            Comparison::OtherCluster => self.service.clients_ahead.notice_other_cluster(self.call, self.partition),
            Comparison::Applied | Comparison::Unapplied => {}
        }
        comparison == Comparison::Applied
    }

    /// Reads the key, and if another attempt is in flight waits for a change, as long as the call allows. Only calls
    /// that wait take a place; without a free one a call returns `InProgress` at once.
    async fn read_or_wait(&mut self, served: &mut LeaderCall<'_>) -> Result<Found, Failure> {
        let Self { partition, call, .. } = *self;
        let mut notified = std::pin::pin!(partition.slot.watchers.notifier(&call.key).notified());
        // Registered before the state is read, so that no change in between is missed.
        notified.as_mut().enable();
        let found = self.read(served).await?;
        let Some(left) = self.wait_left(&found) else { return Ok(found) };
        if self.wait_permit.is_none() {
            self.wait_permit = partition.wait_permits.try_acquire(&call.key.tenant);
        }
        if self.wait_permit.is_none() {
            metrics::count_overload(Overload::Waiters);
            return Ok(found);
        }
        // A registration that waited would keep its home's later votes from ending.
        served.registration = None;
        self.pending_key = None;
        self.grant_permit = None;
        // After a notification or a timeout alike, the state is read again.
        let _ = tokio::time::timeout(left, notified).await;
        self.confirmed = None;
        Ok(Continue(Finding::Unread))
    }

    /// Asks the regions for their votes.
    async fn ask(&mut self, served: &mut LeaderCall<'_>) -> Result<Found, Failure> {
        self.confirmed = None;
        let intent = Some(Intent {
            fingerprint: self.call.owned_fingerprint(None),
            endpoint: self.call.endpoint.clone(),
            terms: self.terms.policy.terms,
            at: self.partition.date(),
        });
        let is_busy = self.service.admission.replays.is_on();
        let result = served.ask_for_votes(&self.call.key, intent, is_busy, self.until).await?;
        Ok(Continue(Finding::Voted(result)))
    }

    /// Commits a grant. Apply decides again, so the outcome may be another.
    async fn grant(&mut self, served: &mut LeaderCall<'_>, proposal: Proposal) -> Result<Found, Failure> {
        let led_at = clock::monotonic();
        #[expect(clippy::wildcard_enum_match_arm, reason = "only the claim of a saga has replies of its own")]
        let reply = match served.propose(&self.call.key, proposal.command, Bytes::new()).await? {
            KeyReply::Claimed(grant) if grant.fingerprint.digest == self.call.fingerprint.digest => {
                KeyReply::Granted(grant)
            }
            // A claim is no compare-and-set: since the read, the key has changed or become another request's.
            KeyReply::Claimed(_) | KeyReply::NotClaimable(_) => KeyReply::Raced,
            reply => reply,
        };
        served.registration = None;
        if let Some(permit) = self.grant_permit.take() {
            permit.committed(clock::monotonic());
        }
        let found = self.respond(served, reply, &proposal.known, led_at).await?;
        if self.wait_left(&found).is_none() {
            return Ok(found);
        }
        // Another call came first, and this one waits for it. The commit has confirmed the leader.
        self.confirmed = Some(led_at);
        Ok(Continue(Finding::Unread))
    }

    /// Checks the limits for the grant of a free key.
    async fn admit(&mut self, served: &LeaderCall<'_>, proposal: Proposal, is_new: bool) -> Result<Found, Failure> {
        let admitted = self.service.admit(self.call, served, &self.terms, is_new, &mut self.grant_permit);
        // A newer leader may have granted the key, and no limit applies to a known key. So leadership is confirmed
        // before a refusal.
        let is_refused = matches!(admitted, Ok(AdmissionDecision::Refused { .. }) | Err(Failure::Invalid(_)));
        if is_refused && self.confirmed.is_none() {
            self.grant_permit = None;
            return Box::pin(self.confirm(served)).await;
        }
        self.pending_key = match admitted? {
            AdmissionDecision::Admitted(pending) => pending,
            AdmissionDecision::Refused { limit, quota, retry_after } => {
                return Ok(Break(ReserveOutcome::Limited { limit, quota, retry_after }));
            }
        };
        check_in_time(self.until)?;
        Ok(Continue(if served.needs_registration() { Finding::Unregistered } else { Finding::Grantable(proposal) }))
    }

    /// Confirms that this node leads, so that the next read is linearizable.
    async fn confirm(&mut self, served: &LeaderCall<'_>) -> Result<Found, Failure> {
        let now = clock::monotonic();
        served.confirm_read().await?;
        self.confirmed = Some(now);
        Ok(Continue(Finding::Outdated))
    }

    /// Converts a reply, and revalidates and signs a grant (R8). This node has led at `led_at`, or later.
    async fn respond(
        &self,
        served: &LeaderCall<'_>,
        reply: KeyReply,
        known: &[GrantName],
        led_at: Monotonic,
    ) -> Result<Found, Failure> {
        let call = self.call;
        let until = call.received.plus(Duration::from_millis(limits::CALL_TIMEOUT_MS).saturating_add(call.wait));
        let times = CallTimes { received: call.received, led_at, until };
        let outcome = served.convert_reply(self.service, call, &self.terms, known, reply, times).await?;
        if let Some(origin) = self.client_ahead.filter(|_| served.check_term().is_ok()) {
            self.service.clients_ahead.report(call, self.partition, origin);
        }
        Ok(outcome.map_or(Continue(Finding::Outdated), Break))
    }

    /// What the story of a grant records of its request.
    fn stored_request(&self) -> Result<RequestDetails, Failure> {
        let path = self.call.path.as_ref().map(EndpointName::as_str);
        let path = path.filter(|path| *path != JOB_PATH && !self.terms.is_outcome_only).unwrap_or_default();
        let plain = RequestDetails::new(path, &self.call.correlation_id);
        self.partition.with_vault(|vault| vault.store_request(&self.call.key, plain))
    }

    /// How long the call may still wait, if it has found another attempt in flight.
    fn wait_left(&self, found: &Found) -> Option<Duration> {
        let Break(ReserveOutcome::InProgress { .. }) = found else { return None };
        let left = self.call.received.plus(self.call.wait).since(clock::monotonic());
        (!left.is_zero()).then_some(left)
    }

    /// Ends a step of the leader.
    async fn conclude(
        &mut self,
        served: LeaderCall<'a>,
        found: Result<Found, Failure>,
    ) -> Result<Stepped<'a>, Failure> {
        match found {
            Ok(Break(outcome)) => Ok(Break(Located { outcome, location: served.location() })),
            Ok(Continue(finding)) => Ok(Continue(Event::Served(served, finding))),
            Err(failure) => Box::pin(self.recover(served, failure)).await,
        }
    }

    /// Continues after a failure of the leader if that is possible, and else returns the failure.
    async fn recover(&mut self, served: LeaderCall<'a>, failure: Failure) -> Result<Stepped<'a>, Failure> {
        let Failure::Unavailable { certainty, cause } = &failure else { return Err(failure) };
        self.grant_permit = None;
        let policy = &self.terms.policy;
        match certainty {
            // A grant that was returned to no call may have ended because an earlier holder completed the key. Then
            // that completion is the outcome.
            Certainty::Indefinite => {
                if let Ok(Some(outcome)) = self.partition.replay_regional(self.call, served.scope.epoch(), policy.terms)
                    && self.partition.may_answer_from_record(&served.home, self.call, policy) == Ok(true)
                {
                    return Ok(Break(Located { outcome, location: served.location() }));
                }
            }
            Certainty::Definite if matches!(cause, Cause::NoHomeLease(_)) && self.partition.is_behind_globally() => {
                return Err(Cause::CatchingUp.definite());
            }
            Certainty::Definite if self.has_restarted => {}
            // A region has no home lease for a moment when it begins to act, or while the global group elects a leader.
            Certainty::Definite => {
                let has_new_lease = matches!(cause, Cause::NoHomeLease(_)) && served.wait_for_lease(self.until).await;
                if has_new_lease || matches!(cause, Cause::EpochChanged { .. }) {
                    self.has_restarted = true;
                    return Ok(Continue(Event::Displaced));
                }
            }
        }
        Err(failure)
    }
}
