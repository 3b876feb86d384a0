//! This region as a voter: the leader of a partition votes on registrations, ends its own, and drops the votes that
//! are no longer needed (R19). `registration` asks for the votes.

use std::sync::Arc;
use std::time::Duration;

use crate::base::clock::{self, Monotonic};
use crate::base::ids::RecordKey;
use crate::base::limits;
use crate::base::peer_proto::v1::{self as wire, KeyVoteRequest};
use crate::base::telemetry::metrics::Overload;
use crate::consensus::state_machine::OperationReply;
use crate::region::admission::disk_reads::Queueing;
use crate::region::failure::{Cause, Failure, from_propose_error, overloaded, unexpected_reply};
use crate::region::keys::KeyService;
use crate::region::keys::placement::KeyTraces;
use crate::region::leader::PartitionLeader;
use crate::region::partition::Partition;
use crate::region::partition::global_view::GlobalView;
use crate::region::partition::remote_voters::{VoteQuery, VoterReply, page_to, query_from, reply_to, request_from};
use crate::rules::multi_region::registration::{Ballot, Purpose, Registration, VoteRequest, ended_below};
use crate::rules::multi_region::vote_table::{CastVote, RegistrationCommand};
use crate::storage::codec::batch::LogOperation;

/// How often a leader ends registrations and drops votes. Each takes one entry, however many there are.
const CLEANUP_INTERVAL: Duration = Duration::from_millis(500);

/// The leader of a partition, as it votes.
#[derive(Clone, Copy)]
pub(crate) struct Voter<'a> {
    pub(crate) partition: &'a Partition,
    pub(crate) view: &'a GlobalView,
    pub(crate) leader: &'a PartitionLeader,
}

impl KeyService {
    /// Answers another region's request for a vote, if this node leads the key's partition; `until` bounds the wait for
    /// that.
    ///
    /// # Errors
    /// If this node cannot vote now. The vote may be stored all the same, and ends with its registration.
    pub(crate) async fn vote(&self, request: KeyVoteRequest, until: Monotonic) -> Result<wire::Ballot, Failure> {
        let (key, request) = request_from(request).map_err(|error| unexpected_reply(&error))?;
        let partition = self.partitions.of(&key)?;
        self.admission.reads.read_ahead(partition, &key, Queueing::Ahead).await?;
        let leader = partition.wait_for_leader(until).await?;
        let view = partition.global_view.as_ref();
        let view = view.ok_or_else(|| Cause::NotApplied("the other regions".to_owned()).definite())?;
        let reply = Voter { partition, view, leader: &leader }.answer(&key, &request).await?;
        Ok(reply_to(&reply))
    }

    /// Returns a page of this region's votes to another, if this node leads the partition.
    ///
    /// # Errors
    /// If it does not by `until`.
    pub(crate) async fn list_votes(
        &self,
        request: wire::ListVotesRequest,
        until: Monotonic,
    ) -> Result<wire::VotePage, Failure> {
        let VoteQuery { partition, epochs, after } = query_from(request).map_err(|error| unexpected_reply(&error))?;
        let partition = self.partitions.by_id(partition)?;
        partition.wait_for_leader(until).await?;
        partition.group.confirm_read().await.map_err(from_propose_error)?;
        Ok(page_to(&partition.group.votes(|table| table.page(&epochs, after.as_ref(), limits::DOUBT_PAGE_KEYS))))
    }

    /// The number of keys on which this region has a vote, in all partitions, as this node has applied.
    #[must_use]
    pub(crate) fn vote_count(&self) -> usize {
        self.partitions.iter().map(|partition| partition.group.votes(|table| table.key_count())).sum()
    }
}

impl Voter<'_> {
    /// Answers the request of another region. An inquiry commits nothing, so the leader confirms that it leads.
    async fn answer(&self, key: &RecordKey, request: &VoteRequest) -> Result<VoterReply, Failure> {
        if request.purpose == Purpose::Inquire {
            self.partition.group.confirm_read().await.map_err(from_propose_error)?;
        }
        for _ in 0..limits::MAX_RESERVE_RETRIES {
            let traces = self.read(key)?;
            if let Some(ballot) = self.vote(key, &traces, request, false).await? {
                let agrees = matches!(ballot, Ballot::Yes(_));
                let earlier_votes = if agrees { traces.knowledge().earlier_votes(request) } else { Vec::new() };
                return Ok(VoterReply { ballot, earlier_votes });
            }
        }
        Err(overloaded(Overload::Races))
    }

    /// Reads what a ballot rests on.
    pub(crate) fn read(&self, key: &RecordKey) -> Result<KeyTraces, Failure> {
        self.partition.key_traces(self.view, key)?.require_complete()
    }

    /// Decides a ballot from `traces`. The `Yes` to a registration is committed first: `None` if apply refuses it,
    /// since the traces are outdated.
    pub(crate) async fn vote(
        &self,
        key: &RecordKey,
        traces: &KeyTraces,
        request: &VoteRequest,
        is_own: bool,
    ) -> Result<Option<Ballot>, Failure> {
        let ballot = traces.knowledge().ballot(request, |own| self.leader.registrations.is_running(own));
        let Some(vote) = request.vote(is_own).filter(|_| matches!(ballot, Ballot::Yes(_))) else {
            return Ok(Some(ballot));
        };
        let group = &self.partition.group;
        let most = limits::MAX_VOTED_KEYS / usize::from(group.store().partition_count().get().get());
        if traces.votes.is_empty() && group.votes(|table| table.key_count()) >= most {
            return Err(overloaded(Overload::KeysInProgress));
        }
        let cast =
            CastVote { key: key.clone(), vote, expected: traces.votes.clone(), read_at: traces.global.position() };
        let is_cast = self.propose(RegistrationCommand::Vote(cast)).await?;
        Ok(is_cast.then_some(ballot))
    }

    /// Proposes a command. Returns `false` if apply refused it, since what it rests on has changed.
    pub(crate) async fn propose(&self, command: RegistrationCommand) -> Result<bool, Failure> {
        let reply = self.partition.propose(LogOperation::Registration(Box::new(command))).await?;
        Ok(reply == OperationReply::Done)
    }

    /// The commands that end the registrations on which no call works, those of earlier leaders too.
    fn ends(&self) -> Vec<RegistrationCommand> {
        let state = self.partition.group.state();
        let ends = state.homes.iter().filter_map(|(name, home)| {
            let number = self.leader.registrations.first_running(name, home.registrations.end);
            let epoch = home.epochs.open.filter(|_| number > home.registrations.start)?;
            Some(RegistrationCommand::End(Registration { home: name.clone(), epoch, number }))
        });
        ends.collect()
    }
}

/// Ends registrations and drops votes, for as long as this node leads the partition.
pub(crate) async fn clean_up_votes(partition: Partition, view: Arc<GlobalView>, leader: Arc<PartitionLeader>) {
    let voter = Voter { partition: &partition, view: &view, leader: &leader };
    loop {
        // From before the pause, so that the region's other nodes have applied it too: one that becomes the leader
        // cannot vote until it has.
        let global = view.replica.group().state();
        clock::beat(CLEANUP_INTERVAL).await;
        let ended = |home: &_, epoch| ended_below(&global.global_homes, home, epoch);
        let drop = partition.group.votes(|table| table.to_drop(ended, global.position()));
        let commands = voter.ends().into_iter().chain(drop.map(RegistrationCommand::DropVotes));
        let proposed = futures_util::future::join_all(commands.map(|command| voter.propose(command))).await;
        if let Some(failure) = proposed.into_iter().find_map(Result::err) {
            tracing::debug!(partition = %partition.id(), %failure, "votes were not cleaned up: it is tried again");
        }
    }
}
