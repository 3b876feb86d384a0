//! `Resolve`: records an operator's verdict on a key whose outcome is unknown, or corrects a stored failure or an earlier
//! verdict (R23).

use bytes::Bytes;

use crate::base::clock::Monotonic;
use crate::base::ids::{FencingToken, RecordKey};
use crate::base::limits;
use crate::region::calls::{Envelope, Located, OperatorVerdict, ResolveCall, ResolveOutcome};
use crate::region::failure::{Failure, InvalidInput};
use crate::region::keys::KeyService;
use crate::region::keys::granted_keys::reply_error;
use crate::region::keys::leader_call::{LeaderCall, region_unreachable};
use crate::region::keys::replays::check_reportable;
use crate::rules::multi_region::attempt::GrantName;
use crate::rules::multi_region::state::EarlierEpochs;
use crate::rules::reservation::command::{CommandKind, KeyVerdict};
use crate::rules::reservation::correct::Correction;
use crate::rules::reservation::record::RecordState;
use crate::rules::reservation::{KeyReply, Record};

/// The header with the revision that a response corrects. A retracted response never counts again, so without it an
/// operator could not return to an earlier one. Middleware replays no header with this prefix.
const CORRECTS: &str = "holdfast-corrects";

impl KeyService {
    /// Records an operator's verdict.
    ///
    /// # Errors
    /// If there is no outcome. The failure says whether it is definite.
    pub(crate) async fn resolve(
        &self,
        call: &ResolveCall,
        until: Monotonic,
    ) -> Result<Located<ResolveOutcome>, Failure> {
        let mut served = self.lead_key_call(&call.key, until).await?;
        let outcome = match call.corrects {
            None => self.resolve_unknown(&mut served, call, until).await?,
            Some(revision) => Box::pin(self.correct(&mut served, call, revision, until)).await?,
        };
        served.wait_until_replicated(until).await?;
        Ok(Located { outcome, location: served.location() })
    }

    async fn resolve_unknown(
        &self,
        served: &mut LeaderCall<'_>,
        call: &ResolveCall,
        until: Monotonic,
    ) -> Result<ResolveOutcome, Failure> {
        let known = served.import_grants(&call.key).await?;
        require_no_hidden_grant(served, call, known.earlier_epochs == EarlierEpochs::Unsettled, until).await?;
        let fencing = match known.earlier_epochs {
            EarlierEpochs::Unsettled => served.presume_executed(&call.key, call.fencing).await?,
            EarlierEpochs::Settled | EarlierEpochs::Lost => call.fencing,
        };
        self.resolve_key_consistency(served, &call.key)?;
        let record = served.partition.read(served.partition.group.record(&call.key))?;
        let (verdict, bytes) = self.store_verdict(served, &call.key, record.as_ref(), call.verdict.clone())?;
        let (actor, reason) = (call.actor.as_str().into(), call.reason.as_str().into());
        // In a single-region cluster no other region can have issued a token of a later epoch: it is invented, and
        // counts as stale.
        let last = FencingToken { epoch: served.scope.epoch(), sequence: u64::MAX };
        let is_shared = served.partition.shared_view(&served.home).is_some();
        let token = if is_shared { fencing } else { fencing.min(last) };
        let kind = CommandKind::Resolve { token, verdict, actor, reason };
        #[expect(clippy::wildcard_enum_match_arm, reason = "every other reply is an error")]
        Ok(match served.propose(&call.key, kind, bytes).await? {
            KeyReply::Resolved(state) => ResolveOutcome::Resolved(state),
            KeyReply::StaleToken(_) if known.answer_record.is_some() => {
                ResolveOutcome::StaleToken(RecordState::Completed)
            }
            KeyReply::StaleToken(RecordState::Absent) => {
                check_reportable(RecordState::Absent, known.earlier_epochs)?;
                ResolveOutcome::StaleToken(RecordState::Absent)
            }
            KeyReply::StaleToken(state) => ResolveOutcome::StaleToken(state),
            reply => return Err(reply_error(&reply)),
        })
    }

    async fn correct(
        &self,
        served: &mut LeaderCall<'_>,
        call: &ResolveCall,
        revision: u32,
        until: Monotonic,
    ) -> Result<ResolveOutcome, Failure> {
        let (key, partition) = (&call.key, served.partition);
        served.confirm_read().await?;
        let known = served.import_grants(key).await?;
        let Some(record) = known.answer_record.or(partition.read(partition.group.record(key))?) else {
            check_reportable(RecordState::Absent, known.earlier_epochs)?;
            return Ok(ResolveOutcome::StaleToken(RecordState::Absent));
        };
        let stale = Ok(ResolveOutcome::StaleToken(record.state()));
        let token = record.deciding_attempt().map(|attempt| attempt.token);
        let stored = record.answer.map(|answer| partition.envelope(key, &answer)).transpose()?.flatten();
        if record.revision_beside(stored.map(|envelope| envelope.status)) != Some(revision)
            || token != Some(call.fencing)
        {
            return stale;
        }
        if let Some(merged) = partition.merged_record(key)? {
            let name = GrantName::new(call.fencing, &self.region);
            match merged.answer().map(|(answered, _)| answered).filter(|answered| answered.fencing == call.fencing) {
                // Only the region that has made a `local` grant has it in a record.
                Some(GrantName { region: Some(region), .. })
                    if name.region.as_ref().is_some_and(|own| own != region) =>
                {
                    return Err(Failure::OtherRegion { region: region.clone() });
                }
                Some(answered) if *answered != name => return stale,
                Some(_) | None => {}
            }
            if call.verdict == OperatorVerdict::NotExecuted && merged.has_evidence_beside(&name, &record) {
                return stale;
            }
        }
        let is_in_doubt = served.lease_view().is_some_and(|view| view.is_in_doubt(&served.home, call.fencing.epoch));
        require_no_hidden_grant(served, call, is_in_doubt, until).await?;
        let mut verdict = call.verdict.clone();
        if let OperatorVerdict::Executed(Envelope { headers, .. }) = &mut verdict {
            headers.push((CORRECTS.to_owned(), revision.to_string().into()));
        }
        let (verdict, bytes) = self.store_verdict(served, key, Some(&record), verdict)?;
        let Some(correction) = Correction::of(&record, verdict, &call.actor, &call.reason) else { return stale };
        // Every region replays the old answer until the global group has its retraction.
        served.is_global = true;
        #[expect(clippy::wildcard_enum_match_arm, reason = "every other reply is an error")]
        match served.propose(key, CommandKind::Correct(Box::new(correction)), bytes).await? {
            KeyReply::Resolved(state) => Ok(ResolveOutcome::Resolved(state)),
            KeyReply::StaleToken(state) => Ok(ResolveOutcome::StaleToken(state)),
            KeyReply::Limited(_) => Err(InvalidInput::Corrections(limits::MAX_RETRACTIONS).into()),
            reply => Err(reply_error(&reply)),
        }
    }

    /// The verdict as a command has it, and the bytes to store of its response.
    pub(super) fn store_verdict(
        &self,
        served: &LeaderCall<'_>,
        key: &RecordKey,
        record: Option<&Record>,
        verdict: OperatorVerdict,
    ) -> Result<(KeyVerdict, Bytes), Failure> {
        let OperatorVerdict::Executed(envelope) = verdict else { return Ok((KeyVerdict::NotExecuted, Bytes::new())) };
        let envelope = self.filter_verdict(&key.tenant, record, &envelope)?;
        let (bytes, digest) = served.partition.with_vault(|vault| vault.store_envelope(key, &envelope))?;
        Ok((KeyVerdict::Executed(digest), bytes))
    }
}

/// Refuses the verdict that nothing was executed while another region may be executing the request.
async fn require_no_hidden_grant(
    served: &LeaderCall<'_>,
    call: &ResolveCall,
    is_in_doubt: bool,
    until: Monotonic,
) -> Result<(), Failure> {
    if call.verdict == OperatorVerdict::NotExecuted && (is_in_doubt || !served.confirm_sole_acting(until).await) {
        return Err(region_unreachable(
            "an unreachable region may have granted the key, or extended its grant: it can be released once that \
             region is back or declared lost",
        ));
    }
    Ok(())
}
