//! Replays of completed keys, from the regional record or from the merged record of all regions.

use crate::base::ids::{Digest, Epoch, RecordKey};
use crate::base::limits;
use crate::base::telemetry::metrics::Overload;
use crate::region::calls::{Envelope, KeyDetails, Replay, ReserveCall, ReserveOutcome};
use crate::region::failure::{Failure, overloaded};
use crate::region::keys::leader_call::{LeaderCall, region_unreachable};
use crate::region::keys::losses::Comparison;
use crate::region::keys::other_callers;
use crate::region::partition::Partition;
use crate::reports::reconciliation::step::SEAL_FINGERPRINT;
use crate::rules::multi_region::attempt::GrantName;
use crate::rules::multi_region::state::EarlierEpochs;
use crate::rules::multi_region::{key_resolution, verdicts};
use crate::rules::policy::Consistency;
use crate::rules::policy::endpoint_names::without_user_data;
use crate::rules::policy::response_filter::sealed;
use crate::rules::reservation::command::{CommandKind, Doubt, KeyCommand, Reserve};
use crate::rules::reservation::record::{GrantTerms, RecordState, StoredAnswer};
use crate::rules::reservation::{KeyReply, Record};
use crate::storage::store::StoreError;

/// Terms of a new grant, by the policy of its endpoint.
#[derive(Clone, Copy, Debug)]
pub(crate) struct GrantPolicy {
    pub(crate) terms: GrantTerms,
    /// The recorded consistency may be stricter.
    pub(crate) consistency: Consistency,
    /// A key in doubt is granted, with the flag.
    pub(crate) fails_open: bool,
}

impl Partition {
    /// Returns the answer in the merged record, and the token of its grant. A completion of another grant that arrives
    /// now is late.
    pub(crate) fn merged_answer(&self, key: &RecordKey) -> Result<Option<(GrantName, StoredAnswer)>, Failure> {
        Ok(self.global_view.as_ref().map(|view| view.merged_answer(key)).transpose()?.flatten())
    }

    /// Whether the merged record has this response as the key's answer. `false` in a single-region cluster.
    pub(crate) fn matches_merged_answer(&self, key: &RecordKey, envelope: &Digest) -> Result<bool, Failure> {
        let answer = self.global_view.as_ref().map(|view| view.answer_record(key)).transpose()?.flatten();
        Ok(answer.and_then(|record| record.answer).is_some_and(|answer| answer.envelope == *envelope))
    }

    /// Replays a key that is completed in any region, from this node's replica of the global group. `None` if the
    /// replica shows no completion.
    pub(crate) fn replay_merged(
        &self,
        call: &ReserveCall,
        epoch: Epoch,
        terms: GrantTerms,
    ) -> Result<Option<ReserveOutcome>, Failure> {
        let Some(record) = self.global_view.as_ref().map(|view| view.answer_record(&call.key)).transpose()?.flatten()
        else {
            return Ok(None);
        };
        self.replay_record(call, &record, epoch, terms)
    }

    /// Replays a completed key from the applied regional record, on the leader or a follower. `None` if the key is not
    /// completed, or if the caller has seen a later position than is applied here.
    pub(crate) fn replay_regional(
        &self,
        call: &ReserveCall,
        epoch: Epoch,
        terms: GrantTerms,
    ) -> Result<Option<ReserveOutcome>, Failure> {
        if self.group.stop_reason().is_some() || self.compare_with_seen(call) != Comparison::Applied {
            return Ok(None);
        }
        let Some(record) = self.read(self.group.record(&call.key))?.filter(|record| record.answer.is_some()) else {
            return Ok(None);
        };
        if let (Some(view), Some(merged)) = (&self.global_view, self.merged_record(&call.key)?)
            && key_resolution::is_retracted(&record, &merged, &view.own_region)
        {
            return Ok(None);
        }
        self.replay_record(call, &record, epoch, terms)
    }

    /// Returns the outcome of a call on a completed record.
    fn replay_record(
        &self,
        call: &ReserveCall,
        record: &Record,
        epoch: Epoch,
        terms: GrantTerms,
    ) -> Result<Option<ReserveOutcome>, Failure> {
        let command = reserve_command(call, Some(record), (epoch, terms), Doubt::Settled);
        match self.read(self.group.preview(&call.key, &call.endpoint, Some(record), &command))? {
            Some(KeyReply::Replay(answer)) => self.load_replay(&call.key, &answer),
            Some(KeyReply::OtherMethod(_)) if is_sealed(record, call) => self.replay_seal(&call.key, record),
            Some(KeyReply::Mismatch) => Ok(Some(ReserveOutcome::Mismatch)),
            // The leader remembers what has differed, because a lookup asks it.
            Some(KeyReply::OtherCaller) => Ok(other_callers::outcome(call, record).ok()),
            Some(KeyReply::OtherMethod(method)) => Err(Failure::OtherMethod(method)),
            Some(_) | None => Ok(None),
        }
    }

    /// Says that a sealed key was executed. Its request is unknown and may be another, so the response is left out.
    pub(super) fn replay_seal(&self, key: &RecordKey, record: &Record) -> Result<Option<ReserveOutcome>, Failure> {
        let mut outcome = record.answer.map(|answer| self.load_replay(key, &answer)).transpose()?.flatten();
        if let Some(ReserveOutcome::Replay(replay)) = &mut outcome {
            let bare = sealed(replay.envelope.status);
            replay.envelope = Envelope { status: bare.status, headers: bare.headers, body: bare.body };
        }
        Ok(outcome)
    }

    /// Returns a replay with its stored envelope. `None` if a sweep has removed the envelope.
    pub(crate) fn load_replay(
        &self,
        key: &RecordKey,
        answer: &StoredAnswer,
    ) -> Result<Option<ReserveOutcome>, Failure> {
        let (completed_at, expires_at) = answer.dates();
        let replay = |envelope| Replay { envelope, completed_at, expires_at, fencing: answer.token };
        Ok(self.envelope(key, answer)?.map(|envelope| ReserveOutcome::Replay(Box::new(replay(envelope)))))
    }

    /// Returns the stored envelope of an answer. `None` if a sweep has removed it.
    pub(crate) fn envelope(&self, key: &RecordKey, answer: &StoredAnswer) -> Result<Option<Envelope>, Failure> {
        if let Some(envelope) = self.response(key, answer.envelope, answer.completed_at)? {
            return Ok(Some(envelope));
        }
        let record = self.read(self.group.record(key))?;
        if record.and_then(|record| record.answer).as_ref() == Some(answer) {
            let error = StoreError::Damaged(format!("the answer of {key} is recorded, but not its envelope"));
            return self.read(Err(error));
        }
        Ok(None)
    }
}

impl LeaderCall<'_> {
    /// Returns the record of a key, by a linearizable read. `None` if the key was never granted, or its record was
    /// removed.
    pub(crate) async fn lookup(&self, key: &RecordKey) -> Result<Option<KeyDetails>, Failure> {
        let partition = self.partition;
        self.check_term()?;
        self.confirm_read().await?;
        for _ in 0..limits::MAX_RESERVE_RETRIES {
            self.check_term()?;
            let read = self.import_grants(key).await?;
            let own = partition.read(partition.group.record(key))?;
            let is_open = own.as_ref().is_none_or(|own| own.answer.is_none());
            let view = partition.global_view.as_ref().filter(|_| is_open);
            let answered = view.map(|view| view.answer_record(key)).transpose()?.flatten();
            // The merged answer may also have displaced the regional one, and retries get it then.
            let record = match answered.or(read.answer_record) {
                Some(answered) => Some(verdicts::with_history(answered, own)),
                None => own,
            };
            let known = match record {
                Some(record) if !record.state().is_free() => Some(record),
                free => partition.remote_grants(key, free.as_ref())?.or(free),
            };
            check_reportable(known.as_ref().map_or(RecordState::Absent, Record::state), read.earlier_epochs)?;
            let Some(mut record) = known else { return Ok(None) };
            partition.decrypt_checkpoint(key, &mut record.checkpoint)?;
            if let Some(story) = &mut record.story {
                story.request = partition.with_vault(|vault| vault.read_request(key, story))?;
            }
            let Some(answer) = record.answer else {
                let read = |stored| partition.with_vault(|vault| vault.read_delivery(key, stored));
                let delivery = record.delivery.as_deref().map(read).transpose()?;
                return Ok(Some(KeyDetails { delivery, ..KeyDetails::from_record(record, None) }));
            };
            if let Some(envelope) = partition.envelope(key, &answer)? {
                return Ok(Some(KeyDetails::from_record(record, Some(envelope))));
            }
        }
        Err(overloaded(Overload::Races))
    }
}

/// Whether `holdfast reconcile` has completed the key for the endpoint of this call, without its request.
pub(super) fn is_sealed(record: &Record, call: &ReserveCall) -> bool {
    let executed =
        record.answer.and_then(|answer| record.attempts.iter().find(|attempt| attempt.token == answer.token));
    // A seal may be older than the rule that takes user data out of names.
    let is_named = || without_user_data(&record.endpoint, |_| ()).is_some_and(|name| name == call.endpoint);
    executed.is_some_and(|attempt| *attempt.fingerprint.digest == *SEAL_FINGERPRINT)
        && (record.endpoint == call.endpoint || is_named())
}

/// Whether the state of a key can be returned. "Nothing was executed" is not certain while an unsettled or lost epoch
/// may have granted the key.
pub(crate) fn check_reportable(state: RecordState, past: EarlierEpochs) -> Result<(), Failure> {
    match past {
        EarlierEpochs::Unsettled if state.is_free() => {
            Err(region_unreachable("a region that cannot be reached may have granted the key".to_owned()))
        }
        EarlierEpochs::Lost if state.is_free() => Err(Failure::GrantUnknown),
        EarlierEpochs::Settled | EarlierEpochs::Lost | EarlierEpochs::Unsettled => Ok(()),
    }
}

/// Builds the Reserve command of a call from the known record of the key.
pub(crate) fn reserve_command(
    call: &ReserveCall,
    record: Option<&Record>,
    (epoch, terms): (Epoch, GrantTerms),
    doubt: Doubt,
) -> KeyCommand {
    let reserve = Reserve {
        fingerprint: call.owned_fingerprint(record),
        endpoint: call.endpoint.clone(),
        terms,
        nonce: call.nonce.clone(),
        doubt,
        expected_token: record.and_then(Record::last_token),
        request: None,
        worker: None,
    };
    KeyCommand { epoch, kind: CommandKind::Reserve(Box::new(reserve)) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_key_in_doubt_is_never_reported_as_absent() {
        let reported = |state, past| match check_reportable(state, past) {
            Ok(()) => "known",
            Err(Failure::GrantUnknown) => "unknown for good",
            Err(_) => "unknown now",
        };
        for state in [RecordState::Absent, RecordState::Released] {
            let reports = [EarlierEpochs::Settled, EarlierEpochs::Lost, EarlierEpochs::Unsettled]
                .map(|past| reported(state, past));
            assert_eq!(reports, ["known", "unknown for good", "unknown now"], "{state:?}");
        }
        for state in [RecordState::InProgress, RecordState::Lapsed, RecordState::OutcomeUnknown, RecordState::Completed]
        {
            assert_eq!(reported(state, EarlierEpochs::Lost), "known", "{state:?} does not depend on an earlier epoch");
        }
    }
}
