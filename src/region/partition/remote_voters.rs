//! Asks another region for its vote: finds the leader of the key's partition there, and converts the messages. Requests
//! to one node share a stream, so under load many travel in one message.

use std::sync::Arc;
use std::time::Duration;

use crate::base::clock::{self, Monotonic};
use crate::base::ids::{Epoch, HomeId, PartitionId, RecordKey, RegionName};
use crate::base::limits;
use crate::base::peer_proto::v1::{
    self as wire, ForwardAnswer, ForwardCall, KeyVoteRequest, Operate, ballot, operate, operated,
};
use crate::consensus::peers::Peers;
use crate::consensus::peers::forward_stream::{ForwardError, PeerStreams};
use crate::consensus::raft::{Group, NodeId};
use crate::rules::multi_region::registration::{Agreement, Ballot, Origin, Purpose, Registration, Vote, VoteRequest};
use crate::rules::multi_region::vote_table::VotePage;
use crate::storage::codec::registration::{
    intent_from, intent_to, key_from, key_to, registration_from, registration_to, vote_from, vote_to,
};
use crate::storage::codec::{CodecError, pb};

/// Pause before the nodes of a region are asked again, if none of them leads.
const RETRY_PAUSE: Duration = Duration::from_millis(100);
/// How often streams that have ended are opened again.
const OPEN_PERIOD: Duration = Duration::from_secs(1);
/// Upper bound for the size of a request, in bytes.
const REQUEST_BYTES: usize = 1024;
/// The message of an inquiry has no number, which protobuf reads as this one.
const NO_NUMBER: u64 = 0;

/// What a region replies to a request for its vote.
pub(crate) struct VoterReply {
    pub(crate) ballot: Ballot,
    /// With a `Yes`, its live votes for other epochs (R22).
    pub(crate) earlier_votes: Vec<Vote>,
}

/// Asks for the next page of a region's votes in some epochs.
pub(crate) struct VoteQuery {
    pub(crate) partition: PartitionId,
    pub(crate) epochs: Vec<(HomeId, Epoch)>,
    pub(crate) after: Option<RecordKey>,
}

/// The regions that this node asks for votes.
pub(crate) struct RemoteVoters {
    /// Not those of the router: forwarded calls wait for votes, so they must not take their places.
    streams: PeerStreams,
    peers: Arc<Peers>,
}

impl RemoteVoters {
    pub(crate) fn new(peers: Arc<Peers>) -> Self {
        Self { streams: PeerStreams::new(Arc::clone(&peers)), peers }
    }

    /// Keeps a stream open to every node that may come to lead, for as long as this one runs. Otherwise the first order
    /// after a change of leaders, here or there, would wait for a further round trip.
    pub(crate) async fn keep_streams_open(self: Arc<Self>) {
        loop {
            clock::beat(OPEN_PERIOD).await;
            // A node that was removed is no longer queried, so its last report stays.
            let running = self.peers.running_in_other_regions().into_iter().filter(|id| self.peers.is_reachable(*id));
            running.for_each(|node_id| self.streams.open(node_id));
        }
    }

    /// Asks a region for its vote on a key. `None` as in [`Self::call`].
    pub(crate) async fn ask(
        &self,
        region: &RegionName,
        global: &Group,
        request: &KeyVoteRequest,
        until: Monotonic,
    ) -> Option<VoterReply> {
        let answer = self.call(region, global, || operate::What::KeyVote(request.clone()), until).await;
        let Some(operated::What::Ballot(message)) = answer else { return None };
        let ballot = ballot_from(&message)?;
        Some(VoterReply { ballot, earlier_votes: votes_from(message.earlier_votes)? })
    }

    /// Asks a region for a page of its votes. `None` as in [`Self::call`].
    pub(crate) async fn list_votes(
        &self,
        region: &RegionName,
        global: &Group,
        query: &VoteQuery,
        until: Monotonic,
    ) -> Option<VotePage> {
        let request = || operate::What::ListVotes(query_to(query));
        let answer = self.call(region, global, request, until).await;
        let Some(operated::What::Votes(page)) = answer else { return None };
        page.keys.into_iter().map(|key| Some((key_from(key.name).ok()?, votes_from(key.votes)?))).collect()
    }

    /// Calls a region, whose nodes are members of the partition's `global` group. `None` if it has not
    /// answered by `until`, and at once if none of its nodes accepts a connection.
    async fn call(
        &self,
        region: &RegionName,
        global: &Group,
        request: impl Fn() -> operate::What,
        until: Monotonic,
    ) -> Option<operated::What> {
        let (hints, partition) = (&self.peers.leader_hints, global.partition());
        loop {
            let mut left = global.nodes_in(region);
            let mut is_up = false;
            while !left.is_empty() {
                let leader =
                    hints.get(region, partition).and_then(|leader| left.iter().position(|node| *node == leader));
                let node_id = left.remove(leader.unwrap_or_default());
                let answer = self.send(node_id, request(), until).await;
                is_up |= answer.as_ref().err() != Some(&ForwardError::NotSent);
                let ForwardAnswer { operated, not_leader, .. } = answer.unwrap_or_default();
                if let Some(reply) = operated.and_then(|operated| operated.what) {
                    hints.set(region, partition, Some(node_id));
                    return Some(reply);
                }
                // Stored at once: the caller stops waiting as soon as other regions have voted.
                if let Some(named) = not_leader.map(|named| named.leader_node_id).or(left.first().copied()) {
                    hints.set(region, partition, Some(named));
                }
            }
            if !is_up || until.since(clock::monotonic()) <= RETRY_PAUSE {
                return None;
            }
            tokio::time::sleep(RETRY_PAUSE).await;
        }
    }

    async fn send(
        &self,
        node_id: NodeId,
        request: operate::What,
        until: Monotonic,
    ) -> Result<ForwardAnswer, ForwardError> {
        let operate = Some(Operate { what: Some(request) });
        let call = ForwardCall { call: Some(Default::default()), operate, ..ForwardCall::default() };
        let until = until.min(clock::monotonic().plus(Duration::from_millis(limits::VOTE_TIMEOUT_MS)));
        self.streams.forward(node_id, call, REQUEST_BYTES, until, std::future::pending()).await
    }
}

pub(crate) fn request_to(key: &RecordKey, request: &VoteRequest) -> KeyVoteRequest {
    let number = match request.purpose {
        Purpose::Register { number } => number,
        Purpose::Inquire => NO_NUMBER,
    };
    let registration = registration_to(&Registration { home: request.home.clone(), epoch: request.epoch, number });
    KeyVoteRequest {
        key: Some(key_to(key)),
        registration: Some(registration),
        following: request.insists,
        intent: request.intent.as_ref().map(intent_to),
    }
}

pub(crate) fn request_from(message: KeyVoteRequest) -> Result<(RecordKey, VoteRequest), CodecError> {
    let Registration { home, epoch, number } = registration_from(message.registration.unwrap_or_default())?;
    let purpose = if number == NO_NUMBER { Purpose::Inquire } else { Purpose::Register { number } };
    let intent = message.intent.map(intent_from).transpose()?;
    Ok((key_from(message.key)?, VoteRequest { home, epoch, purpose, insists: message.following, intent }))
}

fn query_to(query: &VoteQuery) -> wire::ListVotesRequest {
    let epoch = |(home, epoch): &(HomeId, Epoch)| {
        registration_to(&Registration { home: home.clone(), epoch: *epoch, number: NO_NUMBER })
    };
    wire::ListVotesRequest {
        partition: query.partition.0.into(),
        epochs: query.epochs.iter().map(epoch).collect(),
        after: query.after.as_ref().map(key_to),
    }
}

pub(crate) fn query_from(message: wire::ListVotesRequest) -> Result<VoteQuery, CodecError> {
    let epoch = |message| registration_from(message).map(|Registration { home, epoch, .. }| (home, epoch));
    Ok(VoteQuery {
        partition: PartitionId(u16::try_from(message.partition).unwrap_or(u16::MAX)),
        epochs: message.epochs.into_iter().map(epoch).collect::<Result<_, _>>()?,
        after: message.after.map(|name| key_from(Some(name))).transpose()?,
    })
}

pub(crate) fn page_to(page: &VotePage) -> wire::VotePage {
    let keys = page.iter().map(|(key, votes)| wire::vote_page::Key {
        name: Some(key_to(key)),
        votes: votes.iter().map(vote_to).collect(),
    });
    wire::VotePage { keys: keys.collect() }
}

fn votes_from(votes: Vec<pb::KeyVote>) -> Option<Vec<Vote>> {
    votes.into_iter().map(|vote| vote_from(vote).ok()).collect()
}

pub(crate) fn reply_to(reply: &VoterReply) -> wire::Ballot {
    wire::Ballot { earlier_votes: reply.earlier_votes.iter().map(vote_to).collect(), ..ballot_to(&reply.ballot) }
}

fn ballot_to(ballot: &Ballot) -> wire::Ballot {
    let refusal = |kind: ballot::Kind, origin: &Origin| wire::Ballot {
        kind: kind.into(),
        home: origin.home.to_string(),
        key_epoch: origin.key_epoch.0,
        ..wire::Ballot::default()
    };
    match ballot {
        Ballot::Yes(Agreement { key_epoch, is_flagged }) => wire::Ballot {
            kind: ballot::Kind::Yes.into(),
            key_epoch: key_epoch.map_or(0, |epoch| epoch.0),
            flagged: *is_flagged,
            ..wire::Ballot::default()
        },
        Ballot::Taken(origin) => refusal(ballot::Kind::Taken, origin),
        Ballot::Rival(origin) => refusal(ballot::Kind::Rival, origin),
        Ballot::Ended => wire::Ballot { kind: ballot::Kind::Ended.into(), ..wire::Ballot::default() },
    }
}

/// `None` for a ballot that this program does not know, which so counts as no answer.
fn ballot_from(message: &wire::Ballot) -> Option<Ballot> {
    let key_epoch = Epoch(message.key_epoch);
    let origin = || Some(Origin { home: HomeId::parse(&message.home).ok()?, key_epoch });
    match message.kind() {
        ballot::Kind::Yes => {
            let key_epoch = Some(key_epoch).filter(|epoch| *epoch >= Epoch::FIRST);
            Some(Ballot::Yes(Agreement { key_epoch, is_flagged: message.flagged }))
        }
        ballot::Kind::Taken => origin().map(Ballot::Taken),
        ballot::Kind::Rival => origin().map(Ballot::Rival),
        ballot::Kind::Ended => Some(Ballot::Ended),
        ballot::Kind::Unspecified => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_ballot_arrives_as_it_was_sent() {
        let origin = Origin { home: HomeId::parse("eu").unwrap(), key_epoch: Epoch(3) };
        let flagged = Agreement { key_epoch: Some(Epoch(2)), is_flagged: true };
        let yes = [Agreement::default(), flagged].map(Ballot::Yes);
        for ballot in yes.into_iter().chain([Ballot::Taken(origin.clone()), Ballot::Rival(origin), Ballot::Ended]) {
            assert_eq!(ballot_from(&ballot_to(&ballot)), Some(ballot));
        }
        assert_eq!(ballot_from(&wire::Ballot { kind: 9, ..wire::Ballot::default() }), None);
    }
}
