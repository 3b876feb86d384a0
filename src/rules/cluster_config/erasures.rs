//! The erasures of a cluster, in a form that outlives it: backups and `holdfast ctl data erasures` have this list, and a
//! restore repeats what its data lacks. The source is the audit log, which keeps them much longer than the cleanups.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use super::audit::{AuditAction, AuditEntry};
use super::protection::KeySelection;
use crate::base::time::LogTime;

/// What precedes the time in the detail of an erasure's audit entry.
const STORED_UNTIL: &str = "stored until log time ";

/// What a cluster has erased. Times are in milliseconds since the Unix epoch.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ErasureList {
    /// The id of the cluster.
    pub cluster_id: String,
    /// Earlier erasures may be missing, because the audit log has dropped them. 0 if it has dropped nothing.
    pub since_unix_ms: u64,
    /// Later erasures may be missing.
    pub until_unix_ms: u64,
    /// The selections, each with the time of its last erasure.
    pub erasures: BTreeMap<KeySelection, u64>,
}

impl ErasureList {
    /// Adds an erasure.
    pub fn add(&mut self, keys: KeySelection, unix_ms: u64) {
        let last = self.erasures.entry(keys).or_default();
        *last = unix_ms.max(*last);
    }

    /// Adds an entry of the audit log, if it is that of an erasure.
    ///
    /// # Errors
    /// If such an entry does not name what was erased.
    pub(crate) fn add_audited(&mut self, entry: AuditEntry) -> Result<(), String> {
        if entry.action == AuditAction::Erase {
            let stated = entry.detail.strip_prefix(STORED_UNTIL).and_then(|time| time.parse().ok());
            self.add(entry.target.try_into()?, stated.unwrap_or(entry.at.unix_ms()));
        }
        Ok(())
    }

    /// Adds another list of the cluster, and returns the selections that this one lacked. An erasure from before this
    /// list begins counts as known: to repeat it would erase what was stored since.
    pub fn merge(&mut self, other: Self) -> Vec<KeySelection> {
        if other.since_unix_ms <= self.until_unix_ms {
            self.until_unix_ms = self.until_unix_ms.max(other.until_unix_ms);
        }
        let mut lacked = Vec::new();
        for (keys, unix_ms) in other.erasures {
            if unix_ms >= self.since_unix_ms && self.erasures.get(&keys).is_none_or(|known| *known < unix_ms) {
                self.add(keys.clone(), unix_ms);
                lacked.push(keys);
            }
        }
        lacked
    }
}

/// The detail of an erasure's audit entry. One that a restore repeats reaches beyond the log time of its entry.
pub(super) fn audit_detail(reaches: LogTime) -> String {
    format!("{STORED_UNTIL}{}", reaches.unix_ms())
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use proptest::test_runner::RngSeed;

    use super::*;
    use crate::base::ids::{TenantId, key_in_scope};

    fn list(since_unix_ms: u64, until_unix_ms: u64, tenants: &[(&str, u64)]) -> ErasureList {
        let all_of = |tenant| KeySelection::of_scope(TenantId::parse(tenant).unwrap(), "");
        let erasures = tenants.iter().map(|(tenant, at)| (all_of(*tenant), *at)).collect();
        ErasureList { cluster_id: "c".to_owned(), since_unix_ms, until_unix_ms, erasures }
    }

    #[test]
    fn a_merge_returns_what_was_lacking_and_hides_no_gap() {
        let mut own = list(10, 20, &[("known", 12), ("again", 13)]);
        let other = list(0, 30, &[("dropped", 5), ("known", 12), ("again", 25), ("missed", 15), ("new", 26)]);
        let lacked: Vec<_> = own.merge(other.clone()).iter().map(|keys| keys.tenant.to_string()).collect();
        assert_eq!(lacked, ["again", "missed", "new"]);
        assert!(own.merge(other).is_empty());
        assert_eq!(own.merge(list(40, 50, &[("late", 45)])).len(), 1);
        assert_eq!(own.until_unix_ms, 30, "nothing is known of the time from 30 to 40");
    }

    #[test]
    fn a_mistyped_subject_selects_nothing() {
        for text in ["", "acme", "tenant acme/a", "key acme", "key acme/", "scope acme/*", "scope acme/ada*"] {
            assert!(KeySelection::try_from(text.to_owned()).is_err(), "{text}");
        }
    }

    proptest! {
        #![proptest_config(ProptestConfig { rng_seed: RngSeed::Fixed(61), ..ProptestConfig::default() })]

        #[test]
        fn every_selection_is_read_as_it_was_written(
            tenant in "[a-z._-]{1,9}",
            scope in "\\PC{0,3}",
            key in "[!-~]{1,3}[/*]?",
        ) {
            let tenant = TenantId::parse(&tenant).unwrap();
            let mut written = ErasureList::default();
            written.add(KeySelection::of_scope(tenant.clone(), &scope), 1);
            written.add(KeySelection { tenant, selector: key_in_scope(&key, &scope).into() }, 2);
            let text = serde_json::to_string(&written).unwrap();
            prop_assert_eq!(serde_json::from_str::<ErasureList>(&text).unwrap(), written);
        }
    }
}
