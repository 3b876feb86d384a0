//! The leader's part in a check (R26): reads the question about a held key, and records the answer.
//!
//! `serving/checks` sends the question, and `reservation::check` decides what an answer changes.

use bytes::Bytes;

use crate::base::clock::Monotonic;
use crate::base::ids::{EndpointName, Epoch, FencingToken, RecordKey};
use crate::base::time::LogTime;
use crate::region::calls::OperatorVerdict;
use crate::region::failure::Failure;
use crate::region::keys::KeyService;
use crate::region::keys::granted_keys::reply_error;
use crate::region::keys::leader_call::{LeaderCall, region_unreachable};
use crate::rules::multi_region::key_resolution::may_ask_check;
use crate::rules::reservation::check::CheckAnswer;
use crate::rules::reservation::{CommandKind, KeyReply, Record};
use crate::storage::codec::pb;

/// What a check is told about a held key.
#[derive(Clone, Debug)]
pub(crate) struct Question {
    pub(crate) key: RecordKey,
    pub(crate) endpoint: EndpointName,
    /// Without the query. Empty if it is unknown, as is the correlation id.
    pub(crate) path: String,
    pub(crate) correlation_id: String,
    pub(crate) cause: String,
    pub(crate) attempt: u32,
    /// The key's last token.
    pub(crate) token: FencingToken,
    pub(crate) began_at: LogTime,
    pub(crate) delivery: Option<pb::Delivery>,
}

impl KeyService {
    /// Reads the question about a key, with the epoch in which its answer counts. `None` if the key awaits no check.
    ///
    /// # Errors
    /// If this node does not serve the key now, or the key is in doubt.
    pub(crate) async fn question(
        &self,
        key: &RecordKey,
        until: Monotonic,
    ) -> Result<Option<(Question, Epoch)>, Failure> {
        let served = self.lead_key_call(key, until).await?;
        let Some(record) = self.record_to_check(&served, key, until).await? else { return Ok(None) };
        let Some(last) = record.last() else { return Ok(None) };
        let partition = served.partition;
        let read = |story| partition.with_vault(|vault| vault.read_request(key, story));
        let request = record.story.as_deref().map(read).transpose()?.unwrap_or_default();
        let read = |stored| partition.with_vault(|vault| vault.read_delivery(key, stored));
        // An erased delivery is empty.
        let delivery = record.delivery.as_deref().map(read).transpose()?.filter(|kept| !kept.method.is_empty());
        let (named_path, correlation_id) = request.texts();
        let question = Question {
            key: key.clone(),
            endpoint: record.endpoint.clone(),
            path: path_in(named_path, &record.endpoint).to_owned(),
            correlation_id: correlation_id.to_owned(),
            cause: record.cause().unwrap_or_default().to_owned(),
            attempt: last.number,
            token: last.token,
            began_at: record.began_at().unwrap_or_default(),
            delivery,
        };
        Ok(Some((question, served.scope.epoch())))
    }

    /// Records the answer to a question of `epoch`. `verdict` is `None` if the service cannot tell. Nothing is recorded if
    /// the key has changed since, or another region may have acted for it.
    ///
    /// # Errors
    /// If this node does not serve the key now. The key is asked about again, unless the answer was recorded.
    pub(crate) async fn record_answer(
        &self,
        (question, epoch): (&Question, Epoch),
        (url, verdict): (&str, Option<OperatorVerdict>),
        until: Monotonic,
    ) -> Result<(), Failure> {
        let key = &question.key;
        let served = self.lead_key_call(key, until).await?;
        let record = self.record_to_check(&served, key, until).await?.filter(|_| served.scope.epoch() == epoch);
        let Some(record) = record else { return Ok(()) };
        let stored = verdict.map(|verdict| self.store_verdict(&served, key, Some(&record), verdict)).transpose()?;
        let (verdict, bytes) = stored.map_or((None, Bytes::new()), |(verdict, bytes)| (Some(verdict), bytes));
        let answer = CheckAnswer { token: question.token, verdict, url: url.into() };
        let reply = served.propose(key, CommandKind::Check(Box::new(answer)), bytes).await?;
        if matches!(reply, KeyReply::Resolved(_) | KeyReply::StaleToken(_)) { Ok(()) } else { Err(reply_error(&reply)) }
    }

    /// The record of a key, if it awaits a check. Fails while another region may be running it.
    async fn record_to_check(
        &self,
        served: &LeaderCall<'_>,
        key: &RecordKey,
        until: Monotonic,
    ) -> Result<Option<Record>, Failure> {
        let (known, partition) = (served.import_grants(key).await?, served.partition);
        // After a loss of data, attempts that the store has forgotten may be running.
        let is_stopped =
            self.config.cluster_config().losses.is_closed || self.clients_ahead.awaits_operator(&key.tenant, partition);
        let is_sole = served.confirm_sole_acting(until).await;
        let own = partition.read(partition.group.record(key))?;
        let Some(record) = own.filter(|own| own.awaits_check() && known.answer_record.is_none()) else {
            return Ok(None);
        };
        if is_stopped || !is_sole || !may_ask_check(&record, known.earlier_epochs) {
            return Err(region_unreachable("the key is in doubt"));
        }
        Ok(Some(record))
    }
}

impl LeaderCall<'_> {
    /// Whether the retry of a held key should wait for its endpoint's check.
    pub(super) fn expects_check(&self, key: &RecordKey) -> Result<bool, Failure> {
        let record = self.partition.read(self.partition.group.record(key))?;
        Ok(record.is_some_and(|record| record.expects_check(self.partition.date())))
    }
}

/// The path of a request. A story has method and path only if they are not the name of the endpoint.
fn path_in<'a>(named_path: &'a str, endpoint: &'a EndpointName) -> &'a str {
    let path = |name: &'a str| name.split_once(' ').map(|(_, path)| path).filter(|path| path.starts_with('/'));
    path(named_path).or(path(endpoint.as_str()).filter(|path| !path.contains(['{', '*']))).unwrap_or_default()
}
