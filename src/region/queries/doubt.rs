//! Lists the keys in doubt of a partition, from this node's replicas and the votes of the other regions. A grant needs
//! only a majority of the votes, so no region has all names by itself.
//!
//! Not here: what a trace means (`multi_region::doubt`), and what a leader does with the list (`partition/doubt_watch`).

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use futures_util::future::join_all;

use crate::base::clock::{self, Monotonic};
use crate::base::ids::{Epoch, HomeId, PartitionId, RecordKey, RegionName};
use crate::base::limits::{self, DOUBT_PAGE_KEYS};
use crate::base::platform;
use crate::region::failure::{Failure, unexpected_reply};
use crate::region::partition::Partition;
use crate::region::partition::global_view::GlobalView;
use crate::region::partition::remote_voters::VoteQuery;
use crate::region::queries::lists::KeyQueries;
use crate::rules::multi_region::doubt::{GatheredVotes, GrantInDoubt, hiding_epochs};
use crate::rules::multi_region::registration::Vote;
use crate::rules::multi_region::state::{EarlierEpochs, LossCause};
use crate::rules::multi_region::vote_table::VotePage;
use crate::storage::codec::keys::KeyedRows;

/// A key in doubt.
#[derive(Clone, Debug)]
pub(crate) struct KeyInDoubt {
    /// The key.
    pub key: RecordKey,
    /// The grant that it may have.
    pub grant: GrantInDoubt,
    /// Whether a checkpoint of it was replicated.
    pub has_checkpoint: bool,
    pub(crate) is_registered: bool,
    pub(crate) votes: Vec<Vote>,
}

/// Why keys in doubt may be missing in a list.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, thiserror::Error)]
pub(crate) enum Gap {
    /// The votes of this region are needed.
    #[error("region {0} did not send its votes, and may know further keys")]
    NoVotes(RegionName),
    /// Tagged keys are never registered. No node knows whether clients send any, so every cluster reports this gap.
    #[error("a key that names its home, which a UUID does not, is listed only if its grant was replicated")]
    TaggedKeys,
    /// Some tenants did not register their keys in an ended epoch of this home.
    #[error(
        "every untagged key with the fixed home {0} may have been granted, also a new one: only those whose grant was \
         replicated are listed"
    )]
    FixedHome(HomeId),
    /// The cluster was restored, or a majority has forgotten committed entries.
    #[error(
        "the cluster was restored, or has forgotten entries, and the keys that it has lost cannot be known: a key without a \
         record, such as any new UUID, is refused until the loss is accepted, and then granted with the flag, also under `hold`"
    )]
    Restore,
}

/// A part of the list.
#[derive(Debug, Default)]
pub(crate) struct DoubtPage {
    /// The keys, in ascending order.
    pub keys: Vec<KeyInDoubt>,
    /// The key after which the partition has more to check.
    pub last: Option<RecordKey>,
    /// What the list cannot have.
    pub gaps: BTreeSet<Gap>,
}

impl KeyQueries<'_> {
    /// Checks the next keys of a partition that have a trace in an ended epoch.
    ///
    /// # Errors
    /// If the store cannot be read.
    pub(crate) async fn in_doubt(
        self,
        partition: PartitionId,
        after: Option<RecordKey>,
        until: Monotonic,
    ) -> Result<DoubtPage, Failure> {
        let partition = self.region.partitions.by_id(partition)?;
        let mut page = partition.keys_in_doubt(after, until).await?;
        page.gaps.extend(partition.unknowable_keys());
        Ok(page)
    }
}

impl Partition {
    /// Checks the next keys that have a trace in an ended epoch. Its gaps are the regions that did not respond.
    pub(crate) async fn keys_in_doubt(&self, after: Option<RecordKey>, until: Monotonic) -> Result<DoubtPage, Failure> {
        self.check_running()?;
        let Some(view) = self.global_view.clone() else { return Ok(DoubtPage::default()) };
        let homes = view.replica.group().homes();
        let mut epochs = Vec::new();
        let mut voters = BTreeSet::new();
        for (name, home) in homes.iter() {
            for ended in hiding_epochs(home) {
                epochs.push((name.clone(), ended.epoch));
                let all = ended.voting.iter().flat_map(|voting| &voting.electorate.voters);
                voters.extend(all.filter(|voter| ![&ended.region, &view.own_region].contains(voter)).cloned());
            }
        }
        if epochs.is_empty() {
            return Ok(DoubtPage::default());
        }
        let until = until.min(clock::monotonic().plus(Duration::from_millis(limits::REGISTRATION_TIMEOUT_MS)));
        let query = VoteQuery { partition: self.id(), epochs, after };
        let ask = |region| view.voters.list_votes(region, view.replica.group(), &query, until);
        let answers = join_all(voters.iter().map(ask)).await;
        let silent = voters.into_iter().zip(&answers).filter(|(_, answer)| answer.is_none());
        let gaps = silent.map(|(region, _)| Gap::NoVotes(region)).collect();
        let mut pages: Vec<VotePage> = answers.into_iter().flatten().collect();
        pages.push(self.group.votes(|table| table.page(&query.epochs, query.after.as_ref(), DOUBT_PAGE_KEYS)));
        let partition = self.clone();
        let checked = platform::run_blocking(move || partition.check_traces(&view, pages, query.after.as_ref()));
        Ok(DoubtPage { gaps, ..checked.await.map_err(|panicked| unexpected_reply(&panicked))?? })
    }

    /// Checks the first keys among these votes and the merged records without an outcome. Each source has a whole page
    /// unless it ends, so none lacks one of these keys.
    fn check_traces(
        &self,
        view: &GlobalView,
        pages: Vec<VotePage>,
        after: Option<&RecordKey>,
    ) -> Result<DoubtPage, Failure> {
        let global = view.replica.group().state();
        let mut traced: BTreeMap<RecordKey, Vec<Vote>> = BTreeMap::new();
        for (key, votes) in pages.into_iter().flatten() {
            traced.entry(key).or_default().extend(votes);
        }
        let is_all_lost = global.global_homes.values().flat_map(hiding_epochs).all(|ended| ended.lost.is_some());
        for index in [KeyedRows::InProgress].into_iter().chain((!is_all_lost).then_some(KeyedRows::Unfinished)) {
            for key in view.read(view.replica.group().store().indexed_keys(index, after, DOUBT_PAGE_KEYS))? {
                traced.entry(key).or_default();
            }
        }
        let mut page = DoubtPage { last: traced.keys().nth(DOUBT_PAGE_KEYS - 1).cloned(), ..DoubtPage::default() };
        for (key, votes) in traced.into_iter().take(DOUBT_PAGE_KEYS) {
            let merged = view.read(view.replica.record(&key))?;
            let gathered = GatheredVotes { votes: &votes, homes: &global.global_homes };
            let Some(grant) = gathered.grant_in_doubt(merged.as_ref(), global.expiry_time()) else { continue };
            if self.read(self.group.record(&key))?.is_some_and(|own| own.is_answered()) {
                continue;
            }
            let is_registered = !votes.is_empty() || merged.as_ref().is_some_and(|merged| merged.is_registered);
            let has_checkpoint = merged.and_then(|merged| merged.checkpoint_update?.checkpoint).is_some();
            page.keys.push(KeyInDoubt { key, grant, has_checkpoint, is_registered, votes });
        }
        Ok(page)
    }

    /// The kinds of keys that an earlier epoch may have granted without leaving a trace.
    fn unknowable_keys(&self) -> BTreeSet<Gap> {
        let config = self.homes.cluster_config();
        let has_lost =
            !config.losses.stopped.is_empty() || self.group.state().expiry_time() < config.losses.hides_until;
        let mut gaps = BTreeSet::from_iter((has_lost || self.group.lost_entries().is_some()).then_some(Gap::Restore));
        let is_restored = |home| self.group.past_epochs(home, Epoch::FIRST) != EarlierEpochs::Settled;
        let Some(view) = &self.global_view else {
            gaps.extend(self.homes.hashed().iter().any(is_restored).then_some(Gap::Restore));
            return gaps;
        };
        for (name, home) in view.replica.group().homes().iter() {
            let tenants = config.tenants.iter().filter(|(_, tenant)| tenant.home.as_ref() == Some(name));
            let mut switches: Vec<_> = tenants.map(|(tenant, _)| config.registration.since(tenant, true)).collect();
            switches.extend(self.homes.hashed().contains(name).then(|| config.registration.without_home_since()));
            for ended in hiding_epochs(home) {
                if ended.lost.as_ref().is_some_and(|lost| matches!(lost.cause, LossCause::Restored { .. })) {
                    gaps.insert(Gap::Restore);
                    continue;
                }
                gaps.insert(Gap::TaggedKeys);
                let revision = ended.voting.as_ref().map_or(0, |voting| voting.electorate.revision);
                if switches.iter().any(|since| since.is_none_or(|since| since > revision)) {
                    gaps.insert(Gap::FixedHome(name.clone()));
                }
            }
        }
        gaps
    }
}
