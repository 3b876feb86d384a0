//! Detects requests without a key that equal a recent one. Keeps digests only.

use std::collections::{HashMap, VecDeque};
use std::time::Duration;

use crate::client::clock::Moment;

/// How long after a request an equal one counts as its repetition. Covers the usual timeouts and pauses of clients.
const WINDOW: Duration = Duration::from_secs(60);
/// Maximum number of digests, which take about 0.5 MiB. At higher rates the window is shorter.
const MAX_DIGESTS: usize = 4_096;

/// The digests of the latest distinct requests.
#[derive(Debug, Default)]
pub(super) struct RecentDigests {
    last_seen: HashMap<[u8; 32], Moment>,
    /// Oldest first.
    order: VecDeque<[u8; 32]>,
}

impl RecentDigests {
    /// Records a request. Returns true if an equal one was recorded within the window.
    pub(super) fn record(&mut self, digest: [u8; 32], now: Moment) -> bool {
        if let Some(before) = self.last_seen.insert(digest, now) {
            return now.since(before) <= WINDOW;
        }
        if self.order.len() == MAX_DIGESTS
            && let Some(oldest) = self.order.pop_front()
        {
            self.last_seen.remove(&oldest);
        }
        self.order.push_back(digest);
        false
    }
}

#[cfg(test)]
mod tests {
    use sha2::{Digest as _, Sha256};

    use super::*;

    fn record(recent: &mut RecentDigests, request: usize, second: u64) -> bool {
        recent.record(Sha256::digest(request.to_be_bytes()).into(), Moment::at(Duration::from_secs(second)))
    }

    #[test]
    fn the_window_begins_with_the_latest_equal_request() {
        let mut recent = RecentDigests::default();
        assert_eq!(
            [0, 60, 120, 181, 182].map(|second| record(&mut recent, 1, second)),
            [false, true, true, false, true]
        );
        assert!(!record(&mut recent, 2, 182));
    }

    #[test]
    fn a_full_table_drops_its_oldest_digest() {
        let mut recent = RecentDigests::default();
        assert!((0..=MAX_DIGESTS).all(|request| !record(&mut recent, request, 0)));
        assert!((1..=MAX_DIGESTS).all(|request| record(&mut recent, request, 0)));
        assert!(!record(&mut recent, 0, 0));
        assert_eq!((recent.last_seen.len(), recent.order.len()), (MAX_DIGESTS, MAX_DIGESTS));
    }
}
