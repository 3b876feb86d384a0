//! Decides when an expired record may be removed.

use holdfast_client::keys::KeyKind;

use crate::base::ids::{Epoch, HomeId, RecordKey};
use crate::base::time::LogTime;
use crate::rules::reservation::command::KeyFacts;
use crate::rules::reservation::record::{Record, StoredHome};

/// The decision on a record whose time in the expiry index has passed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SweepDecision {
    /// The record stays: it is in progress, its outcome is unknown, its expiry was postponed, or an unsettled epoch may
    /// have granted the key.
    Keep,
    /// The record is removed. For a tagged key, the endpoint's horizon rises to the key's time, in milliseconds since
    /// the Unix epoch.
    Remove {
        /// The key's time. `None` for an untagged key.
        raise_horizon_ms: Option<u64>,
    },
}

/// Decides whether a record is removed at log time `now`. `settled_since`: the first epoch of the home from which on
/// all epochs, except the open one, are settled or retired, as the proposer read it from the global group. A key that
/// an older epoch may have granted stays, since its first completion may not be replicated yet. For a home that never
/// moved this is epoch 1.
#[must_use]
pub fn sweep(record: &Record, key: KeyFacts, settled_since: Epoch, now: LogTime) -> SweepDecision {
    // No epoch before its first grant has granted a registered key without leaving votes, which outlive the record.
    let key_epoch = if record.is_registered() { record.first_epoch() } else { Some(key.mint_epoch) };
    match record.expires_at() {
        Some(expires_at) if expires_at < now && key_epoch.is_none_or(|epoch| epoch >= settled_since) => {
            SweepDecision::Remove { raise_horizon_ms: key.time_ms }
        }
        Some(_) | None => SweepDecision::Keep,
    }
}

/// Returns the epoch from which on the key's home is settled. `settled` has the homes with unsettled epochs. An opaque
/// key whose record does not name its home gets the latest epoch of any home.
#[must_use]
pub(crate) fn settled_since(settled: &[(HomeId, Epoch)], key: &RecordKey, stored: Option<&StoredHome>) -> Epoch {
    let may_be_home = |home: &HomeId| match key.key.kind() {
        KeyKind::Tagged(tagged) => home.as_str() == tagged.home(),
        KeyKind::Opaque => stored.is_none_or(|stored| stored.name == *home),
    };
    let since = settled.iter().filter(|(home, _)| may_be_home(home)).map(|(_, since)| *since);
    since.max().unwrap_or(Epoch::FIRST)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::base::ids::RegionName;
    use holdfast_client::keys::TaggedKey;

    use crate::base::ids::{EndpointName, FencingToken, Fingerprint, IdempotencyKey, TenantId};
    use crate::rules::reservation::record::{Attempt, GrantTerms, OnLapse, Phase};

    #[test]
    fn what_stays_for_one_home_does_not_stay_for_another() {
        let of = |key: &str| {
            let (tenant, key) = (TenantId::parse("acme").unwrap(), IdempotencyKey::parse(key).unwrap());
            let region = |name| RegionName::parse(name).unwrap();
            settled_since(
                &[(region("eu").home(), Epoch(3)), (region("us").home(), Epoch(2))],
                &RecordKey { tenant, key },
                None,
            )
        };
        let tagged = |home| IdempotencyKey::from(TaggedKey::mint(home, 1, 1, [7; 10]).unwrap());
        assert_eq!(["eu", "us", "ap"].map(|home| of(tagged(home).as_str())), [Epoch(3), Epoch(2), Epoch::FIRST]);
        assert_eq!(of("order-1"), Epoch(3), "any region may be its home");
        let (tenant, key) = (TenantId::parse("acme").unwrap(), IdempotencyKey::parse("order-1").unwrap());
        let [eu, us] = ["eu", "us"].map(|name| HomeId::parse(name).unwrap());
        let stored = StoredHome { name: us, is_registered: false };
        assert_eq!(settled_since(&[(eu, Epoch(3))], &RecordKey { tenant, key }, Some(&stored)), Epoch::FIRST);
    }

    #[test]
    fn a_key_that_an_unsettled_epoch_may_have_granted_stays() {
        let token = FencingToken { epoch: Epoch(3), sequence: 1 };
        let fingerprint = Fingerprint { version: 0, selection: 0, digest: [7].into(), owner: None };
        let terms = GrantTerms { policy_revision: 0, lease_ms: 50, on_lapse: OnLapse::Hold, retention_ms: 1_000 };
        let attempt = Attempt { token, number: 1, fingerprint, nonce: None, flagged: false, phase: Phase::Released };
        let record = Record {
            idle_expires_at: Some(LogTime::default()),
            ..Record::with_attempts(EndpointName::parse("pay").unwrap(), terms, vec![attempt])
        };
        let at = LogTime::from_unix_ms(1);
        let key = |mint_epoch| KeyFacts { mint_epoch: Epoch(mint_epoch), time_ms: None };
        assert_eq!(sweep(&record, key(1), Epoch(2), at), SweepDecision::Keep);
        assert_eq!(sweep(&record, key(2), Epoch(2), at), SweepDecision::Remove { raise_horizon_ms: None });
        assert_eq!(sweep(&record, key(1), Epoch::FIRST, at), SweepDecision::Remove { raise_horizon_ms: None });
        let home = StoredHome { name: RegionName::parse("eu").unwrap().home(), is_registered: true };
        let registered = Record { home: Some(home), ..record };
        assert_eq!(sweep(&registered, key(1), Epoch(3), at), SweepDecision::Remove { raise_horizon_ms: None });
        assert_eq!(sweep(&registered, key(1), Epoch(4), at), SweepDecision::Keep, "its own epoch is unsettled");
    }
}
