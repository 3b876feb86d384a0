//! Failover rules: which region acts for a home, and the state of ended epochs. Decides `Adopt`, `Order`, `LetAct`,
//! `RenewLease`, `TakeOver`, `Settle`, `DeclareLost`, `Retire` and `Restored` (R1, R3, R4, R14, R16).
//!
//! Reads no clock. Log time is compared only to retire epochs. The candidate itself measures that a home lease has
//! expired; the log checks that no renewal was committed since.

use std::collections::BTreeSet;

use crate::base::ids::{Epoch, HomeId, RegionName};
use crate::base::limits;
use crate::rules::cluster_config::Signature;
use crate::rules::multi_region::attempt::LOCAL_EPOCH;
use crate::rules::multi_region::command::{Adopt, RenewLease, ReportRestore, TakeOver, TakeOverCause};
use crate::rules::multi_region::electorate::{Electorate, Voting};
use crate::rules::multi_region::reply::{GlobalRefusal, GlobalReply};
use crate::rules::multi_region::state::{ConsistencyRevision, EpochLoss, Home, LossCause, StreamId, UnsettledEpoch};
use crate::rules::multi_region::storage::{RowReader, WriteSet};

/// Evaluates to the home, or returns the refusal `UnknownHome`.
macro_rules! require_home {
    ($draft:expr, $name:expr) => {
        match $draft.home($name)? {
            Some(home) => home,
            None => return Ok(GlobalReply::Refused(GlobalRefusal::UnknownHome($name.clone()))),
        }
    };
}
pub(super) use require_home;

/// Brings a home under the global group. Checks, in this order:
///
/// 1. The epoch is 0: `NoEpoch`.
/// 2. The order is invalid: `Order`.
/// 3. The acting region is not in the order: `NotInOrder`.
/// 4. The home exists in the same epoch with the same acting region: nothing changes.
/// 5. The home exists in another state: `HomeKnown`.
pub(super) fn adopt<R: RowReader>(draft: &mut WriteSet<'_, R>, adopt: &Adopt) -> Result<GlobalReply, R::Error> {
    let Adopt { home: name, acting, epoch, order, electorate } = adopt;
    if *epoch == LOCAL_EPOCH {
        return Ok(GlobalReply::Refused(GlobalRefusal::NoEpoch));
    }
    if let Some(refused) = check_order(order, draft.context.limits.regions) {
        return Ok(GlobalReply::Refused(refused));
    }
    if !order.contains(acting) {
        return Ok(GlobalReply::Refused(GlobalRefusal::NotInOrder(acting.clone())));
    }
    if let Some(known) = draft.home(name)? {
        let same = known.epoch == *epoch && known.acting == *acting;
        let (epoch, acting) = (known.epoch, known.acting);
        return Ok(if same {
            GlobalReply::Adopted
        } else {
            GlobalReply::Refused(GlobalRefusal::HomeKnown { epoch, acting })
        });
    }
    let home =
        Home { voting: electorate.clone().map(Voting::from), ..Home::new(*epoch, acting.clone(), order.clone()) };
    draft.put_home(name, home);
    Ok(GlobalReply::Adopted)
}

fn check_order(order: &[RegionName], most: usize) -> Option<GlobalRefusal> {
    let distinct: BTreeSet<&RegionName> = order.iter().collect();
    let fits = !order.is_empty() && order.len() <= most && distinct.len() == order.len();
    (!fits).then_some(GlobalRefusal::Order { got: order.len(), most })
}

/// Sets which regions may act. The acting region continues until another takes over, even if the new order lacks it.
pub(super) fn order<R: RowReader>(
    draft: &mut WriteSet<'_, R>,
    name: &HomeId,
    order: &[RegionName],
) -> Result<GlobalReply, R::Error> {
    let mut home = require_home!(draft, name);
    if let Some(refused) = check_order(order, draft.context.limits.regions) {
        return Ok(GlobalReply::Refused(refused));
    }
    if home.order != order {
        home.order = order.to_vec();
        draft.put_home(name, home);
    }
    Ok(GlobalReply::Ordered)
}

/// Adds one region to the order or removes it. The acting region continues until another takes over.
pub(super) fn let_act<R: RowReader>(
    draft: &mut WriteSet<'_, R>,
    name: &HomeId,
    region: &RegionName,
    may: bool,
) -> Result<GlobalReply, R::Error> {
    let order = require_home!(draft, name).order;
    let mut after: Vec<RegionName> = order.iter().filter(|other| may || *other != region).cloned().collect();
    if may && !order.contains(region) {
        after.push(region.clone());
    }
    self::order(draft, name, &after)
}

/// Accepts a renewal only from the acting region, in its current epoch and incarnation. The home keeps the longest
/// lease of the epoch.
pub(super) fn renew<R: RowReader>(draft: &mut WriteSet<'_, R>, renew: &RenewLease) -> Result<GlobalReply, R::Error> {
    let mut home = require_home!(draft, &renew.home);
    let bounds = limits::HOME_LEASE_MS;
    if !bounds.contains(&renew.lease_ms) {
        let (got, least, most) = (renew.lease_ms, *bounds.start(), *bounds.end());
        return Ok(GlobalReply::Refused(GlobalRefusal::Lease { got, least, most }));
    }
    if let Some(refused) = not_acting(&home, renew.epoch, &renew.region, renew.incarnation) {
        return Ok(GlobalReply::Refused(refused));
    }
    let before = if home.renewed_in == Some(home.epoch) { home.lease_ms } else { 0 };
    home.lease_ms = before.max(renew.lease_ms);
    home.renewal = home.renewal.saturating_add(1);
    home.renewed_in = Some(home.epoch);
    let renewal = home.renewal;
    draft.put_home(&renew.home, home);
    Ok(GlobalReply::Renewed { renewal })
}

/// Why a command is not from the acting region: wrong epoch, region or incarnation, or the epoch is lost.
pub(super) fn not_acting(home: &Home, epoch: Epoch, region: &RegionName, incarnation: u64) -> Option<GlobalRefusal> {
    if epoch != home.epoch {
        return Some(GlobalRefusal::OtherEpoch { current: home.epoch, got: epoch });
    }
    if *region != home.acting {
        return Some(GlobalRefusal::NotActing { acting: home.acting.clone() });
    }
    if incarnation != home.incarnation {
        return Some(GlobalRefusal::OtherIncarnation { epoch, of: home.incarnation, got: incarnation });
    }
    home.lost.is_some().then_some(GlobalRefusal::EpochLost)
}

/// Starts an epoch. Checks, in this order:
///
/// 1. The epoch is the current one, with this region and incarnation: a resend, nothing changes. `OtherTakeover` if a
///    switchover asks for something that the epoch does not have.
/// 2. The epoch is not the next one: `OtherEpoch`.
/// 3. The region is not in the order, and this is not a planned takeover by the acting region itself: `NotInOrder`.
/// 4. The incarnation is not the region's current one: `Incarnation`.
/// 5. The condition of the [`TakeOverCause`] is not met.
/// 6. The limit of ended epochs is reached, and none can be dropped: `TooManyEnded`.
pub(super) fn take_over<R: RowReader>(draft: &mut WriteSet<'_, R>, take: &TakeOver) -> Result<GlobalReply, R::Error> {
    let mut home = require_home!(draft, &take.home);
    if take.epoch == home.epoch && take.region == home.acting && take.incarnation == home.incarnation {
        let epoch = take.epoch;
        let is_so = has_requested_settings(draft, take, &home)?;
        return Ok(if is_so {
            GlobalReply::TookOver { epoch }
        } else {
            GlobalReply::Refused(GlobalRefusal::OtherTakeover(epoch))
        });
    }
    if home.epoch.0.checked_add(1) != Some(take.epoch.0) {
        return Ok(GlobalReply::Refused(GlobalRefusal::OtherEpoch { current: home.epoch, got: take.epoch }));
    }
    let goes_on = take.region == home.acting && matches!(take.cause, TakeOverCause::Planned { .. });
    if !goes_on && !home.order.contains(&take.region) {
        return Ok(GlobalReply::Refused(GlobalRefusal::NotInOrder(take.region.clone())));
    }
    let known = home.incarnation_of(&take.region);
    if known != take.incarnation {
        return Ok(GlobalReply::Refused(GlobalRefusal::Incarnation { known, got: take.incarnation }));
    }
    let (refused, planned) = match &take.cause {
        TakeOverCause::LeaseExpired { renewal } => (renewed_since(&home, *renewal), None),
        TakeOverCause::OperatorConfirmed { signature, .. } if !is_signed(signature) => {
            (Some(GlobalRefusal::Unsigned), None)
        }
        TakeOverCause::OperatorConfirmed { renewal, .. } => (renewed_since(&home, *renewal), None),
        TakeOverCause::Planned { end, contracts, is_global, .. } => {
            (not_drained(draft, take, &home, *end, contracts.as_ref())?, Some((contracts, *is_global)))
        }
    };
    if let Some(refused) = refused {
        return Ok(GlobalReply::Refused(refused));
    }
    let most = draft.context.limits.ended;
    if planned.is_none() && home.ended.len() >= most {
        let Some(place) = redundant_lost_epoch(&home) else {
            return Ok(GlobalReply::Refused(GlobalRefusal::TooManyEnded { most }));
        };
        let UnsettledEpoch { epoch, region, incarnation, .. } = home.ended.remove(place);
        draft.put_stream(stream_of(&take.home, epoch, &region, incarnation), None);
    }
    let before = stream_of(&take.home, home.epoch, &home.acting, home.incarnation);
    let voting = next_voting(&home, &take.cause);
    match planned {
        Some((contracts, is_global)) => {
            draft.put_stream(before, None);
            if let Some(agreed) = contracts {
                let after = draft.consistency(&take.home)?.after(take.epoch, agreed);
                draft.put_consistency(&take.home, after);
            }
            let since = home.global_since;
            home.global_since = is_global.map_or(since, |is| is.then(|| since.unwrap_or(take.epoch)));
        }
        None => home.ended.push(UnsettledEpoch {
            epoch: home.epoch,
            region: home.acting,
            incarnation: home.incarnation,
            ended_at: draft.context.now,
            lost: home.lost,
            voting: home.voting,
        }),
    }
    home.epoch = take.epoch;
    home.acting = take.region.clone();
    home.incarnation = take.incarnation;
    home.lost = None;
    home.voting = voting;
    draft.put_home(&take.home, home);
    Ok(GlobalReply::TookOver { epoch: take.epoch })
}

/// The registrations of the next epoch. Its revision never falls: other regions may have registered keys under the
/// current one.
fn next_voting(home: &Home, cause: &TakeOverCause) -> Option<Voting> {
    let current = home.voting.as_ref().map(|voting| &voting.electorate);
    let next = match cause {
        TakeOverCause::Planned { electorate: Some(next), .. } => Some(next),
        TakeOverCause::Planned { .. }
        | TakeOverCause::LeaseExpired { .. }
        | TakeOverCause::OperatorConfirmed { .. } => current,
    }?;
    let revision = current.map_or(next.revision, |current| current.revision.max(next.revision));
    Some(Electorate { revision, ..next.clone() }.into())
}

/// Whether the current epoch has everything that a resent takeover asks for. An unplanned one asks for nothing else.
fn has_requested_settings<R: RowReader>(
    draft: &mut WriteSet<'_, R>,
    take: &TakeOver,
    home: &Home,
) -> Result<bool, R::Error> {
    let TakeOverCause::Planned { contracts, is_global, electorate, .. } = &take.cause else { return Ok(true) };
    let before = Epoch(take.epoch.0.saturating_sub(1));
    let is_settled = home.ended.iter().all(|ended| ended.epoch != before);
    let has_voters = electorate.is_none() || electorate.as_ref() == home.voting.as_ref().map(|of| &of.electorate);
    if !is_settled || !has_voters || is_global.is_some_and(|is| is != home.global_since.is_some()) {
        return Ok(false);
    }
    match contracts {
        Some(agreed) => Ok(draft.consistency(&take.home)?.current == *agreed),
        None => Ok(true),
    }
}

/// Position of the oldest lost epoch that has a later lost one. The later one hides the same keys, for longer, so the
/// older one can be dropped to make room for a new epoch. Its unreplicated tail is refused from then on.
///
/// Neither may be an epoch with registrations: it hides just the keys that have its votes.
fn redundant_lost_epoch(home: &Home) -> Option<usize> {
    let hides = |epoch: Epoch| !home.is_wholly_global(epoch) && home.voting_in(epoch).is_none();
    let last_lost = home.ended.iter().rev().find(|ended| ended.lost.is_some() && hides(ended.epoch));
    let last_lost =
        home.lost.as_ref().filter(|_| hides(home.epoch)).map(|_| home.epoch).or(last_lost.map(|one| one.epoch))?;
    home.ended.iter().position(|ended| ended.lost.is_some() && ended.epoch < last_lost)
}

fn is_signed(signature: &Signature) -> bool {
    !signature.actor.is_empty() && !signature.reason.is_empty()
}

fn renewed_since(home: &Home, seen: u64) -> Option<GlobalRefusal> {
    (home.renewal != seen).then_some(GlobalRefusal::RenewedSince { current: home.renewal, seen })
}

/// Why a switchover would put keys in doubt. Lost epochs do not prevent it: the keys that they may hide are flagged
/// before and after it.
fn not_drained<R: RowReader>(
    draft: &mut WriteSet<'_, R>,
    take: &TakeOver,
    home: &Home,
    end: u64,
    contracts: Option<&ConsistencyRevision>,
) -> Result<Option<GlobalRefusal>, R::Error> {
    let most = draft.context.limits.consistency_rules;
    let got = contracts.map_or(0, |agreed| agreed.endpoints.rules().len());
    if got > most {
        return Ok(Some(GlobalRefusal::LimitExceeded { what: "consistency rules", got, most }));
    }
    if home.lost.is_some() {
        return Ok(Some(GlobalRefusal::EpochLost));
    }
    if let Some(older) = home.ended.iter().find(|ended| ended.lost.is_none()) {
        return Ok(Some(GlobalRefusal::OlderUnsettled(older.epoch)));
    }
    let stream = draft.stream(&stream_of(&take.home, home.epoch, &home.acting, home.incarnation))?;
    let drained = stream.sealed && stream.watermark == end;
    let (watermark, sealed) = (stream.watermark, stream.sealed);
    Ok((!drained).then_some(GlobalRefusal::NotDrained { watermark, sealed, end }))
}

fn stream_of(home: &HomeId, epoch: Epoch, region: &RegionName, incarnation: u64) -> StreamId {
    StreamId { home: home.clone(), epoch, region: region.clone(), incarnation }
}

/// An ended epoch that is neither settled nor retired, with its position in the home's list.
fn find_ended_epoch(home: &Home, epoch: Epoch) -> Result<(usize, UnsettledEpoch), GlobalRefusal> {
    if epoch >= home.epoch {
        return Err(GlobalRefusal::NotEnded(epoch));
    }
    let place = home.ended.iter().position(|ended| ended.epoch == epoch).ok_or(GlobalRefusal::EpochOver(epoch))?;
    home.ended.get(place).cloned().map(|found| (place, found)).ok_or(GlobalRefusal::EpochOver(epoch))
}

/// Settles an ended epoch, once its seal is merged: only the seal shows that the stream is complete (R3). A lost epoch
/// is settled too if all of its stream arrives.
pub(super) fn settle<R: RowReader>(
    draft: &mut WriteSet<'_, R>,
    name: &HomeId,
    epoch: Epoch,
) -> Result<GlobalReply, R::Error> {
    let mut home = require_home!(draft, name);
    let (place, found) = match find_ended_epoch(&home, epoch) {
        Ok(found) => found,
        Err(refused) => return Ok(GlobalReply::Refused(refused)),
    };
    let id = stream_of(name, epoch, &found.region, found.incarnation);
    let stream = draft.stream(&id)?;
    if !stream.sealed {
        return Ok(GlobalReply::Refused(GlobalRefusal::NotSealed { watermark: stream.watermark }));
    }
    home.ended.remove(place);
    draft.put_stream(id, None);
    draft.put_home(name, home);
    Ok(GlobalReply::Settled)
}

/// Declares an ended epoch lost. Mutations that arrive later are merged all the same.
pub(super) fn declare_lost<R: RowReader>(
    draft: &mut WriteSet<'_, R>,
    name: &HomeId,
    epoch: Epoch,
    signature: &Signature,
    retention_ms: Option<u64>,
) -> Result<GlobalReply, R::Error> {
    let mut home = require_home!(draft, name);
    if !is_signed(signature) {
        return Ok(GlobalReply::Refused(GlobalRefusal::Unsigned));
    }
    if let Err(refused) = find_ended_epoch(&home, epoch) {
        return Ok(GlobalReply::Refused(refused));
    }
    let at = draft.context.now;
    for found in home.ended.iter_mut().filter(|ended| ended.epoch == epoch && ended.lost.is_none()) {
        found.lost = Some(EpochLoss { at, cause: LossCause::Declared(signature.clone()), retention_ms });
    }
    draft.put_home(name, home);
    Ok(GlobalReply::Lost)
}

/// Drops a lost epoch once every record that it may hide would have expired.
pub(super) fn retire<R: RowReader>(
    draft: &mut WriteSet<'_, R>,
    name: &HomeId,
    epoch: Epoch,
) -> Result<GlobalReply, R::Error> {
    let mut home = require_home!(draft, name);
    let (place, found) = match find_ended_epoch(&home, epoch) {
        Ok(found) => found,
        Err(refused) => return Ok(GlobalReply::Refused(refused)),
    };
    let Some(at) = found.hides_until() else { return Ok(GlobalReply::Refused(GlobalRefusal::NotLost(epoch))) };
    if draft.context.now <= at {
        return Ok(GlobalReply::Refused(GlobalRefusal::NotRetirable { at }));
    }
    // No sweep raises a horizon for keys that only the lost region had. Before version 12 a home has no such field.
    if let Some(lost) = found.lost.as_ref().filter(|lost| lost.retention_ms.is_some()) {
        home.horizon_ms = home.horizon_ms.max(Some(lost.at.plus_ms(limits::MAX_KEY_TIME_AHEAD_MS).unix_ms()));
    }
    home.ended.remove(place);
    draft.put_stream(stream_of(name, epoch, &found.region, found.incarnation), None);
    draft.put_home(name, home);
    Ok(GlobalReply::Retired)
}

/// Starts a new incarnation of a region whose data went back in time. Every unsettled epoch of the region is marked
/// lost, including the current one. Mutations of the former incarnation are refused from then on.
pub(super) fn restored<R: RowReader>(
    draft: &mut WriteSet<'_, R>,
    restored: &ReportRestore,
) -> Result<GlobalReply, R::Error> {
    let mut home = require_home!(draft, &restored.home);
    let ReportRestore { region, incarnation, .. } = restored;
    let known = home.incarnation_of(region);
    let acted = home.acting == *region || home.ended.iter().any(|ended| ended.region == *region);
    if known == 0 && !acted && !home.order.contains(region) {
        return Ok(GlobalReply::Refused(GlobalRefusal::NotInOrder(region.clone())));
    }
    if known == *incarnation {
        return Ok(GlobalReply::Restored { incarnation: known, lost: Vec::new() });
    }
    if *incarnation > limits::MAX_INCARNATIONS {
        return Ok(GlobalReply::Refused(GlobalRefusal::TooManyRestores {
            got: *incarnation,
            most: limits::MAX_INCARNATIONS,
        }));
    }
    if *incarnation < known {
        return Ok(GlobalReply::Refused(GlobalRefusal::Incarnation { known, got: *incarnation }));
    }
    let mark = || {
        Some(EpochLoss {
            at: draft.context.now,
            cause: LossCause::Restored { incarnation: *incarnation },
            retention_ms: None,
        })
    };
    let mut lost = Vec::new();
    for ended in home.ended.iter_mut().filter(|ended| ended.region == *region && ended.lost.is_none()) {
        ended.lost = mark();
        lost.push(ended.epoch);
    }
    if home.acting == *region && home.lost.is_none() {
        home.lost = mark();
        lost.push(home.epoch);
    }
    home.incarnations.insert(region.clone(), *incarnation);
    draft.put_stream(stream_of(&restored.home, LOCAL_EPOCH, region, known), None);
    draft.put_home(&restored.home, home);
    Ok(GlobalReply::Restored { incarnation: *incarnation, lost })
}
