//! Holds back the messages that only tell a follower what is committed.
//!
//! openraft sends such a notice after every commit, which doubles the messages of an entry. The leader answers calls
//! without it, and the next entry says the same. So a notice waits for that entry, as long as the follower's readers can
//! do without what was committed.

use std::collections::VecDeque;
use std::time::Duration;

use futures_util::stream::{self, BoxStream};
use futures_util::{Stream, StreamExt as _};
use openraft::EntryPayload;
use openraft::raft::AppendEntriesRequest;
use tokio::time::timeout;

use crate::base::clock::{self, BEAT};
use crate::consensus::raft::types::{LogEntry, Types};
use crate::rules::multi_region::GlobalCommand;
use crate::storage::codec::batch::LogOperation;

/// How much later a follower may apply the change of a key. Until it has, it forwards replays to the leader.
const KEY_PATIENCE: Duration = Duration::from_millis(10);

type Request = AppendEntriesRequest<Types>;

/// How long the notice of an entry's commit may wait, from the shortest on.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Patience {
    None,
    /// Until the next multiple of this period, at which the notices of other groups leave too.
    Period(Duration),
    /// A whole beat. An overloaded leader writes on multiples of its period, so the next entry would just miss such a notice.
    Beat,
}

/// The requests of `input`, without the notices that another request follows in time.
pub(super) fn hold_back(input: impl Stream<Item = Request> + Send + Unpin + 'static) -> BoxStream<'static, Request> {
    let next = |(mut input, mut unannounced): (_, Unannounced)| async move {
        let request = unannounced.next_request(&mut input).await?;
        Some((request, (input, unannounced)))
    };
    stream::unfold((input.fuse(), Unannounced::default()), next).boxed()
}

/// The index and the patience of each entry that was sent, but not announced as committed.
#[derive(Default)]
struct Unannounced(VecDeque<(u64, Patience)>);

impl Unannounced {
    async fn next_request(&mut self, input: &mut (impl Stream<Item = Request> + Unpin)) -> Option<Request> {
        let mut request = input.next().await?;
        while let Some(pause) = self.pause_of(&request)
            && let Ok(Some(later)) = timeout(pause, input.next()).await
        {
            request = later;
        }
        self.0.extend(request.entries.iter().map(|entry| (entry.log_id.index, patience(entry))));
        let committed = request.leader_commit.map(|entry| entry.index);
        self.0.retain(|(index, _)| Some(*index) > committed);
        Some(request)
    }

    /// How long a request may wait. `None` if it has to leave at once.
    fn pause_of(&self, request: &Request) -> Option<Duration> {
        let committed = request.leader_commit.filter(|_| request.entries.is_empty())?.index;
        let announced = self.0.iter().filter(|(index, _)| *index <= committed);
        match announced.map(|(_, patience)| *patience).min()? {
            Patience::None => None,
            Patience::Period(period) => Some(clock::until_beat(period)),
            Patience::Beat => Some(BEAT),
        }
    }
}

/// How much later a follower may apply an entry. Only the leader decides by votes, and a follower that lacks the change of
/// a key forwards its replays. A call or a home lease may be waiting on the follower for any other operation, and for an
/// urgent batch of a stream.
fn patience(entry: &LogEntry) -> Patience {
    let EntryPayload::Normal(logged) = &entry.payload else { return Patience::None };
    let of_operation = |operation: &LogOperation| {
        let usual = if matches!(operation, LogOperation::Registration(_)) {
            Patience::Period(BEAT)
        } else if matches!(operation, LogOperation::Key(_)) {
            Patience::Period(KEY_PATIENCE)
        } else if matches!(operation, LogOperation::Global(global) if matches!(global.command, GlobalCommand::Ship(_)))
        {
            Patience::None
        } else {
            return Patience::None;
        };
        if logged.is_unhurried { Patience::Beat } else { usual }
    };
    logged.batch.operations.iter().map(of_operation).min().unwrap_or(Patience::None)
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt as _;
    use openraft::vote::RaftLeaderId as _;

    use super::*;
    use crate::base::ids::{Digest, Epoch, RegionName};
    use crate::consensus::raft::types::{EntryId, Leader, LoggedBatch, Vote};
    use crate::rules::multi_region::command::{RenewLease, Ship};
    use crate::rules::multi_region::state::StreamId;
    use crate::storage::codec::batch::{Batch, GlobalOperation};

    /// A request that announces entry 1 as committed, and has these entries.
    fn request(indexes: &[u64]) -> Request {
        let leader_id = Leader::new(1, 1);
        let id = |index| EntryId::new(leader_id.to_committed(), index);
        Request {
            vote: Vote { leader_id, committed: true },
            prev_log_id: Some(id(1)),
            entries: indexes
                .iter()
                .map(|index| LogEntry { log_id: id(*index), payload: EntryPayload::Blank })
                .collect(),
            leader_commit: Some(id(1)),
        }
    }

    /// The number of entries in what is sent next, after an entry 1 with this patience.
    async fn next_entries(patience: Patience, requests: &[&[u64]]) -> usize {
        let mut input = stream::iter(requests.iter().map(|indexes| request(indexes))).chain(stream::pending());
        Unannounced([(1, patience)].into()).next_request(&mut input).await.unwrap().entries.len()
    }

    #[tokio::test(start_paused = true)]
    async fn a_notice_waits_for_the_next_entry_as_long_as_its_entries_allow() {
        assert_eq!(next_entries(Patience::None, &[&[], &[2]]).now_or_never(), Some(0));
        for patience in [Patience::Period(BEAT), Patience::Beat] {
            assert_eq!(next_entries(patience, &[&[], &[2]]).now_or_never(), Some(1));
            assert_eq!(next_entries(patience, &[&[]]).now_or_never(), None);
            assert_eq!(timeout(BEAT, next_entries(patience, &[&[]])).await, Ok(0));
        }
    }

    #[test]
    fn an_overload_delays_the_notice_of_a_periodic_batch_but_never_that_of_a_renewal() {
        let (region, epoch) = (RegionName::parse("eu").unwrap(), Epoch::FIRST);
        let stream = StreamId { home: region.home(), epoch, region: region.clone(), incarnation: 0 };
        let ship = GlobalCommand::Ship(Ship { stream, first: 1, chain: Digest([0; 32]), mutations: Vec::new() });
        let renewal = RenewLease { home: region.home(), region, incarnation: 0, epoch, lease_ms: 2_000 };
        for (command, in_overload) in [(ship, Patience::Beat), (GlobalCommand::RenewLease(renewal), Patience::None)] {
            let operations = vec![LogOperation::Global(Box::new(GlobalOperation { command, envelopes: Vec::new() }))];
            let batch = LoggedBatch::new(Batch { clock_unix_ms: 0, is_dated: false, operations });
            let found = [false, true].map(|is_unhurried| {
                let payload = EntryPayload::Normal(LoggedBatch { is_unhurried, ..batch.clone() });
                patience(&LogEntry { log_id: EntryId::new(Leader::new(1, 1).to_committed(), 1), payload })
            });
            assert_eq!(found, [Patience::None, in_overload]);
        }
    }
}
