//! Records the grants that an ended epoch may have made (R22): before a call decides on its key, and for an operator's
//! verdict on a key in doubt. `multi_region::doubt` decides which.

use std::collections::BTreeMap;

use bytes::Bytes;

use crate::base::clock::Monotonic;
use crate::base::ids::{FencingToken, HomeId, RecordKey};
use crate::base::limits;
use crate::region::failure::{Cause, Failure};
use crate::region::keys::leader_call::{LeaderCall, import_failure, region_unreachable};
use crate::rules::multi_region::Home;
use crate::rules::multi_region::attempt::GrantName;
use crate::rules::multi_region::doubt::{GatheredVotes, GrantInDoubt, KnownGrants, Precaution};
use crate::rules::multi_region::key_resolution::listed_record;
use crate::rules::multi_region::state::EarlierEpochs;
use crate::rules::reservation::presume::{Intent, Presume};
use crate::rules::reservation::{CommandKind, Record};

impl LeaderCall<'_> {
    /// Applies what the global group has committed, if an ended epoch may have granted the key. A voter that has merged
    /// the late tail of that epoch sends no vote for its grants, so this replica needs the tail too.
    pub(super) async fn catch_up_with_voters(&self, until: Monotonic) -> Result<(), Failure> {
        let (Some(view), Some(key_epoch)) = (self.lease_view(), self.past.key_epoch) else { return Ok(()) };
        if view.require_home(&self.home)?.earlier_epochs(key_epoch) == EarlierEpochs::Settled {
            return Ok(());
        }
        let applied = Box::pin(view.global.propose(self.partition.id(), None, until)).await;
        applied.map(drop).map_err(|_| Cause::NotApplied("the latest grants of other regions".to_owned()).definite())
    }

    /// What a `Claim` is about to grant: the request of the key's last grant. `None` if it has none.
    pub(super) fn intent_of_claim(&self, key: &RecordKey) -> Result<Option<Intent>, Failure> {
        let partition = self.partition;
        let Some(view) = self.lease_view() else {
            return Ok(None);
        };
        let own = partition.read(partition.group.record(key))?;
        let record = match partition.merged_record(key)? {
            Some(merged) => listed_record(own, &merged, &view.own_region, None),
            None => own,
        };
        Ok(record.and_then(|record| {
            let fingerprint = record.last()?.fingerprint.clone();
            let at = partition.date();
            Some(Intent { fingerprint, endpoint: record.endpoint, terms: record.terms, at })
        }))
    }

    /// What the gathered votes ask for. `homes` were read before `merged`, the grants of the merged record.
    pub(super) fn precaution(
        &self,
        key: &RecordKey,
        homes: &BTreeMap<HomeId, Home>,
        own: Option<&Record>,
        merged: &[GrantName],
    ) -> Result<Precaution, Failure> {
        // Neither is granted again, and a full record has no room.
        if own.is_some_and(|own| own.is_answered() || own.attempts.len() > limits::MAX_ATTEMPTS) {
            return Ok(Precaution::None);
        }
        let origin = self.partition.merged_record(key)?.and_then(|merged| merged.origin());
        if origin.as_ref().is_some_and(|origin| origin.home != self.home) {
            return Ok(Precaution::Wait);
        }
        let own = own.into_iter().flat_map(|own| &own.attempts).map(|attempt| attempt.token);
        let merged = merged.iter().filter(|name| name.region.is_none()).map(|name| name.fencing);
        let is_merged = origin.is_some() && merged.clone().next().is_some();
        let tokens: Vec<_> = own.chain(merged).collect();
        let known = KnownGrants { home: &self.home, tokens: &tokens, is_merged };
        Ok(GatheredVotes { votes: &self.earlier_votes, homes }.precaution(known))
    }

    /// Commits a presumed grant. Like an import, it is no part of the call itself.
    pub(super) async fn presume(&self, key: &RecordKey, presume: Presume) -> Result<(), Failure> {
        let proposed = self.propose(key, CommandKind::Presume(Box::new(presume)), Bytes::new()).await;
        proposed.map(drop).map_err(import_failure)
    }

    /// Prepares the verdict that a key in doubt was executed, and returns the token to resolve. `named` is the token in
    /// the call. The operator cannot know the last one, so any of an earlier epoch is accepted.
    ///
    /// # Errors
    /// If no region that responds knows the key's request: the response could be replayed to no retry.
    pub(super) async fn presume_executed(&self, key: &RecordKey, named: FencingToken) -> Result<FencingToken, Failure> {
        let own = self.partition.read(self.partition.group.record(key))?;
        let is_free = own.as_ref().is_none_or(|own| own.state().is_free());
        let Some(view) = self.lease_view().filter(|_| is_free && named.epoch < self.scope.epoch()) else {
            return Ok(named);
        };
        let global = view.replica.group().state();
        let gathered = GatheredVotes { votes: &self.earlier_votes, homes: &global.global_homes };
        let found = gathered.grant_in_doubt(self.partition.merged_record(key)?.as_ref(), global.expiry_time());
        let Some(GrantInDoubt { token, intent: Some(intent), .. }) = found.filter(|found| found.home == self.home)
        else {
            return Err(region_unreachable(
                "the key is in doubt, and no region that responds knows its request: resolve it when the others are back",
            ));
        };
        self.presume(key, Presume { epoch: token.epoch, intent, may_run: false }).await?;
        let presumed = FencingToken::presumed(token.epoch);
        Ok(own.and_then(|own| own.last_token()).map_or(presumed, |last| last.max(presumed)))
    }
}
