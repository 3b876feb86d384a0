//! Label sets that clients choose, up to a limit. The first ones have their own counters, further ones are counted
//! under [`OTHER`]. Counting an existing set takes one hash and no allocation.

use std::collections::HashMap;
use std::fmt::Display;
use std::hash::BuildHasher as _;
use std::sync::{PoisonError, RwLock, RwLockReadGuard};

use super::catalog::Metric;
use super::exposition::Page;
use super::instruments::Counter;
use crate::base::hashing::KeyedHasher;
use crate::base::limits;
use crate::base::telemetry::LogThrottle;

/// Value of labels without a set of their own. No tenant can have this name.
pub(crate) const OTHER: &str = "(other)";

/// Maximum size of a label set in bytes.
const MAX_SET_BYTES: usize = 512;

/// Shortest time between two log messages about a reached limit.
const LOG_WINDOW: std::time::Duration = std::time::Duration::from_secs(60);

/// Maximum numbers of label sets.
#[derive(Clone, Copy, Debug)]
pub(super) struct LabelSetLimits {
    /// In all.
    pub(super) total: usize,
    /// Of one tenant.
    pub(super) per_tenant: usize,
}

/// Limits of each metric with such labels.
pub(super) const LABEL_SET_LIMITS: LabelSetLimits =
    LabelSetLimits { total: limits::MAX_LABEL_SETS, per_tenant: limits::MAX_LABEL_SETS_PER_TENANT };

/// The counters of one label set.
#[derive(Debug)]
struct LabelSet<const LABELS: usize, const COUNTERS: usize> {
    labels: [Box<str>; LABELS],
    counters: [Counter; COUNTERS],
}

/// The label sets of one metric. The first label is the tenant.
#[derive(Debug)]
pub(super) struct LabelSets<const LABELS: usize, const COUNTERS: usize> {
    metric: &'static Metric,
    /// Labels that the client chooses: these are replaced by [`OTHER`].
    client_chosen: [bool; LABELS],
    limits: LabelSetLimits,
    hasher: KeyedHasher,
    table: RwLock<SetTable<LABELS, COUNTERS>>,
    overflows: Counter,
}

#[derive(Debug)]
struct SetTable<const LABELS: usize, const COUNTERS: usize> {
    /// By the hash of the labels. Two sets with the same hash would share their counters; that is as good as impossible.
    sets: HashMap<u64, LabelSet<LABELS, COUNTERS>, KeyedHasher>,
    /// Number of sets of each tenant.
    by_tenant: HashMap<Box<str>, usize>,
    limit_log: LogThrottle,
}

impl<const LABELS: usize, const COUNTERS: usize> LabelSets<LABELS, COUNTERS> {
    pub(super) fn new(metric: &'static Metric, chosen: [bool; LABELS], most: LabelSetLimits) -> Self {
        let (sets, by_tenant) = (HashMap::default(), HashMap::new());
        let table = RwLock::new(SetTable { sets, by_tenant, limit_log: LogThrottle::new(LOG_WINDOW) });
        let (hasher, overflows) = (KeyedHasher::default(), Counter::new());
        Self { metric, client_chosen: chosen, limits: most, hasher, table, overflows }
    }

    /// Adds to the counters of a label set.
    pub(super) fn add(&self, labels: [&str; LABELS], add: impl Fn(&[Counter; COUNTERS])) {
        if self.add_or_create(&labels, &add) {
            return;
        }
        self.overflows.increment();
        let _counted = self.add_or_create(&self.overflow_labels(&labels, true), &add)
            || self.add_or_create(&self.overflow_labels(&labels, false), &add);
    }

    /// Returns the label set under which a set without counters of its own is counted.
    fn overflow_labels<'a>(&self, labels: &[&'a str; LABELS], keep_tenant: bool) -> [&'a str; LABELS] {
        let mut rest = *labels;
        for (at, (label, chosen)) in rest.iter_mut().zip(self.client_chosen).enumerate() {
            if chosen && !(keep_tenant && at == 0) {
                *label = OTHER;
            }
        }
        rest
    }

    /// Returns `false` if the label set does not exist, and a limit is reached.
    fn add_or_create(&self, labels: &[&str; LABELS], add: &impl Fn(&[Counter; COUNTERS])) -> bool {
        let id = self.hasher.hash_one(labels);
        if let Some(set) = self.read().sets.get(&id) {
            add(&set.counters);
            return true;
        }
        let mut table = self.table.write().unwrap_or_else(PoisonError::into_inner);
        let SetTable { sets, by_tenant, limit_log } = &mut *table;
        // Another thread may have created it meanwhile.
        if !sets.contains_key(&id) {
            let tenant = labels.first().copied().unwrap_or_default();
            let of_tenant = by_tenant.get(tenant).copied().unwrap_or_default();
            if !self.has_room(labels, sets.len(), of_tenant) {
                if limit_log.count().is_some() {
                    let (metric, sets, limited) = (self.metric.name, sets.len(), self.overflows.get());
                    tracing::warn!(metric, sets, limited, "label set limit reached, counting as (other)");
                }
                return false;
            }
            by_tenant.insert(tenant.into(), of_tenant.saturating_add(1));
        }
        let new = || LabelSet { labels: labels.map(Box::from), counters: [const { Counter::new() }; COUNTERS] };
        add(&sets.entry(id).or_insert_with(new).counters);
        true
    }

    /// Whether another label set may be created, with this number of sets in all and of the tenant.
    fn has_room(&self, labels: &[&str; LABELS], total: usize, of_tenant: usize) -> bool {
        if labels.iter().map(|label| label.len()).sum::<usize>() > MAX_SET_BYTES {
            return false;
        }
        // The sets for the rest are created even if the limit is reached: that of a tenant, and that of all.
        let mut is_rest = labels.iter().zip(self.client_chosen).map(|(label, chosen)| !chosen || *label == OTHER);
        let is_any_tenant = is_rest.next().unwrap_or_default();
        let is_tenant_rest = is_rest.all(|is_rest| is_rest);
        (is_any_tenant && is_tenant_rest)
            || (total < self.limits.total && (is_tenant_rest || of_tenant < self.limits.per_tenant))
    }

    fn read(&self) -> RwLockReadGuard<'_, SetTable<LABELS, COUNTERS>> {
        self.table.read().unwrap_or_else(PoisonError::into_inner)
    }

    /// Name of the metric.
    pub(super) fn name(&self) -> &'static str {
        self.metric.name
    }

    /// Number of label sets.
    pub(super) fn len(&self) -> usize {
        self.read().sets.len()
    }

    /// Number of additions that were counted under another set than their own.
    pub(super) fn overflows(&self) -> u64 {
        self.overflows.get()
    }

    /// Calls `show` for every label set and its counters.
    pub(super) fn for_each(&self, mut show: impl FnMut(&[Box<str>; LABELS], &[Counter; COUNTERS])) {
        for set in self.read().sets.values() {
            show(&set.labels, &set.counters);
        }
    }
}

impl<const LABELS: usize> LabelSets<LABELS, 1> {
    /// Counts an event.
    pub(super) fn increment(&self, labels: [&str; LABELS]) {
        self.add(labels, |[count]| count.increment());
    }

    /// Writes the metric, if it has one counter for each label set.
    pub(super) fn write(&self, page: &mut Page) {
        let mut samples = page.metric(self.metric);
        self.for_each(|labels, [count]| {
            samples.value(&labels.each_ref().map(|label| label as &dyn Display), count.get());
        });
    }
}

#[cfg(test)]
mod tests {
    use super::super::catalog::Kind;
    use super::*;

    static METRIC: Metric = Metric { name: "test", kind: Kind::Counter, labels: &["a", "b", "c"], help: "" };
    const FEW: LabelSetLimits = LabelSetLimits { total: 10, per_tenant: 4 };

    fn sets() -> LabelSets<3, 2> {
        LabelSets::new(&METRIC, [true, false, true], FEW)
    }

    fn counted(sets: &LabelSets<3, 2>) -> Vec<(String, u64)> {
        let mut counted = Vec::new();
        sets.for_each(|labels, counters| counted.push((labels.join("/"), counters[1].get())));
        counted.sort();
        counted
    }

    #[test]
    fn a_tenant_with_many_versions_leaves_room_for_others() {
        let sets = sets();
        for version in 0..1_000 {
            sets.add(["greedy", "high", &format!("v{version}")], |counters| counters[1].add(1));
        }
        sets.add(["modest", "high", "v1"], |counters| counters[1].add(7));
        let expected = [
            ("greedy/high/(other)", 996),
            ("greedy/high/v0", 1),
            ("greedy/high/v1", 1),
            ("greedy/high/v2", 1),
            ("greedy/high/v3", 1),
            ("modest/high/v1", 7),
        ];
        assert_eq!(counted(&sets), expected.map(|(labels, count)| (labels.to_owned(), count)));
        assert_eq!(sets.overflows(), 996);
    }

    #[test]
    fn beyond_the_limit_every_event_is_counted_in_few_sets() {
        let sets = sets();
        for number in 0..1_000_u64 {
            let severity = if number % 2 == 0 { "high" } else { "low" };
            sets.add([&format!("t{number}"), severity, &format!("v{number}")], |counters| counters[1].add(1));
        }
        assert_eq!(sets.len(), 12, "ten of their own, and one for the rest of each severity");
        let counted = counted(&sets);
        assert_eq!(counted.iter().map(|(_, count)| count).sum::<u64>(), 1_000);
        assert!(counted.contains(&("(other)/high/(other)".to_owned(), 495)), "{counted:?}");
        assert_eq!(sets.overflows(), 990);
    }

    #[test]
    fn labels_with_the_same_concatenation_are_different_sets() {
        let sets = sets();
        sets.add(["a", "high", "b"], |counters| counters[1].add(1));
        sets.add(["ah", "igh", "b"], |counters| counters[1].add(2));
        assert_eq!(counted(&sets).len(), 2);
    }

    #[test]
    fn labels_longer_than_any_name_are_counted_as_other() {
        let sets = sets();
        sets.add(["a", "high", &"v".repeat(MAX_SET_BYTES)], |counters| counters[1].add(1));
        assert_eq!(counted(&sets), [("a/high/(other)".to_owned(), 1)]);
    }

    #[test]
    fn every_valid_name_fits() {
        let most = limits::MAX_TENANT_BYTES + limits::MAX_ENDPOINT_BYTES + limits::MAX_CLIENT_VERSION_BYTES;
        assert!(most + "critical".len() <= MAX_SET_BYTES);
    }
}
