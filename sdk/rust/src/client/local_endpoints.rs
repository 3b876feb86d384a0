//! The endpoints that a client knows to be `local`. Their Reserves stay with a silent region for one send: if the region
//! has only paused, it grants one copy of a request, and another region would grant the next copy without a flag.

use std::collections::HashSet;
use std::hash::{BuildHasher as _, RandomState};

use crate::proto::v1;

/// Names may contain ids. At least this many of the latest are kept.
const GENERATION: usize = 1_024;

/// Hashes of tenant and endpoint, so that a call allocates nothing.
#[derive(Debug, Default)]
pub(super) struct LocalEndpoints {
    hasher: RandomState,
    newer: HashSet<u64>,
    older: HashSet<u64>,
}

impl LocalEndpoints {
    pub(super) fn contains(&self, tenant: &str, endpoint: &str) -> bool {
        let hash = self.hasher.hash_one((tenant, endpoint));
        self.newer.contains(&hash) || self.older.contains(&hash)
    }

    /// A `local` grant has epoch 0. A flagged one shows nothing: any endpoint that fails open may get it in an outage.
    pub(super) fn record_outcome(&mut self, request: &v1::ReserveRequest, response: &v1::ReserveResponse) {
        if let Some(v1::reserve_response::Outcome::Granted(granted)) = &response.outcome
            && !granted.possible_duplicate
        {
            let is_local = granted.fencing.as_ref().is_some_and(|token| token.epoch == 0);
            self.record(&request.tenant, &request.endpoint, is_local);
        }
    }

    pub(super) fn record(&mut self, tenant: &str, endpoint: &str, is_local: bool) {
        let hash = self.hasher.hash_one((tenant, endpoint));
        if !is_local {
            self.newer.remove(&hash);
            self.older.remove(&hash);
        } else if self.newer.insert(hash) && self.newer.len() >= GENERATION {
            self.older = std::mem::take(&mut self.newer);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_last_unflagged_grant_decides() {
        let mut known = LocalEndpoints::default();
        let request = v1::ReserveRequest { tenant: "shop".into(), endpoint: "mail".into(), ..Default::default() };
        for (epoch, possible_duplicate, is_local) in [(0, true, false), (0, false, true), (2, false, false)] {
            let fencing = Some(v1::FencingToken { epoch, sequence: 1 });
            let granted = v1::Granted { fencing, possible_duplicate, ..Default::default() };
            let outcome = Some(v1::reserve_response::Outcome::Granted(granted));
            known.record_outcome(&request, &v1::ReserveResponse { outcome, epoch: None });
            assert_eq!((known.contains("shop", "mail"), known.contains("other", "mail")), (is_local, false));
        }
    }

    #[test]
    fn old_names_are_forgotten() {
        let mut known = LocalEndpoints::default();
        (0..2 * GENERATION).for_each(|id| known.record("shop", &id.to_string(), true));
        assert!(!known.contains("shop", "0") && known.contains("shop", &GENERATION.to_string()));
    }
}
