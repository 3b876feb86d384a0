//! Sends the outbox to the global group: each stream in order, in batches (R2).

use std::time::Duration;

use bytes::Bytes;
use futures_util::StreamExt as _;
use futures_util::stream::FuturesOrdered;

use crate::base::clock::{self, Monotonic};
use crate::base::ids::{Epoch, HomeId};
use crate::base::limits;
use crate::consensus::raft::{ProposeError, Urgency};
use crate::region::homes::controller::HomeController;
use crate::region::homes::ship_schedule::ShipSchedule;
use crate::region::leader::PartitionLeader;
use crate::region::leader::replication_lag::ShipDemand;
use crate::region::partition::Partition;
use crate::rules::multi_region::GlobalCommand;
use crate::rules::multi_region::attempt::LOCAL_EPOCH;
use crate::rules::multi_region::command::{Mutation, Ship, StreamChange};
use crate::rules::multi_region::state::{MergedStream, StreamId};
use crate::storage::codec::batch::{GlobalOperation, LogOperation};
use crate::storage::codec::multi_region::decode_mutation;
use crate::storage::codec::payload::to_shipped;
use crate::storage::store::StoreError;

/// Maximum time until a batch is merged. Then it is sent again.
pub(super) const MERGE_TIMEOUT: Duration = Duration::from_secs(5);
/// How often an outbox is checked that does not exist yet, or could not be truncated.
const OUTBOX_POLL: Duration = Duration::from_millis(500);
/// Pause after a batch that failed.
const RETRY_PAUSE: Duration = Duration::from_millis(100);
/// An error is logged after this many refusals in a row for the same reason, which takes some seconds.
const LOGGED_REFUSALS: u32 = 50;
/// Merged mutations are removed from the outbox once there are this many.
const TRUNCATE_COUNT: u64 = 1_000;
/// Fewer are removed after this time.
const TRUNCATE_INTERVAL: Duration = Duration::from_secs(5);

/// Which of a home's streams are sent. Those of epochs are sent one after the other, that of `local` grants
/// independently.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum StreamKind {
    /// The streams of epochs, the oldest first.
    Epochs,
    /// The stream of `local` grants.
    Local,
}

/// Why a batch failed.
#[derive(Debug, thiserror::Error)]
enum ShipError {
    #[error(transparent)]
    Propose(#[from] ProposeError),
    #[error(transparent)]
    Store(#[from] StoreError),
}

/// A part of a stream to send.
pub(crate) struct ShipBatch {
    pub(crate) command: Ship,
    envelopes: Vec<Bytes>,
}

impl ShipBatch {
    pub(super) fn into_operation(self) -> GlobalOperation {
        GlobalOperation { command: GlobalCommand::Ship(self.command), envelopes: self.envelopes }
    }

    /// The position of the last mutation in the batch.
    pub(super) fn last(&self) -> u64 {
        let count = u64::try_from(self.command.mutations.len()).unwrap_or(u64::MAX);
        self.command.first.saturating_add(count).saturating_sub(1)
    }
}

/// The reason of the last refusal, and how often it was given in a row.
#[derive(Debug, Default)]
struct Refusals {
    why: String,
    times: u32,
}

impl Refusals {
    /// Counts the result of a batch. Returns whether to log it: once for each reason that is given in a row.
    fn count(&mut self, ended: &Result<(), ProposeError>) -> bool {
        let why = match ended {
            Err(ProposeError::Definite(why)) => why.as_str(),
            Ok(()) | Err(ProposeError::Overloaded | ProposeError::NotLeader { .. } | ProposeError::Indefinite(_)) => "",
        };
        if self.why != why {
            *self = Self { why: why.to_owned(), times: 0 };
        }
        self.times = self.times.saturating_add(1);
        !why.is_empty() && self.times == LOGGED_REFUSALS
    }
}

impl Partition {
    /// The number of a home's mutations that are not replicated, and the age of the oldest. `None` if there are none.
    pub(crate) fn replication_lag(&self, leader: &PartitionLeader, home: &HomeId) -> Option<(u64, Duration)> {
        if let Some(lag) = leader.lags.get(home) {
            return Some((lag.mutations, clock::monotonic().since(lag.since)));
        }
        // The shipper has not seen those that were written since the last beat.
        let view = self.shared_view(home)?;
        let own = self.group.regional_home(home);
        let (epoch, next) = own.open_position()?;
        let stream =
            StreamId { home: home.clone(), epoch, region: view.own_region.clone(), incarnation: own.incarnation };
        let merged = view.replica.stream(&stream).ok()?.watermark;
        (next > merged + 1).then(|| (next - merged - 1, Duration::ZERO))
    }
}

impl HomeController {
    /// Sends the stream of `local` grants, once this region has made one.
    pub(crate) async fn ship_local(self) {
        while self.partition.group.regional_home(&self.home).local.is_none() {
            clock::beat(OUTBOX_POLL).await;
        }
        self.ship(StreamKind::Local).await;
    }

    /// Sends streams until the term ends. Several batches are in flight at a
    /// time. If one fails, it and all later ones are sent again.
    pub(crate) async fn ship(self, streams: StreamKind) {
        let mut truncated_at = clock::monotonic();
        let mut paused_until = truncated_at;
        let mut schedule = ShipSchedule::new(truncated_at);
        let mut in_flight = FuturesOrdered::new();
        let mut refusals = Refusals::default();
        let mut sent: Option<(StreamId, u64)> = None;
        loop {
            let mut demanded = std::pin::pin!(self.leader.lags.demanded.notified());
            // Enabled before the demand is read, so that no change in between is missed.
            demanded.as_mut().enable();
            let demand = self.leader.lags.demand();
            // No call waits for the replication of `local` grants.
            let demand =
                if streams == StreamKind::Local { ShipDemand { waits: 0, hurries: 0, ..demand } } else { demand };
            let now = clock::monotonic();
            let (due, urgency) = schedule.next(demand, in_flight.len(), now);
            let pause = due.max(paused_until).since(now);
            let has_room = in_flight.len() < limits::MAX_SHIPMENTS_IN_FLIGHT;
            tokio::select! {
                biased;
                Some(ended) = in_flight.next() => {
                    let is_repeated = refusals.count(&ended);
                    if let Err(error) = ended {
                        self.log_failure(&error, is_repeated);
                        in_flight = FuturesOrdered::new();
                        sent = None;
                        paused_until = clock::monotonic().plus(RETRY_PAUSE);
                        schedule.repeat(now);
                    }
                    continue;
                }
                () = std::future::ready(()), if has_room && pause.is_zero() => {}
                () = tokio::time::sleep(pause), if has_room => continue,
                () = demanded, if has_room => continue,
            }
            let next_beat = now.plus(clock::until_beat(clock::BEAT));
            match self.next_batch(streams, &mut truncated_at, sent.as_ref()).await {
                Ok(Some((batch, is_all))) => {
                    sent = Some((batch.command.stream.clone(), batch.last()));
                    in_flight.push_back(self.send_traced(batch, if is_all { urgency } else { Urgency::Immediate }));
                    if is_all {
                        schedule.emptied(demand, Some(now), next_beat);
                    }
                }
                Ok(None) => schedule.emptied(demand, None, next_beat),
                Err(ShipError::Store(error)) => return self.partition.group.stop_serving(&error.to_string()),
                Err(ShipError::Propose(error)) => {
                    tracing::debug!(
                        partition = %self.partition.id(), home = %self.home, %error,
                        "the outbox is not checked or truncated yet"
                    );
                    paused_until = now.plus(OUTBOX_POLL);
                }
            }
        }
    }

    /// Logs why a batch was not merged: as an error if that `is_repeated`.
    fn log_failure(&self, error: &ProposeError, is_repeated: bool) {
        let partition = self.partition.id();
        if is_repeated {
            tracing::error!(
                %partition, home = %self.home, %error,
                "the global group refuses this region's mutations: at the limit of the lag, new keys are refused"
            );
        }
        tracing::debug!(%partition, home = %self.home, %error, "a batch was not merged: it is sent again");
    }

    /// The next batch of the oldest stream with mutations that are not in flight, and whether it takes all of them.
    /// `sent` is the last position in flight.
    async fn next_batch(
        &self,
        streams: StreamKind,
        truncated_at: &mut Monotonic,
        sent: Option<&(StreamId, u64)>,
    ) -> Result<Option<(ShipBatch, bool)>, ShipError> {
        // The replica's watermarks are outdated, and `early_report` sends these streams.
        let is_reported_early = match streams {
            StreamKind::Epochs => self.global_view.replica.later_home(&self.home).is_some(),
            StreamKind::Local => self.global_view.replica.preview().is_some(),
        };
        if is_reported_early {
            return Ok(None);
        }
        let is_due = clock::monotonic().since(*truncated_at) > TRUNCATE_INTERVAL;
        if is_due {
            *truncated_at = clock::monotonic();
        }
        let home = self.global_view.replica.home(&self.home);
        // The global group has removed the stream of a settled or retired epoch, and takes no more of it.
        let is_over = |epoch: Epoch| {
            epoch != LOCAL_EPOCH && home.as_ref().is_some_and(|home| epoch < home.epoch && home.owner(epoch).is_none())
        };
        let mut own = self.partition.group.regional_home(&self.home);
        if streams == StreamKind::Local {
            own.streams = own.local.map(|written| (LOCAL_EPOCH, written)).into_iter().collect();
        }
        let mut lag = 0_u64;
        let mut oldest = None;
        for (epoch, written) in &own.streams {
            let last = written.next.saturating_sub(1);
            if is_over(*epoch) {
                self.truncate_outbox(*epoch, last, true).await?;
                continue;
            }
            let id = self.stream_id(*epoch, own.incarnation);
            let known = self.merged_prefix(&id).await?;
            // The stream may have grown since `last` was read.
            let left = last.saturating_sub(known.watermark);
            lag = lag.saturating_add(left);
            if left > 0 && oldest.is_none() {
                oldest = Some((id, known, last));
            }
            self.truncate_outbox(*epoch, known.watermark, is_due).await?;
        }
        let written = own.streams.last_key_value().map(|(epoch, written)| (*epoch, written.next.saturating_sub(1)));
        let merged = oldest.as_ref().map(|(id, known, _): &(StreamId, MergedStream, u64)| (id.epoch, known.watermark));
        if streams == StreamKind::Epochs {
            self.leader.lags.update(&self.home, lag, merged, written);
        }
        let Some((id, known, last)) = oldest else { return Ok(None) };
        let last_sent = sent.filter(|(of, _)| *of == id).map_or(0, |(_, up_to)| *up_to);
        let first = known.watermark.max(last_sent).saturating_add(1);
        let batch = if first > last { None } else { self.read_outbox(id, first)? };
        Ok(batch.map(|batch| {
            let is_all = batch.last() >= last;
            (batch, is_all)
        }))
    }

    pub(super) fn read_outbox(&self, id: StreamId, first: u64) -> Result<Option<ShipBatch>, StoreError> {
        let rows = self.partition.group.store().outbox(&self.home, id.epoch, first, limits::MAX_SHIPMENT_MUTATIONS)?;
        // Another leader may have sent these mutations and removed them, before this node has applied that they are
        // merged.
        let Some((_, chain, _)) = rows.first().filter(|(position, ..)| *position == first).cloned() else {
            return Ok(None);
        };
        let encoded = rows.into_iter().map(|(_, _, encoded)| encoded);
        Ok(Some(self.fill_batch(
            id,
            MergedStream { watermark: first.saturating_sub(1), chain, sealed: false },
            encoded,
        )?))
    }

    /// As many of these mutations as fit into one batch. `known` is the merged state of the stream.
    pub(crate) fn fill_batch(
        &self,
        id: StreamId,
        known: MergedStream,
        encoded: impl Iterator<Item = Bytes>,
    ) -> Result<ShipBatch, StoreError> {
        let (mut mutations, mut envelopes, mut bytes) = (Vec::new(), Vec::new(), 0_usize);
        for encoded in encoded.take(limits::MAX_SHIPMENT_MUTATIONS) {
            let mut mutation = decode_mutation(encoded)?;
            let responses = self.responses(&mutation)?;
            mutation.bytes = mutation.bytes.saturating_add(responses.iter().map(Bytes::len).sum());
            if !mutations.is_empty() && bytes.saturating_add(mutation.bytes) > limits::MAX_SHIPMENT_BYTES {
                break;
            }
            bytes = bytes.saturating_add(mutation.bytes);
            mutations.push(mutation);
            envelopes.extend(responses);
        }
        let MergedStream { watermark, chain, .. } = known;
        let command = Ship { stream: id, first: watermark.saturating_add(1), chain, mutations };
        Ok(ShipBatch { command, envelopes })
    }

    /// Sends a batch of the outbox, and ends the spans of its mutations.
    async fn send_traced(&self, batch: ShipBatch, urgency: Urgency) -> Result<(), ProposeError> {
        let (epoch, last) = (batch.command.stream.epoch, batch.last());
        self.send_batch(batch, urgency).await?;
        self.leader.replication_spans.end_up_to(&self.home, epoch, last);
        Ok(())
    }

    pub(crate) async fn send_batch(&self, batch: ShipBatch, urgency: Urgency) -> Result<(), ProposeError> {
        self.submit_global(batch.into_operation(), urgency, MERGE_TIMEOUT).await
    }

    /// The stored responses that a mutation refers to.
    fn responses(&self, mutation: &Mutation) -> Result<Vec<Bytes>, StoreError> {
        let StreamChange::Key(change) = &mutation.change else { return Ok(Vec::new()) };
        let completions = change.attempts.iter().flat_map(|attempt| attempt.completions());
        let mut found = Vec::new();
        for completion in completions {
            let stored = self.partition.group.store().stored_envelope(&change.key, &completion.envelope)?;
            found.extend(stored.map(|stored| to_shipped(&change.key, &completion.envelope, stored)));
        }
        Ok(found)
    }

    /// Removes merged mutations from the outbox: once there are many, when `is_due`, or if the epoch is not open any
    /// more. Expired records are kept until then.
    async fn truncate_outbox(&self, epoch: Epoch, watermark: u64, is_due: bool) -> Result<(), ShipError> {
        let first = self.partition.group.outbox_first(&self.home, epoch);
        let merged = watermark.saturating_add(1).saturating_sub(first);
        let is_over = epoch != LOCAL_EPOCH && self.partition.group.open_epoch(&self.home) != Some(epoch);
        if merged >= TRUNCATE_COUNT || ((is_over || is_due) && merged > 0) {
            let truncate = LogOperation::TruncateOutbox { home: self.home.clone(), epoch, up_to: watermark };
            self.partition.group.propose(truncate).await?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_stream_that_is_refused_for_good_is_reported_once() {
        let (mut refusals, diverged) = (Refusals::default(), Err(ProposeError::Definite("it diverged".to_owned())));
        let logged = (0..3 * LOGGED_REFUSALS).filter(|_| refusals.count(&diverged)).count();
        assert_eq!(logged, 1);
        let merges_between = (0..3 * LOGGED_REFUSALS).all(|_| !refusals.count(&diverged) && !refusals.count(&Ok(())));
        assert!(merges_between, "a success starts the count again");
        let lost = Err(ProposeError::Indefinite("no answer".to_owned()));
        assert!((0..3 * LOGGED_REFUSALS).all(|_| !refusals.count(&lost)), "a temporary error");
        let gap = |number: u32| Err(ProposeError::Definite(format!("the stream is here up to {number}")));
        assert!((0..3 * LOGGED_REFUSALS).all(|number| !refusals.count(&gap(number))), "the position changes each time");
    }
}
