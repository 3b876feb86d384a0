//! Finds a leader that lacks committed entries, and says whether a group still has to flag its grants for that.
//!
//! Deliberately absent: telling the other nodes (`peers/introductions`), and determining the end of the flag (`region`).

use crate::consensus::raft::group::Group;
use crate::consensus::raft::types::{EntryId, Vote};
use crate::consensus::state_machine::report_broken;
use crate::storage::codec::pb::LostEntries;

impl Group {
    /// The loss for which a key that seems new may have been executed. It ends by the time that expires records, so a clock
    /// that jumps ahead does not end it.
    pub(crate) fn lost_entries(&self) -> Option<LostEntries> {
        self.peers.runs().latest_loss().filter(|lost| {
            lost.flagged_until_unix_ms == 0 || self.state().expiry_time().unix_ms() <= lost.flagged_until_unix_ms
        })
    }

    /// Stops the node if entries of a leader's log contradict those that this node has applied: a majority has then
    /// forgotten them. openraft does not compare committed entries, and would continue the one log with the other.
    pub(super) fn stop_if_contradicted(&self, leader: Vote, mut ids: impl Iterator<Item = EntryId>) {
        let Some(applied) = self.applied() else { return };
        // In one log, ids and indexes have the same order. A deposed leader may have any entries, and is refused.
        if ids.any(|id| id.cmp(&applied) != id.index.cmp(&applied.index)) && Some(leader) >= self.log.vote() {
            let reason = report_broken(self.id(), "a leader has every committed entry").to_string();
            self.stop_serving(&reason);
            let me = self.peers.me();
            let region = if self.id().is_global() { String::new() } else { me.region.clone() };
            self.peers.runs().record_lost_entries(LostEntries {
                node_id: me.node_id,
                region,
                flagged_until_unix_ms: 0,
            });
            // After a power cut the node might not know that they are committed, and would let the leader replace them.
            self.peers.runs().refuse(reason);
        }
    }
}
