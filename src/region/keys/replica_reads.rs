//! What this node's replicas say of a key, without asking a leader. They may be outdated, so nothing is granted by it.

use crate::base::clock::Monotonic;
use crate::base::ids::FencingToken;
use crate::region::admission::disk_reads::Queueing;
use crate::region::calls::{Located, ReserveCall};
use crate::region::failure::Failure;
use crate::region::keys::KeyService;
use crate::rules::multi_region::attempt::LOCAL_EPOCH;
use crate::rules::reservation::Record;
use crate::rules::reservation::record::RecordState;

/// A key, as this node has applied it.
#[derive(Clone, Copy, Debug)]
pub(crate) struct AppliedKey {
    pub(crate) state: RecordState,
    /// The running grant, if it is the call's own and has no flag. Its caller never got it, so nothing has run under it.
    pub(crate) own_grant: Option<FencingToken>,
}

impl KeyService {
    /// Reads the key of a call from the regional record and the merged one. `until` bounds the wait for its home.
    ///
    /// # Errors
    /// If this node cannot read them.
    pub(crate) async fn read_applied(
        &self,
        call: &ReserveCall,
        until: Monotonic,
    ) -> Result<Located<AppliedKey>, Failure> {
        let (key, partition) = (&call.key, self.partitions.of(&call.key)?);
        partition.check_running()?;
        let home = self.config.home_of(key, until).await?;
        self.admission.reads.read_ahead(partition, key, Queueing::Behind).await?;
        let own = partition.read(partition.group.record(key))?;
        let own_grant = own
            .as_ref()
            .filter(|own| own.state() == RecordState::InProgress)
            .and_then(Record::current_attempt)
            .and_then(|attempt| {
                (call.nonce.is_some() && attempt.nonce == call.nonce && !attempt.flagged).then_some(attempt.token)
            });
        let answered = partition.global_view.as_ref().map(|view| view.answer_record(key)).transpose()?.flatten();
        let known = match answered.or(own) {
            Some(record) if !record.state().is_free() => Some(record),
            free => partition.remote_grants(key, free.as_ref())?.or(free),
        };
        let state = known.as_ref().map_or(RecordState::Absent, Record::state);
        // Only a majority can say whether that completion counts. Until then the key must not pass for unused.
        let is_undecided = state != RecordState::Completed && partition.group.may_have_completed(key);
        let (state, own_grant) = if is_undecided { (RecordState::InProgress, None) } else { (state, own_grant) };
        let epoch = partition.group.open_epoch(&home).unwrap_or(LOCAL_EPOCH);
        Ok(Located { outcome: AppliedKey { state, own_grant }, location: partition.location(home, epoch) })
    }
}
