//! Counts held keys, stored failures, kept deliveries and unfinished sagas by tenant and endpoint as their records change, so that gauges and pages need no scan.

use std::collections::BTreeMap;

use crate::base::ids::{EndpointName, TenantId};
use crate::base::time::LogTime;

/// The held keys of one group, by the second in which their request began. An outage holds many keys within few
/// seconds, so this is far smaller than a list of them.
#[derive(Debug, Default)]
pub(crate) struct HeldKeys(BTreeMap<(Waiting, TenantId, EndpointName), (u64, BySecond)>);

type BySecond = BTreeMap<u64, u32>;

/// What a counted key waits for. It may wait for several things.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Waiting {
    /// It is held, and a check may be asked about it.
    ForVerdict,
    /// It is held, and no check will settle it.
    ForPerson,
    /// It is held after a broken upload, until it expires. A check may be asked about it.
    AfterUpload,
    /// It has a stored failure, until it expires.
    AfterFailure,
    /// It has the delivery of a webhook.
    ToRun,
    /// It has a saga that no attempt continues, and is not held.
    ToFinish,
}

impl Waiting {
    /// What a held key waits for.
    pub(crate) const fn of_held(is_broken_upload: bool, is_open_to_check: bool) -> Self {
        match (is_broken_upload, is_open_to_check) {
            (true, _) => Self::AfterUpload,
            (false, true) => Self::ForVerdict,
            (false, false) => Self::ForPerson,
        }
    }
}

/// A key that has become held, or is no longer.
#[derive(Clone, Debug)]
pub(crate) struct HeldChange {
    pub(crate) waiting: Waiting,
    pub(crate) tenant: TenantId,
    pub(crate) endpoint: EndpointName,
    pub(crate) began_at: LogTime,
    pub(crate) is_added: bool,
}

/// The held keys of one endpoint.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct HeldEndpoint {
    pub(crate) tenant: TenantId,
    pub(crate) endpoint: EndpointName,
    pub(crate) keys: u64,
    /// When the oldest request began, rounded down to a second.
    pub(crate) oldest: LogTime,
}

impl HeldKeys {
    pub(crate) fn apply(&mut self, HeldChange { waiting, tenant, endpoint, began_at, is_added }: HeldChange) {
        let (name, second) = ((waiting, tenant, endpoint), began_at.unix_ms() / 1_000);
        let (keys, by_second) = self.0.entry(name.clone()).or_default();
        let of_second = by_second.entry(second).or_default();
        debug_assert!(is_added || *of_second > 0, "only a key that was counted is removed");
        if is_added {
            (*keys, *of_second) = (*keys + 1, *of_second + 1);
        } else if *of_second > 0 {
            (*keys, *of_second) = (*keys - 1, *of_second - 1);
        }
        if *of_second == 0 {
            by_second.remove(&second);
        }
        if *keys == 0 {
            self.0.remove(&name);
        }
    }

    /// With `before`, only the keys count whose request began before that time.
    pub(crate) fn endpoints(&self, wanted: Waiting, before: Option<LogTime>) -> impl Iterator<Item = HeldEndpoint> {
        let counted = self.0.iter().filter(move |((waiting, ..), _)| *waiting == wanted);
        counted.filter_map(move |((_, tenant, endpoint), (all, by_second))| {
            let oldest = LogTime::from_unix_ms(by_second.first_key_value()?.0 * 1_000);
            let older = |before: LogTime| by_second.range(..before.unix_ms() / 1_000).map(|(_, keys)| u64::from(*keys));
            let keys = before.map_or(*all, |before| older(before).sum());
            (keys > 0).then(|| HeldEndpoint { tenant: tenant.clone(), endpoint: endpoint.clone(), keys, oldest })
        })
    }
}

/// The endpoints that have keys with an unknown outcome. Each list is as [`add_up`] returns it.
#[derive(Debug, Default)]
pub(crate) struct UnknownOutcomes {
    /// The keys that wait for a person.
    pub(crate) held: Vec<HeldEndpoint>,
    pub(crate) uploads: Vec<HeldEndpoint>,
    pub(crate) failures: Vec<HeldEndpoint>,
}

impl UnknownOutcomes {
    /// The sums of all kinds.
    pub(crate) fn endpoints(&self) -> Vec<HeldEndpoint> {
        add_up([&self.held, &self.uploads, &self.failures].into_iter().flatten().cloned())
    }
}

/// The keys of all these endpoints.
pub(crate) fn total(endpoints: &[HeldEndpoint]) -> u64 {
    endpoints.iter().map(|one| one.keys).sum()
}

/// Adds up the endpoints of several groups. The one with the oldest request comes first.
pub(crate) fn add_up(endpoints: impl IntoIterator<Item = HeldEndpoint>) -> Vec<HeldEndpoint> {
    let mut sums: BTreeMap<_, HeldEndpoint> = BTreeMap::new();
    for one in endpoints {
        let (keys, oldest) = (one.keys, one.oldest);
        let sum = sums.entry((one.tenant.clone(), one.endpoint.clone())).or_insert(HeldEndpoint { keys: 0, ..one });
        (sum.keys, sum.oldest) = (sum.keys + keys, sum.oldest.min(oldest));
    }
    let mut sums = Vec::from_iter(sums.into_values());
    sums.sort_by_key(|sum| sum.oldest);
    sums
}
