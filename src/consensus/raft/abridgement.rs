//! Omits from the messages of an `Append` stream what would repeat the previous one: the group, the leader's vote, and the
//! run in a mark. That is a third of a heartbeat and its reply. The receiver restores vote and run before any check.
//!
//! A stream delivers in order or ends, so both ends have the same previous message, and a new stream begins with a whole
//! one. Each end announces in the metadata of the stream that it reads abridged messages: nodes of the last release send them
//! only then.

use tonic::metadata::{MetadataMap, MetadataValue};

use crate::base::peer_proto::v1::{AppendReply, AppendRequest};
use crate::storage::codec::pb::{RunMark, Vote};

const HEADER: &str = "holdfast-abridged";

/// The sending end of one direction of a stream. The default sends whole messages.
#[derive(Default)]
pub(crate) struct Abridger {
    is_permitted: bool,
    vote: Option<Vote>,
    mark: RunMark,
}

impl Abridger {
    /// For a receiver that has sent this metadata.
    pub(crate) fn new(metadata: &MetadataMap) -> Self {
        Self { is_permitted: metadata.contains_key(HEADER), ..Self::default() }
    }

    /// Abridges a request, which must not be the first of its stream: that one names the group.
    pub(crate) fn request(&mut self, request: AppendRequest) -> AppendRequest {
        if !self.is_permitted {
            return request;
        }
        let previous = std::mem::replace(&mut self.vote, request.vote);
        let vote = request.vote.filter(|vote| Some(*vote) != previous);
        AppendRequest { partition: 0, vote, mark: request.mark.map(|mark| self.mark(mark)), ..request }
    }

    pub(crate) fn reply(&mut self, reply: AppendReply) -> AppendReply {
        if !self.is_permitted {
            return reply;
        }
        AppendReply { mark: reply.mark.map(|mark| self.mark(mark)), ..reply }
    }

    /// Runs count from 1, so no whole mark has the number 0.
    fn mark(&mut self, mark: RunMark) -> RunMark {
        let previous = std::mem::replace(&mut self.mark, mark);
        if (previous.number, previous.id) == (mark.number, mark.id) {
            RunMark { number: 0, id: 0, ..mark }
        } else {
            mark
        }
    }
}

/// The receiving end of one direction of a stream. Whole messages pass unchanged.
#[derive(Default)]
pub(crate) struct Unabridger {
    vote: Option<Vote>,
    mark: RunMark,
}

impl Unabridger {
    /// Permits the other end to abridge, in the metadata that is sent to it.
    pub(crate) fn announce(metadata: &mut MetadataMap) {
        metadata.insert(HEADER, MetadataValue::from_static("1"));
    }

    pub(crate) fn request(&mut self, request: AppendRequest) -> AppendRequest {
        self.vote = request.vote.or(self.vote);
        AppendRequest { vote: self.vote, mark: request.mark.map(|mark| self.mark(mark)), ..request }
    }

    pub(crate) fn reply(&mut self, reply: AppendReply) -> AppendReply {
        AppendReply { mark: reply.mark.map(|mark| self.mark(mark)), ..reply }
    }

    fn mark(&mut self, mark: RunMark) -> RunMark {
        self.mark =
            if mark.number == 0 { RunMark { number: self.mark.number, id: self.mark.id, ..mark } } else { mark };
        self.mark
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A request and a reply for each of 8 combinations of a vote and a run.
    fn messages(kind: u64, log_end: u64) -> (AppendRequest, AppendReply) {
        let run = [None, Some((1, 7)), Some((1, 8)), Some((2, 7))][kind as usize / 2];
        let mark = run.map(|(number, id)| RunMark { number, id, log_end });
        let vote = Some(Vote { term: 1 + kind % 2, ..Vote::default() });
        (AppendRequest { vote, mark, ..AppendRequest::default() }, AppendReply { mark, ..AppendReply::default() })
    }

    fn permitted() -> Abridger {
        let mut metadata = MetadataMap::new();
        Unabridger::announce(&mut metadata);
        Abridger::new(&metadata)
    }

    #[test]
    fn every_sequence_of_votes_and_marks_is_restored() {
        for history in 0..8_u64.pow(4) {
            let [mut requests, mut replies] = [(); 2].map(|()| (permitted(), Unabridger::default()));
            for step in 0..4 {
                let (request, reply) = messages(history / 8_u64.pow(step) % 8, step.into());
                assert_eq!(requests.1.request(requests.0.request(request.clone())), request);
                assert_eq!(replies.1.reply(replies.0.reply(reply.clone())), reply);
            }
        }
    }

    #[test]
    fn only_a_receiver_that_has_announced_it_gets_abridged_messages() {
        let (request, reply) = messages(2, 1);
        for (mut abridger, is_whole) in [(Abridger::new(&MetadataMap::new()), true), (permitted(), false)] {
            abridger.request(request.clone());
            assert_eq!(abridger.request(request.clone()) == request, is_whole);
            assert_eq!(abridger.reply(reply.clone()) == reply, is_whole);
        }
    }
}
