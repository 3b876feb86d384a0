//! The log of effects: what services executed and which responses their callers got, for each order. Pure.
//!
//! It also acts as the target of the effects. It refuses an effect whose fencing token is older than one that it has
//! seen for the order, and reports what was executed.

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use holdfast_client::client::{FencingToken, HomeEpoch};

/// The number of an order.
pub type Order = u64;

/// Kinds of orders, by how bad a second execution is.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum OrderKind {
    /// No policy and no option: must never be executed twice. With a flagged grant, its service first checks what was
    /// executed.
    Payment,
    /// A payment whose policy names a check. Nobody claims its key, and its service reports failures with `End`.
    Transfer,
    /// Severity medium: may be executed twice if the grant is flagged, which its service ignores. A region that is cut
    /// off for long grants such keys as `local`. Duplicates of two regions are found later.
    Mail,
    /// Severity low: every region grants such keys as `local`. Duplicates of two regions are found later.
    Push,
}

impl OrderKind {
    /// The endpoint, as policies name it.
    pub fn endpoint(self) -> &'static str {
        match self {
            Self::Payment => "POST /payments",
            Self::Transfer => "POST /transfers",
            Self::Mail => "POST /mails",
            Self::Push => "POST /pushes",
        }
    }

    /// Whether it must never be executed twice.
    pub fn is_money(self) -> bool {
        matches!(self, Self::Payment | Self::Transfer)
    }

    /// Whether the target refuses an older fencing token. Tokens of `local` grants are numbered by each region, so they
    /// cannot be compared.
    fn is_fenced(self, token: FencingToken) -> bool {
        self != Self::Push && !is_local_grant(token)
    }
}

/// Whether the token is of a `local` grant, which a region makes without acting for the key's home.
pub fn is_local_grant(token: FencingToken) -> bool {
    token.epoch == 0
}

/// An effect, or the grant for one.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Effect {
    pub token: FencingToken,
    /// The grant was flagged: an earlier attempt may have executed.
    pub flagged: bool,
    /// When, in milliseconds of the clock that cluster events and histories use.
    pub at_ms: u64,
}

/// What an attempt finds at the target.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Arrival {
    First,
    /// The service checked first: this grant has executed already.
    Done(FencingToken),
    /// A newer attempt came first, so this one is refused.
    Late,
}

/// The response of a region at the end of the run.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct FinalResponse {
    pub region: &'static str,
    pub body: Bytes,
    /// The token of the grant that completed with it.
    pub winner: FencingToken,
}

/// A grant of which the next acting region did not know the end.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct UnreplicatedGrant {
    /// Home, partition and epoch of the grant.
    pub epoch: HomeEpoch,
    /// When it was granted, in milliseconds.
    pub at_ms: u64,
    /// Its completion was acknowledged.
    pub is_done: bool,
}

/// Everything that is known about one order.
#[derive(Clone, Debug)]
pub struct OrderLog {
    pub class: OrderKind,
    /// The kind of its caller.
    pub caller: &'static str,
    pub key: String,
    newest: FencingToken,
    /// Grants that services received, whether or not they executed. None is released, so the store has to assume that
    /// each may have executed.
    pub granted: Vec<Effect>,
    /// Grants whose service has begun to report that it has failed and ended.
    pub ended: Vec<FencingToken>,
    /// The highest grant of which the check has said that it was not executed. The target refuses it and all lower ones.
    pub cleared: Option<FencingToken>,
    /// How often the check has answered with a verdict.
    pub verdicts: u64,
    /// A region still lists the key as held at the end.
    pub is_held: bool,
    /// Grants that were made without a claim or a verdict, though an earlier one may have executed; each with the time of
    /// its request.
    pub regranted: Vec<(FencingToken, Duration)>,
    pub effects: Vec<Effect>,
    /// Grants whose completion was acknowledged, each with its response.
    pub completed: Vec<(FencingToken, Bytes)>,
    /// Responses that callers got, without repetitions, in order.
    pub responses: Vec<Bytes>,
    /// The response of each region after all faults were repaired.
    pub final_responses: Vec<FinalResponse>,
    /// Set if the key was in doubt although it was made after the failover.
    pub unfounded_doubt: Option<String>,
    pub unreplicated: Option<UnreplicatedGrant>,
    /// Set if another request or another tenant got the response.
    pub leaked: Option<String>,
    /// The unflagged grant that another request got for the key.
    pub granted_to_other_request: Option<FencingToken>,
    /// Set if a retry was refused as another request, or its record was gone.
    pub refused: Option<String>,
    /// A region that did not know the order may have granted the key to another request. It then refuses retries of
    /// this order as a mismatch.
    pub is_shared: bool,
}

impl OrderLog {
    pub fn new(class: OrderKind, caller: &'static str, key: &str) -> Self {
        Self {
            class,
            caller,
            key: key.to_owned(),
            newest: FencingToken::default(),
            granted: Vec::new(),
            ended: Vec::new(),
            cleared: None,
            verdicts: 0,
            is_held: false,
            regranted: Vec::new(),
            effects: Vec::new(),
            completed: Vec::new(),
            responses: Vec::new(),
            final_responses: Vec::new(),
            unfounded_doubt: None,
            unreplicated: None,
            leaked: None,
            granted_to_other_request: None,
            refused: None,
            is_shared: false,
        }
    }

    /// An attempt reaches the target. `looks`: its service first checks what was executed.
    pub fn arrive(&mut self, attempt: Effect, looks: bool) -> Arrival {
        if let Some(done) = self.effects.first().filter(|_| looks) {
            return Arrival::Done(done.token);
        }
        let is_newest = self.accepts(attempt.token);
        self.newest = self.newest.max(attempt.token);
        if is_newest { Arrival::First } else { Arrival::Late }
    }

    /// Executes an effect, unless a newer attempt has arrived since. Returns whether it did.
    pub fn execute(&mut self, effect: Effect) -> bool {
        let is_newest = self.accepts(effect.token);
        if is_newest {
            self.effects.push(effect);
        }
        is_newest
    }

    /// The check looks for the effect, and returns its grant. Without one, no grant up to `asked` can execute from now on.
    pub fn find_or_clear(&mut self, asked: FencingToken) -> Option<FencingToken> {
        let done = self.effects.first().map(|effect| effect.token);
        if done.is_none() {
            self.cleared = self.cleared.max(Some(asked));
        }
        done
    }

    /// Whether a grant before `later` may have executed, for all that the check has said.
    pub fn has_uncleared_grant_before(&self, later: FencingToken) -> bool {
        self.granted.iter().any(|grant| grant.token < later && Some(grant.token) > self.cleared)
    }

    fn accepts(&self, token: FencingToken) -> bool {
        (token >= self.newest && Some(token) > self.cleared) || !self.class.is_fenced(token)
    }

    /// The key is in doubt in a later epoch of its home: records the last earlier grant as hidden.
    pub fn record_unreplicated(&mut self, now: &HomeEpoch) {
        let earlier =
            self.granted.last().filter(|grant| grant.token.epoch < now.epoch && self.class.is_fenced(grant.token));
        let Some(grant) = earlier else { return };
        let epoch = HomeEpoch { epoch: grant.token.epoch, ..now.clone() };
        self.unreplicated = Some(UnreplicatedGrant { epoch, at_ms: grant.at_ms, is_done: !self.completed.is_empty() });
    }

    /// Whether regions granted the order as `local`: always for a push, and for a mail if its home had no lease holder.
    pub fn has_local_grants(&self) -> bool {
        match self.class {
            OrderKind::Payment | OrderKind::Transfer => false,
            OrderKind::Mail => self.granted.iter().any(|grant| is_local_grant(grant.token)),
            OrderKind::Push => true,
        }
    }

    /// Whether the region that made the grant `later` had to know the order. `local` grants of another region need not
    /// be known.
    pub fn is_known(&self, later: FencingToken) -> bool {
        is_local_grant(later) || self.granted.iter().any(|grant| !is_local_grant(grant.token) && grant.token < later)
    }

    /// Records a response that a caller got.
    pub fn add_response(&mut self, body: &Bytes) {
        if !self.responses.contains(body) {
            self.responses.push(body.clone());
        }
    }
}

/// All orders.
pub type EffectLog = BTreeMap<Order, OrderLog>;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_attempt_older_than_the_newest_has_no_effect() {
        let token = |sequence| FencingToken { epoch: 1, sequence };
        let effect = |sequence| Effect { token: token(sequence), flagged: false, at_ms: 0 };
        let mut logged = OrderLog::new(OrderKind::Payment, "web page", "k");
        assert_eq!(
            [1, 2, 1].map(|one| logged.arrive(effect(one), true)),
            [Arrival::First, Arrival::First, Arrival::Late]
        );
        assert!(!logged.execute(effect(1)) && logged.effects.is_empty());
        assert!(
            logged.execute(effect(2)) && logged.execute(effect(2)) && logged.effects.len() == 2,
            "both are counted"
        );
        assert_eq!(logged.arrive(effect(3), true), Arrival::Done(token(2)));
        assert_eq!(logged.arrive(effect(3), false), Arrival::First);
        let mut push = OrderLog::new(OrderKind::Push, "web page", "k");
        assert_eq!([2, 1].map(|one| push.arrive(effect(one), false)), [Arrival::First; 2], "of two regions");
        assert!(push.execute(effect(1)));
    }

    #[test]
    fn a_paused_attempt_has_no_effect_after_the_check_has_denied_it() {
        let token = |sequence| FencingToken { epoch: 1, sequence };
        let effect = |sequence| Effect { token: token(sequence), flagged: false, at_ms: 0 };
        let mut logged = OrderLog::new(OrderKind::Transfer, "web page", "k");
        logged.granted.push(effect(1));
        assert_eq!(logged.arrive(effect(1), false), Arrival::First);
        assert!(logged.has_uncleared_grant_before(token(2)));
        assert_eq!(logged.find_or_clear(token(1)), None);
        assert!(!logged.has_uncleared_grant_before(token(2)));
        assert!(!logged.execute(effect(1)) && logged.execute(effect(2)));
        assert_eq!(logged.find_or_clear(token(2)), Some(token(2)));
    }
}
