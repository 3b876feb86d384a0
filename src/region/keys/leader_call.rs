//! A call that this node serves as the leader of the key's partition. It has everything that its proposals and its
//! response depend on.
//!
//! In a multi-region cluster it reads the global state of a key before a proposal, imports what the regional record
//! lacks, and waits for replication where a response needs it. A single-region cluster has no global state: there, only
//! grants that a restore or a majority has forgotten can be in doubt.

use std::sync::Arc;

use bytes::Bytes;

use crate::base::clock::Monotonic;
use crate::base::ids::{EndpointName, Epoch, FencingToken, HomeId, RecordKey, TenantId};
use crate::base::limits;
use crate::base::telemetry::metrics::Overload;
use crate::base::telemetry::traces::{self, Span, SpanKind};
use crate::consensus::state_machine::OperationReply;
use crate::region::calls::KeyLocation;
use crate::region::config::service::ConfigService;
use crate::region::failure::{
    Cause, Certainty, Failure, RETRY, from_propose_error, overloaded, storage_failure, unexpected_reply,
};
use crate::region::leader::PartitionLeader;
use crate::region::leader::registrations::RunningRegistration;
use crate::region::leader::switchovers::InFlightPermit;
use crate::region::partition::Partition;
use crate::region::partition::global_view::{GlobalView, KeyResolution};
use crate::rules::multi_region::attempt::{GrantName, GrantScope};
use crate::rules::multi_region::doubt::Precaution;
use crate::rules::multi_region::key_resolution::Resolution;
use crate::rules::multi_region::placement::{KeyPast, Placement};
use crate::rules::multi_region::registration::Vote;
use crate::rules::multi_region::state::EarlierEpochs;
use crate::rules::multi_region::vote_table::RegistrationCommand;
use crate::rules::policy::Consistency;
use crate::rules::reservation::command::{CommandKind, KeyCommand};
use crate::rules::reservation::import::Import;
use crate::rules::reservation::record::OnLapse;
use crate::rules::reservation::{KeyReply, Record};
use crate::storage::codec::batch::{ImportOperation, KeyOperation, LogOperation};

/// A call on one key, on the leader of its partition.
pub(crate) struct LeaderCall<'a> {
    pub(crate) partition: &'a Partition,
    /// The term in which the call is served.
    pub(crate) leader: Arc<PartitionLeader>,
    /// The key's home.
    pub(crate) home: HomeId,
    /// What may have granted the key before.
    pub(crate) past: KeyPast,
    /// The registration that permits the call one grant of a registered key (R18).
    pub(crate) registration: Option<RunningRegistration>,
    /// The votes that the regions of its quorum have for other epochs (R22).
    pub(crate) earlier_votes: Vec<Vote>,
    /// The home's epoch in this region, or `local`.
    pub(crate) scope: GrantScope,
    /// A new grant warns of a possible duplicate in any case (R17).
    pub(crate) is_flagged: bool,
    /// A response waits until its change is replicated to the global group (R12).
    pub(crate) is_global: bool,
    /// Counts the call, so that a switchover of the home waits for it (R14). `None` in a single-region cluster.
    pub(crate) _in_flight: Option<InFlightPermit>,
}

/// The global state of a key, read before a proposal.
#[derive(Default)]
pub(crate) struct KeyView {
    /// The record that has the answer, if it is not the regional one.
    pub(crate) answer_record: Option<Record>,
    /// What earlier epochs may hide.
    pub(crate) earlier_epochs: EarlierEpochs,
    /// Every grant in the merged record.
    pub(crate) tokens: Vec<GrantName>,
}

impl<'a> LeaderCall<'a> {
    /// A call of the region itself, for which a switchover does not wait.
    pub(crate) fn internal(
        partition: &'a Partition,
        leader: &Arc<PartitionLeader>,
        Placement { home, past }: Placement,
        scope: GrantScope,
    ) -> Self {
        let leader = Arc::clone(leader);
        Self {
            partition,
            leader,
            home,
            past,
            registration: None,
            earlier_votes: Vec::new(),
            scope,
            is_flagged: false,
            is_global: false,
            _in_flight: None,
        }
    }

    /// Where the key was served. The response has the home's epoch also for a `local` key, since clients make new keys
    /// in it.
    pub(crate) fn location(self) -> KeyLocation {
        let view = self.partition.global_view.as_ref().filter(|_| self.scope == GrantScope::Local);
        let known = view.and_then(|view| view.epoch(&self.home));
        self.partition.location(self.home, known.unwrap_or(self.scope.epoch()))
    }

    /// Fails if this node no longer serves the partition in the call's term.
    pub(crate) fn check_term(&self) -> Result<(), Failure> {
        self.partition.check_running()?;
        match self.leader.is_over() {
            false => Ok(()),
            true => Err(Failure::NotLeader { leader: self.partition.group.leader().leader }),
        }
    }

    /// Linearizable read: returns once the applied state includes everything that was answered before.
    pub(crate) async fn confirm_read(&self) -> Result<(), Failure> {
        self.partition.group.confirm_read().await.map_err(from_propose_error)
    }

    /// The global view that the call depends on, for the home lease, the replication lag and the revalidation. `None`
    /// in a single-region cluster and for `local` keys.
    pub(crate) fn lease_view(&self) -> Option<&'a Arc<GlobalView>> {
        self.partition.shared_view(&self.home).filter(|_| self.scope != GrantScope::Local)
    }

    /// Time left of the home lease.
    pub(crate) fn lease_left(&self) -> std::time::Duration {
        self.leader.home_leases.left(&self.home, self.scope.epoch())
    }

    /// Waits briefly for a home lease, which a call may have been refused for. Returns whether it is
    /// running now, so that the call can be tried again.
    pub(crate) async fn wait_for_lease(&self, until: Monotonic) -> bool {
        self.lease_view().is_some()
            && self.leader.home_leases.wait_for_lease(&self.home, self.scope.epoch(), until).await
    }

    /// Whether no other region can be acting for the home: the home lease is running, the cluster has a single region,
    /// or the key is `local` and belongs to this region.
    pub(crate) async fn confirm_sole_acting(&self, until: Monotonic) -> bool {
        self.lease_view().is_none() || self.wait_for_lease(until).await
    }

    /// Determines the consistency of an endpoint, and with it whether the response waits for replication (R12). The
    /// home's epoch does not change before the call has ended, so neither does the consistency.
    pub(crate) fn resolve_consistency(
        &mut self,
        tenant: &TenantId,
        endpoint: &EndpointName,
        required: Consistency,
    ) -> Result<(), Failure> {
        let consistency = self.partition.consistency(&self.home, (tenant, endpoint), required)?;
        self.is_global |= consistency == Consistency::Global;
        Ok(())
    }

    /// Proposes a command on a key and returns its reply.
    pub(crate) async fn propose(
        &self,
        key: &RecordKey,
        kind: CommandKind,
        envelope: Bytes,
    ) -> Result<KeyReply, Failure> {
        let command = KeyCommand { epoch: self.scope.epoch(), kind };
        let (home, homing) = (self.home.clone(), self.past.homing);
        let registration = self.registration.as_ref().map(|running| running.registration.number);
        let operation = KeyOperation { key: key.clone(), home, homing, registration, command, envelope };
        let written_before = if traces::is_recording() { Some(self.last_written()) } else { None };
        let reply = self.partition.propose(LogOperation::Key(Box::new(operation))).await?;
        // The voters know of a registered grant already.
        if registration.is_none() && self.partition.global_view.is_some() {
            self.leader.lags.prompt();
        }
        if let Some(written) = written_before.and_then(|before| Some(self.last_written()).filter(|now| *now > before)) {
            let begin = || Span::child("replicate", SpanKind::Producer);
            self.leader.replication_spans.add(&self.home, self.scope.epoch(), written, begin);
        }
        match reply {
            OperationReply::Key(reply) => Ok(reply),
            other @ (OperationReply::Config(_)
            | OperationReply::Global(_)
            | OperationReply::Epoch(_)
            | OperationReply::Broken(_)
            | OperationReply::Swept { .. }
            | OperationReply::Done) => Err(unexpected_reply(&other)),
        }
    }

    /// The last position in the call's stream to other regions. 0 if there is none.
    fn last_written(&self) -> u64 {
        if self.partition.shared_view(&self.home).is_none() {
            return 0;
        }
        let own = self.partition.group.regional_home(&self.home);
        let written = match self.scope {
            GrantScope::Local => own.local.as_ref(),
            GrantScope::Epoch(epoch) => own.streams.get(&epoch),
        };
        written.map_or(0, |written| written.next.saturating_sub(1))
    }

    /// Reads the global state of a key. If the regional record lacks something, imports or presumes it and returns
    /// `None`: the caller reads the record again.
    pub(crate) async fn read_key(&self, key: &RecordKey, own: Option<&Record>) -> Result<Option<KeyView>, Failure> {
        let partition = self.partition;
        if self.scope != GrantScope::Local
            && partition.global_view.is_some()
            && let Some(region) = self.leader.switchovers.redirect_to(&self.home)
        {
            return Err(Failure::OtherRegion { region });
        }
        // If the log has lost entries, any key may have been executed.
        let may_hide =
            partition.homes.cluster_config().losses.may_hide(&key.tenant, partition.group.state().expiry_time());
        let is_forgotten = may_hide || partition.group.lost_entries().is_some();
        let forgotten = if is_forgotten { EarlierEpochs::Lost } else { EarlierEpochs::Settled };
        let Some(view) = partition.shared_view(&self.home) else {
            // A completed key is never in doubt.
            let past = match own.is_some_and(Record::is_answered) {
                true => EarlierEpochs::Settled,
                false => partition.group.past_epochs(&self.home, Epoch(key.key.mint_epoch())).max(forgotten),
            };
            return Ok(Some(KeyView { earlier_epochs: past, ..KeyView::default() }));
        };
        if let Some(own) = own.filter(|own| self.is_of_other_home(key, own)) {
            Box::pin(self.discard(key, own)).await?;
            return Ok(None);
        }
        let homes = (!self.earlier_votes.is_empty()).then(|| view.replica.group().homes());
        let KeyResolution { resolution, tokens } = match self.scope {
            GrantScope::Local => view.read_local_key((key, self.past.key_epoch), &self.home, own)?,
            GrantScope::Epoch(epoch) => view.read_key((key, self.past.key_epoch), (&self.home, epoch), own)?,
        };
        Ok(Some(match resolution {
            Resolution::UseRegional(past) => {
                let is_answered = own.is_some_and(Record::is_answered);
                let precaution = homes.map(|homes| self.precaution(key, &homes, own, &tokens)).transpose()?;
                let earlier_epochs = match precaution {
                    Some(Precaution::Presume(presume)) => {
                        Box::pin(self.presume(key, presume)).await?;
                        return Ok(None);
                    }
                    Some(Precaution::Wait) => EarlierEpochs::Unsettled,
                    Some(Precaution::None) | None if is_answered => past,
                    Some(Precaution::None) | None => past.max(self.past.hidden).max(forgotten),
                };
                KeyView { answer_record: None, earlier_epochs, tokens }
            }
            Resolution::Replay(record) => {
                KeyView { answer_record: Some(*record), earlier_epochs: EarlierEpochs::Settled, tokens }
            }
            Resolution::NeedsImport(import) => {
                Box::pin(self.import(key, import)).await?;
                return Ok(None);
            }
        }))
    }

    /// Whether the regional record of a registered key has grants of another home than the call's. One that names no
    /// home is from before the switch to registration.
    pub(crate) fn is_of_other_home(&self, key: &RecordKey, own: &Record) -> bool {
        let is_bound = self.past.is_registered() && self.scope != GrantScope::Local && own.first_epoch().is_some();
        is_bound && self.home_of_record(key, own).is_some_and(|home| home != self.home)
    }

    fn home_of_record(&self, key: &RecordKey, own: &Record) -> Option<HomeId> {
        own.home.as_ref().map(|home| home.name.clone()).or_else(|| self.partition.homes.resolve(key).ok().flatten())
    }

    /// Removes the regional record of another home, which is left from an earlier life of the key (R21). Fails if it is
    /// that of the present life: the record is then all that keeps this region from granting the key again.
    pub(crate) async fn discard(&self, key: &RecordKey, own: &Record) -> Result<(), Failure> {
        let partition = self.partition;
        let in_use = || Cause::other("the key has a record in another home: retry", RETRY).definite();
        let found = (&partition.global_view, self.home_of_record(key, own), own.last_token());
        let (Some(view), Some(home), Some(last)) = found else { return Err(in_use()) };
        let traces = partition.key_traces(view, key)?.require_complete()?;
        if traces.knowledge().origin_in(&home).is_some() {
            return Err(in_use());
        }
        let (position, read_at) = (own.position, traces.global.position());
        let discard = RegistrationCommand::Discard { key: key.clone(), last, position, read_at };
        let reply = partition.propose(LogOperation::Registration(Box::new(discard))).await.map_err(import_failure)?;
        if reply == OperationReply::Done { Ok(()) } else { Err(in_use()) }
    }

    async fn import(&self, key: &RecordKey, import: Import) -> Result<(), Failure> {
        let (key, home, epoch) = (key.clone(), self.home.clone(), self.scope.epoch());
        let import = ImportOperation { key, home, homing: self.past.homing, epoch, import };
        self.partition.propose(LogOperation::Import(Box::new(import))).await.map(drop).map_err(import_failure)
    }

    /// Imports what other regions granted, so that calls can work on it as on the region's own grants (R7). Returns the
    /// global state after that.
    pub(crate) async fn import_grants(&self, key: &RecordKey) -> Result<KeyView, Failure> {
        for _ in 0..limits::MAX_RESERVE_RETRIES {
            let own = self.partition.read(self.partition.group.record(key))?;
            let Some(known) = self.read_key(key, own.as_ref()).await? else { continue };
            // A completion in another region is imported too: it ends the unfinished grants of the regional record.
            // `local` grants end with their lease.
            let view = self.partition.global_view.as_ref().filter(|_| self.scope != GrantScope::Local);
            match view.map(|view| view.completion_import(key, own.as_ref())).transpose()?.flatten() {
                Some(import) => Box::pin(self.import(key, import)).await?,
                None => return Ok(known),
            }
        }
        Err(overloaded(Overload::Races))
    }

    /// Called before a lapse is proposed. If the grant is of an earlier epoch, another region may have extended its
    /// lease: that is imported, and the lapse then names an outdated lease and changes nothing.
    ///
    /// # Errors
    /// Also while such an extension cannot be known, if the key has a check. That would be asked about a running attempt.
    pub(crate) async fn refresh_lease(&self, key: &RecordKey, config: &ConfigService) -> Result<(), Failure> {
        let Some(view) = &self.partition.global_view else { return Ok(()) };
        let record = self.partition.read(self.partition.group.record(key))?;
        let running = record.and_then(|record| Some((record.active_grant()?.token.epoch, record)));
        let Some((granted_in, record)) = running.filter(|(epoch, _)| *epoch < self.scope.epoch()) else {
            return Ok(());
        };
        // Before the import, so that an epoch which is settled meanwhile has its extensions imported.
        let is_hidden = view.replica.home(&self.home).is_some_and(|home| home.may_hide_extension(granted_in));
        self.import_grants(key).await?;
        if is_hidden
            && record.terms.on_lapse == OnLapse::Hold
            && config.check_of(&key.tenant, &record.endpoint).is_some()
        {
            return Err(region_unreachable("an unreachable region may have extended the lease"));
        }
        Ok(())
    }

    /// Returns an error for a grant of an epoch in doubt that the regional record lacks (R10). The region that made the
    /// grant may know it, so the token must not be called stale.
    pub(crate) fn require_known_grant(&self, key: &RecordKey, token: FencingToken) -> Result<(), Failure> {
        let is_shared = |view: &&Arc<GlobalView>| Some(token.epoch) > view.single_region_until;
        let Some(view) = self.partition.shared_view(&self.home).filter(is_shared) else { return Ok(()) };
        let own = self.partition.read(self.partition.group.record(key))?;
        let is_known = own.is_some_and(|own| own.attempts.iter().any(|attempt| attempt.token == token));
        if is_known || !view.is_in_doubt(&self.home, token.epoch) {
            return Ok(());
        }
        Err(region_unreachable(format!(
            "cannot verify the grant {token} while its region is unreachable: retry when it is back"
        )))
    }

    /// Under `global`, waits until the global group has everything that this region has decided on the home's keys so
    /// far (R12). `local` grants need not be replicated, whatever consistency the endpoint has now.
    pub(crate) async fn wait_until_replicated(&self, until: Monotonic) -> Result<(), Failure> {
        let GrantScope::Epoch(current) = self.scope else { return Ok(()) };
        let Some(view) = self.lease_view().filter(|_| self.is_global) else { return Ok(()) };
        let own = self.partition.group.regional_home(&self.home);
        self.leader.lags.flush();
        let mut is_replicated = own.streams.contains_key(&current);
        // The response may be of an earlier epoch in which this region acted.
        for (epoch, written) in own.streams.range(..=current) {
            let up_to = written.next.saturating_sub(1);
            let is_merged = Box::pin(view.wait_merged(&self.home, (*epoch, own.incarnation), up_to, until)).await;
            is_replicated &= is_merged.map_err(|error| storage_failure(&error).into_indefinite())?
                || view.is_settled(&self.home, *epoch);
        }
        // If another region has taken over, it may have returned another response.
        match is_replicated && view.acts_in(&self.home, current) {
            true => Ok(()),
            false => Err(Cause::NotReplicated.indefinite()),
        }
    }

    /// Whether a grant that this node has returned to no call may be voided (R8): no other node can have returned it.
    pub(crate) fn may_void(&self, grant: FencingToken) -> bool {
        let Some(view) = self.partition.shared_view(&self.home) else { return true };
        view.replica.home(&self.home).is_some_and(|known| known.may_void(grant.epoch, self.scope.epoch()))
    }

    /// Whether a call with the nonce of the running grant may get that grant again, also if another region made it
    /// (R9).
    pub(crate) fn may_repeat(&self, grant: FencingToken) -> bool {
        let Some(view) = &self.partition.global_view else { return true };
        grant.epoch == self.scope.epoch()
            || view.replica.home(&self.home).is_some_and(|known| known.may_repeat(grant.epoch))
    }
}

/// Converts the failure of an import. An indefinite one becomes `NotLeader`: nothing of the call itself was done, so
/// the next leader can start it again.
pub(super) fn import_failure(failure: Failure) -> Failure {
    let is_lost = matches!(failure, Failure::Unavailable { certainty: Certainty::Indefinite, .. });
    if is_lost { Failure::NotLeader { leader: None } } else { failure }
}

/// The error of a call whose outcome depends on a region that cannot be reached. Definite: nothing was done.
pub(crate) fn region_unreachable(reason: impl Into<String>) -> Failure {
    Cause::RegionUnreachable(reason.into()).definite()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_call_whose_import_was_lost_goes_to_the_next_leader() {
        let lost = Cause::NotReplicated.indefinite();
        assert_eq!(import_failure(lost), Failure::NotLeader { leader: None });
        let refused = region_unreachable("a region is unreachable");
        assert_eq!(import_failure(refused.clone()), refused);
    }
}
