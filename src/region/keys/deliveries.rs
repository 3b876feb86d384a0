//! `Keep`: stores the delivery of a webhook with its key. `reservation::delivery` has the rules.

use std::time::Duration;

use bytes::Bytes;

use crate::base::clock::Monotonic;
use crate::region::calls::{GrantCall, KeepCall, Located, ReleaseCall, ReserveCall, ReserveOutcome};
use crate::region::failure::Failure;
use crate::region::keys::KeyService;
use crate::region::keys::granted_keys::reply_error;
use crate::region::keys::leader_call::LeaderCall;
use crate::rules::reservation::command::{CommandKind, KeyCommand};
use crate::rules::reservation::delivery::{Keep, Keeping};
use crate::rules::reservation::{KeyReply, Record};

impl KeyService {
    /// Keeps a delivery, unless the cluster's version or the endpoint's policy keeps it out of the store.
    ///
    /// # Errors
    /// If there is no outcome. The call can be repeated in any case.
    pub(crate) async fn keep(&self, call: &KeepCall, until: Monotonic) -> Result<Located<Keeping>, Failure> {
        let (mut served, mut record) = self.lead_keep(call, until).await?;
        if !self.config.cluster_config().version.keeps_work() || self.reserve_terms(&call.reserve).is_outcome_only {
            return Ok(Located { outcome: Keeping::NotKept, location: served.location() });
        }
        if record.is_none() && call.is_signed {
            drop(served);
            Box::pin(self.create_free_record(&call.reserve, until)).await?;
            (served, record) = self.lead_keep(call, until).await?;
        }
        let outcome = self.propose_keep(&served, call, record.as_ref()).await?;
        // The sender forgets an event that is acknowledged, so it has to outlast this region.
        served.is_global = outcome == Keeping::Acknowledged;
        served.wait_until_replicated(until).await?;
        Ok(Located { outcome, location: served.location() })
    }

    /// Begins to serve the call, and reads the key with what other regions know of it.
    async fn lead_keep(&self, call: &KeepCall, until: Monotonic) -> Result<(LeaderCall<'_>, Option<Record>), Failure> {
        let key = &call.reserve.key;
        let served = self.lead_key_call(key, until).await?;
        let known = served.import_grants(key).await?;
        let record = known.answer_record.or(served.partition.read(served.partition.group.record(key))?);
        Ok((served, record))
    }

    /// Grants and releases the key of an event that was refused, as during a pause. Only a grant makes a record and binds
    /// the key to a home, and some senders never deliver again. If this node dies in between, the key lapses as repeatable.
    async fn create_free_record(&self, refused: &ReserveCall, until: Monotonic) -> Result<(), Failure> {
        // Without a nonce, so that no client can get this grant.
        let (worker, nonce, wait) = (String::new(), None, Duration::ZERO);
        let reserve = ReserveCall { worker, nonce, wait, is_repeatable: true, ..refused.clone() };
        if let ReserveOutcome::Granted(grant) = self.reserve(&reserve, until).await?.outcome {
            let release = ReleaseCall(GrantCall { key: reserve.key, token: grant.token });
            self.release(&release, until).await.map_err(Failure::into_indefinite)?;
        }
        Ok(())
    }

    async fn propose_keep(
        &self,
        served: &LeaderCall<'_>,
        KeepCall { reserve, is_signed, delivery }: &KeepCall,
        record: Option<&Record>,
    ) -> Result<Keeping, Failure> {
        let (key, group) = (&reserve.key, &served.partition.group);
        let keep = Keep {
            fingerprint: reserve.owned_fingerprint(record),
            delivery: served
                .partition
                .with_vault(|vault| vault.store_delivery(key, delivery, group.state().log_time))?,
            is_signed: *is_signed,
        };
        let command = KeyCommand { epoch: served.scope.epoch(), kind: CommandKind::Keep(Box::new(keep)) };
        // Most retries of a sender change nothing, and their bodies stay out of the log.
        let reply = match served.partition.read(group.preview(key, &reserve.endpoint, record, &command))? {
            Some(reply) => reply,
            None => {
                self.admission.disk.check()?;
                served.propose(key, command.kind, Bytes::new()).await?
            }
        };
        if let KeyReply::Kept(keeping) = reply { Ok(keeping) } else { Err(reply_error(&reply)) }
    }
}
