//! Checks that what the global group has merged of a stream is a prefix of what this region has written (R2). If it is
//! not, the region has forgotten grants, and its new ones would count as replicated without being sent.

use crate::base::clock;
use crate::consensus::raft::ProposeError;
use crate::consensus::state_machine::report_broken;
use crate::region::homes::controller::{HomeController, STEP_TIMEOUT};
use crate::rules::multi_region::state::{MergedStream, StreamId};
use crate::storage::store::StoreError;

impl HomeController {
    /// How far the global group has merged a stream of this region. Stops the partition if the region has not written
    /// that, or if the disk fails.
    pub(super) async fn merged_prefix(&self, id: &StreamId) -> Result<MergedStream, ProposeError> {
        let group = &self.partition.group;
        let stop = |error: StoreError| {
            group.stop_serving(&error.to_string());
            ProposeError::Definite(error.to_string())
        };
        let merged = self.global_view.replica.stream(id).map_err(stop)?;
        let is_written = |merged| group.state().home(&self.home).has_written(id, merged, group.store()).map_err(stop);
        if is_written(merged)? {
            return Ok(merged);
        }
        // After a crash the replica may show an epoch as unsettled whose stream the region has long deleted. The
        // controller then seals it again, which begins an empty stream.
        self.global_view.global.propose(self.partition.id(), None, clock::monotonic().plus(STEP_TIMEOUT)).await?;
        let merged = self.global_view.replica.stream(id).map_err(stop)?;
        // A deposed leader lacks what its successor has sent.
        group.confirm_read().await?;
        match is_written(merged)? {
            true => Ok(merged),
            false => Err(stop(report_broken(group.id(), "a region has written all that is merged of its stream"))),
        }
    }
}
