//! Decides `AdoptRestored`: a home continues in the only region of a cluster that was restored from one node (R16).
//!
//! The global log of that node may lack whole epochs, so nothing that it knows of earlier ones can be relied on. One
//! lost epoch directly before the new one stands for all of them: it may hide every key with an earlier key epoch.

use std::collections::BTreeSet;

use crate::base::ids::Epoch;
use crate::rules::multi_region::command::AdoptRestored;
use crate::rules::multi_region::electorate::Electorate;
use crate::rules::multi_region::reply::{GlobalRefusal, GlobalReply};
use crate::rules::multi_region::state::{EpochLoss, Home, LossCause, UnsettledEpoch};
use crate::rules::multi_region::storage::{RowReader, WriteSet};

/// The incarnation of the epoch that stands for all earlier ones. No region has it, so none can seal that epoch.
const NO_INCARNATION: u64 = u64::MAX;

/// Checks, in this order:
///
/// 1. There is no epoch before the new one: `NoEpoch`.
/// 2. The home is in this epoch, with this region: a resend, nothing changes.
/// 3. The home is in this epoch or a later one: `HomeKnown`.
pub(super) fn adopt_restored<R: RowReader>(
    draft: &mut WriteSet<'_, R>,
    restored: &AdoptRestored,
) -> Result<GlobalReply, R::Error> {
    let AdoptRestored { home: ref name, ref region, epoch, incarnation, at, retention_ms } = *restored;
    if epoch <= Epoch::FIRST {
        return Ok(GlobalReply::Refused(GlobalRefusal::NoEpoch));
    }
    let before = Epoch(epoch.0.saturating_sub(1));
    let known = match draft.home(name)? {
        Some(known) if known.epoch == epoch && known.acting == *region => return Ok(GlobalReply::Adopted),
        Some(Home { epoch: current, acting, .. }) if current >= epoch => {
            return Ok(GlobalReply::Refused(GlobalRefusal::HomeKnown { epoch: current, acting }));
        }
        Some(known) => known,
        None => Home::new(before, region.clone(), Vec::new()),
    };
    // The voters of earlier epochs are gone, so these hide every key, like epochs without votes.
    let lost = Some(EpochLoss { at, cause: LossCause::Restored { incarnation }, retention_ms: Some(retention_ms) });
    let lose = |(epoch, region, incarnation)| UnsettledEpoch {
        epoch,
        region,
        incarnation,
        ended_at: at,
        lost: lost.clone(),
        voting: None,
    };
    let ended = known.ended.into_iter().map(|ended| (ended.epoch, ended.region, ended.incarnation));
    let ended = ended.chain([(known.epoch, known.acting, known.incarnation)]).filter(|(epoch, ..)| *epoch < before);
    let mut home = Home {
        incarnation,
        renewal: known.renewal,
        ended: ended.chain([(before, region.clone(), NO_INCARNATION)]).map(lose).collect(),
        // Also a response under `global` may be missing in the restored log.
        global_since: known.global_since.map(|_| epoch),
        horizon_ms: known.horizon_ms,
        // Keys that were registered stay so, with the vote of the only region until others are added.
        voting: known.voting.map(|of| Electorate { voters: BTreeSet::from([region.clone()]), ..of.electorate }.into()),
        ..Home::new(epoch, region.clone(), vec![region.clone()])
    };
    home.incarnations.extend((incarnation > 0).then(|| (region.clone(), incarnation)));
    draft.put_home(name, home);
    Ok(GlobalReply::Adopted)
}
