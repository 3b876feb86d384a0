//! Keep: stores the delivery of a webhook with its key, so that the event outlasts the retries of its sender.
//!
//! A delivery decides no grant. While a key has one, it does not expire. It is dropped when the key is completed.
//!
//! The first that applies:
//!
//! 1. the key is absent or completed, or belongs to another request or caller: not kept
//! 2. the delivery may be a forgery, and the key is free: not kept, or strangers could fill the store for good
//! 3. the key has been held for an hour, and no delivery was acknowledged yet: this one is stored and acknowledged. It
//!    replaces an earlier one, which may be erased or forged
//! 4. the key has a delivery: nothing changes. While the key is held, a further delivery of an acknowledged event is
//!    acknowledged too. One that may be a forgery needs the same body, or a forgery could make the sender drop the event
//! 5. it is stored

use std::cmp::Reverse;
use std::sync::Arc;

use crate::base::ids::{Digest, Fingerprint};
use crate::base::limits;
use crate::base::time::LogTime;
use crate::rules::reservation::command::KeyContext;
use crate::rules::reservation::decide::is_same_request;
use crate::rules::reservation::record::{EventKind, Phase, Record, RecordState};
use crate::rules::reservation::reply::{KeyDecision, KeyReply};

/// A delivery as it is stored.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct KeptDelivery {
    /// Its method, path, headers and body, or the protected form of those. Shared, because it may have a megabyte.
    pub data: Arc<[u8]>,
    /// Whether `data` is encrypted or erased. No decision uses it.
    pub is_protected: bool,
    /// Log time at its proposal, by which an erasure covers it.
    pub stored_at: LogTime,
    /// When the first failed attempt of the event began.
    pub since: LogTime,
    /// The digest of its body.
    pub body: Digest,
    /// The sender gets a 2xx, so only the store has the event.
    pub is_acknowledged: bool,
}

/// Reports a delivery that has not completed its key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Keep {
    /// The fingerprint of its Reserve, with the owner.
    pub fingerprint: Fingerprint,
    /// The delivery. The decision sets `since` and `is_acknowledged`.
    pub delivery: KeptDelivery,
    /// The client has verified the sender's signature.
    pub is_signed: bool,
}

/// What has become of a reported delivery.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Keeping {
    /// The store has no delivery of the event.
    NotKept,
    /// The store has one, and the sender should go on delivering.
    Kept,
    /// The store has taken the event over, and the sender gets a 2xx.
    Acknowledged,
}

impl KeptDelivery {
    /// Whether this delivery replaces `other` where regions have kept different ones: an acknowledged one wins, then the
    /// earlier one. The bytes do not count, because each group encrypts and erases its copy by itself.
    #[must_use]
    pub fn outranks(&self, other: Option<&Self>) -> bool {
        let rank = |one: &Self| (one.is_acknowledged, Reverse(one.stored_at), Reverse(one.since), one.body);
        other.is_none_or(|other| rank(self) > rank(other))
    }
}

pub(super) fn keep(record: Option<&Record>, keep: &Keep, context: &KeyContext) -> KeyDecision {
    let unchanged = |keeping| KeyDecision::unchanged(KeyReply::Kept(keeping));
    let open = record.filter(|record| !record.is_answered());
    let Some((record, current)) = open.and_then(|record| Some((record, record.current_attempt()?))) else {
        return unchanged(Keeping::NotKept);
    };
    // After a correction a key without an answer may have a late response, which shows that the event has run.
    let has_run = matches!(current.phase, Phase::Completed { .. });
    if has_run || !is_same_request(&current.fingerprint, &keep.fingerprint) {
        return unchanged(Keeping::NotKept);
    }
    let (state, known) = (record.state(), record.delivery.as_deref());
    let began_at = record.began_at().unwrap_or(context.date());
    let is_held = state == RecordState::OutcomeUnknown;
    let is_due = is_held && began_at.plus_ms(limits::ACKNOWLEDGE_AFTER_MS) <= context.date();
    match known {
        None if state.is_free() && !keep.is_signed => return unchanged(Keeping::NotKept),
        Some(known) if known.is_acknowledged && is_held && (keep.is_signed || known.body == keep.delivery.body) => {
            return unchanged(Keeping::Acknowledged);
        }
        Some(known) if known.is_acknowledged || !is_due => return unchanged(Keeping::Kept),
        Some(_) | None => {}
    }
    let since = known.map_or(began_at, |known| known.since);
    let mut next = record.clone();
    next.delivery = Some(Box::new(KeptDelivery { since, is_acknowledged: is_due, ..keep.delivery.clone() }));
    next.idle_expires_at = None;
    next.set_position(context);
    next.add_event(context.date(), EventKind::Kept, current.token, if is_due { "acknowledged" } else { "" });
    KeyDecision::changed(KeyReply::Kept(if is_due { Keeping::Acknowledged } else { Keeping::Kept }), next)
}
