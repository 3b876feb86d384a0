//! A region that has returned reports its last grants while its replica of the global group still catches up, because
//! their keys are in doubt until then. The steps are the usual ones (R2, R5), decided from a preview. The acting region
//! settles the epoch, and the outbox stays until this node has applied that it is merged.

use crate::base::clock;
use crate::consensus::global_groups::Preview;
use crate::consensus::raft::{ProposeError, Urgency};
use crate::region::homes::controller::{HomeController, read_error};
use crate::region::homes::shipper::MERGE_TIMEOUT;
use crate::rules::multi_region::attempt::LOCAL_EPOCH;
use crate::rules::multi_region::controller::epoch_to_seal;
use crate::rules::multi_region::regional_epoch::EpochCommand;
use crate::rules::multi_region::state::{MergedStream, StreamId};
use crate::storage::codec::batch::LogOperation;

impl HomeController {
    /// Seals an ended epoch, or sends the rest of the ended ones and the `local` grants.
    pub(super) async fn report_early(&self, preview: &Preview) -> Result<(), ProposeError> {
        let own = self.partition.group.regional_home(&self.home);
        let Some(known) = preview.home(&self.home).filter(|_| !own.is_unconfirmed) else { return Ok(()) };
        if let Some(epoch) = epoch_to_seal(known, &self.global_view.own_region, &own) {
            return self.propose_regional(EpochCommand::Seal { epoch }).await;
        }
        for epoch in known.ended.iter().map(|ended| ended.epoch).chain([LOCAL_EPOCH]) {
            let id = self.stream_id(epoch, own.incarnation);
            let (merged, end) = (preview.stream(&id), own.stream(epoch).map_or(0, |written| written.next));
            if merged.watermark.saturating_add(1) < end {
                self.send_rest(&id, merged, end).await?;
                self.global_view.replica.refresh_preview(self.global_view.global.peers()).await;
            }
        }
        Ok(())
    }

    /// Sends the mutations of a stream that follow the merged ones, at least those before the position `end`.
    async fn send_rest(&self, id: &StreamId, merged: MergedStream, end: u64) -> Result<(), ProposeError> {
        let view = &self.global_view;
        let mut first = merged.watermark.saturating_add(1);
        while first < end
            && let Some(batch) = self.read_outbox(id.clone(), first).map_err(read_error)?
        {
            first = batch.last().saturating_add(1);
            let operation = Some(LogOperation::Global(Box::new(batch.into_operation())));
            let until = clock::monotonic().plus(MERGE_TIMEOUT);
            if let Some(why) = view.global.commit(&view.replica, operation, Urgency::Immediate, until).await?.refusal {
                return Err(ProposeError::Definite(why));
            }
        }
        Ok(())
    }
}
