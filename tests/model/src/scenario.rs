//! The scenarios: the part of the protocol that each one explores, and its bounds.

use crate::global::{Global, Scope};
use crate::rule::Rules;
use crate::search::{Report, Search};
use crate::state::Budget;
use crate::world::World;

/// The bounds of a check.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct Config {
    pub(crate) rules: Rules,
    pub(crate) regions: u8,
    pub(crate) epochs: u8,
    pub(crate) nodes: u8,
    pub(crate) processes: u8,
    /// Requests that a process may send.
    pub(crate) asks: u8,
    /// Completions that a process may send, each after the first with another envelope.
    pub(crate) completes: u8,
    /// The key epoch.
    pub(crate) mint: u8,
    pub(crate) hold: bool,
    /// The first process claims a key whose grants have lapsed or were released, whatever `hold` says.
    pub(crate) recovers: bool,
    pub(crate) fail_open: bool,
    /// A region that sees no home lease holder grants the key as `local`, as for endpoints that fail open.
    pub(crate) alone: bool,
    /// The first epoch in which every key is `global`; 0 for none.
    pub(crate) global_from: u8,
    /// Whether the endpoint is `local` in the first epoch.
    pub(crate) local: bool,
    /// Each planned switchover changes the endpoint from `local` to `home`, or back.
    pub(crate) changes: bool,
    /// Whether home leases can end, so that failovers happen.
    pub(crate) takeovers: bool,
    /// There are no home leases, so a failover may happen at any time.
    pub(crate) manual: bool,
    /// A process may send requests to any region, not only to its own.
    pub(crate) roam: bool,
    pub(crate) slow: Slow,
    pub(crate) budget: Budget,
}

/// Which steps take time. All others have an immediate effect.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct Slow {
    /// From the proposal of a regional entry to its commit.
    pub(crate) entries: bool,
    /// From the proposal of a `TakeOver` to its commit.
    pub(crate) proposals: bool,
    /// From the revalidation of a grant to its arrival at the process.
    pub(crate) answers: bool,
}

impl Config {
    pub(crate) fn scope(&self) -> Scope {
        Scope { rules: self.rules, global_from: self.global_from }
    }

    /// Whether the endpoint is `local` in an epoch.
    pub(crate) fn is_local(&self, view: &Global, epoch: u8) -> bool {
        let changed = self.changes && view.planned(epoch).count() % 2 == 1;
        self.local != changed
    }
}

const NONE: Budget = Budget {
    renewals: 0,
    lost: 0,
    destroyed: 0,
    switchovers: 0,
    leaders: 0,
    restores: 0,
    sweeps: 0,
    lapses: 0,
    releases: 0,
    claims: 0,
    remints: 0,
};

const PROMPT: Slow = Slow { entries: false, proposals: false, answers: false };
const ENTRIES: Slow = Slow { entries: true, ..PROMPT };

const BASE: Config = Config {
    rules: Rules::all(),
    regions: 2,
    epochs: 2,
    nodes: 1,
    processes: 2,
    asks: 1,
    completes: 0,
    mint: 1,
    hold: true,
    recovers: false,
    fail_open: false,
    alone: false,
    global_from: 0,
    local: false,
    changes: false,
    takeovers: true,
    manual: false,
    roam: false,
    slow: PROMPT,
    budget: NONE,
};

/// An operator decides on failovers, and there are no home leases.
const MANUAL: Config = Config { manual: true, ..BASE };

/// An endpoint whose consistency changes.
const CHANGES: Config = Config {
    changes: true,
    hold: false,
    takeovers: false,
    roam: true,
    slow: ENTRIES,
    budget: Budget { switchovers: 1, releases: 1, lapses: 1, ..NONE },
    ..MANUAL
};

macro_rules! scenarios {
    ($($(#[$doc:meta])* $name:ident = $text:literal, $config:expr;)*) => {
        /// A bounded part of the protocol that is explored separately. All scenarios share the transitions.
        #[derive(Clone, Copy, PartialEq, Eq, Debug)]
        pub enum Scenario { $($(#[$doc])* $name,)* }

        impl Scenario {
            /// All scenarios, in the order of the rules.
            pub const ALL: &[Scenario] = &[$(Scenario::$name,)*];

            /// The name on the command line.
            #[must_use]
            pub fn name(self) -> &'static str {
                match self { $(Scenario::$name => $text,)* }
            }

            pub(crate) fn config(self) -> Config {
                match self { $(Scenario::$name => $config,)* }
            }
        }
    };
}

scenarios! {
    /// A `TakeOver` that commits late, while the home lease is renewed.
    Renewal = "renewal", Config { hold: false, fail_open: true, slow: Slow { proposals: true, ..PROMPT }, budget: Budget { renewals: 2, ..NONE }, ..BASE };
    /// A grant that is in flight when the home lease ends.
    LateAnswer = "late-answer", Config { hold: false, fail_open: true, slow: Slow { answers: true, ..PROMPT }, budget: Budget { renewals: 1, ..NONE }, ..BASE };
    /// The ended epoch is declared lost.
    Lost = "lost", Config { budget: Budget { renewals: 1, lost: 1, ..NONE }, ..BASE };
    /// A failover with an unreplicated tail that is settled later; regional entries commit late.
    Takeover = "takeover", Config { slow: ENTRIES, ..MANUAL };
    /// Fail-open: the key is granted although an older epoch is unsettled.
    FailOpen = "fail-open", Config { hold: false, fail_open: true, asks: 2, ..MANUAL };
    /// Two candidates.
    Candidates = "candidates", Config { regions: 3, mint: 2, roam: true, slow: Slow { proposals: true, ..PROMPT }, ..MANUAL };
    /// A failover and a failback: three epochs.
    Failback = "failback", Config { epochs: 3, ..MANUAL };
    /// A key that was made in the epoch after a failover.
    Minted = "minted", Config { mint: 2, roam: true, ..MANUAL };
    /// A failover and a failback with home leases, and an attempt that is sent again.
    Returned = "returned", Config { hold: false, fail_open: true, epochs: 3, asks: 2, budget: Budget { renewals: 2, ..NONE }, ..BASE };
    /// A client that replaces its key.
    Remint = "remint", Config { budget: Budget { remints: 1, ..NONE }, ..MANUAL };
    /// An attempt that is sent again, and a grant that fails revalidation.
    Nonce = "nonce", Config { asks: 2, slow: ENTRIES, regions: 1, budget: Budget { renewals: 1, ..NONE }, ..BASE };
    /// Completions in another region than the grant.
    Tail = "tail", Config { hold: false, fail_open: true, completes: 2, ..MANUAL };
    /// Completions after another one, and a process that requests the answer.
    Replays = "replays", Config { hold: false, fail_open: true, processes: 3, completes: 1, roam: true, ..MANUAL };
    /// Every key is `global`.
    Global = "global", Config { global_from: 1, epochs: 3, ..MANUAL };
    /// `global`: an attempt that is sent again to the region that took over.
    GlobalNonce = "global-nonce", Config { global_from: 1, asks: 2, roam: true, ..MANUAL };
    /// The same with a failback, and a grant that lapses.
    GlobalReturned = "global-returned", Config { global_from: 1, epochs: 3, asks: 2, roam: true, budget: Budget { lapses: 1, ..NONE }, ..MANUAL };
    /// `global` after an epoch under `home`.
    GlobalLater = "global-later", Config { global_from: 2, ..MANUAL };
    /// A planned switchover.
    Switchover = "switchover", Config { takeovers: false, slow: ENTRIES, budget: Budget { renewals: 1, switchovers: 1, ..NONE }, ..BASE };
    /// A planned switchover after a failover.
    SwitchoverAfter = "switchover-after", Config { epochs: 3, processes: 1, budget: Budget { switchovers: 1, ..NONE }, ..MANUAL };
    /// A region of two nodes, of which a deposed leader still responds.
    Replicas = "replicas", Config { nodes: 2, regions: 1, takeovers: false, slow: ENTRIES, budget: Budget { leaders: 1, lapses: 1, ..NONE }, ..MANUAL };
    /// Regions of two nodes that have applied different positions of the global log.
    ReplicasApply = "replicas-apply", Config { nodes: 2, budget: Budget { leaders: 1, ..NONE }, fail_open: true, ..MANUAL };
    /// The same with a completion after another one, and a request to a new leader.
    ReplicasReplay = "replicas-replay", Config { nodes: 2, completes: 1, roam: true, budget: Budget { leaders: 1, ..NONE }, fail_open: true, hold: false, processes: 3, ..MANUAL };
    /// `local` grants of several regions, one of which may be destroyed.
    Local = "local", Config { local: true, hold: false, takeovers: false, completes: 1, roam: true, slow: ENTRIES, budget: Budget { destroyed: 1, ..NONE }, ..BASE };
    /// Grants of regions that know of no home lease holder.
    Unleased = "unleased", Config { hold: false, fail_open: true, alone: true, completes: 1, budget: Budget { renewals: 1, lapses: 1, releases: 1, destroyed: 1, ..NONE }, ..BASE };
    /// `home` at first, `local` after a planned switchover.
    LocalLater = "local-later", CHANGES;
    /// `local` after a lost epoch under `home`.
    LocalLost = "local-lost", Config { takeovers: true, epochs: 3, slow: PROMPT, budget: Budget { switchovers: 1, lost: 1, ..NONE }, ..CHANGES };
    /// `local` at first, `home` after a planned switchover, and a key that was made before it.
    HomeLater = "home-later", Config { local: true, ..CHANGES };
    /// The same, and a key that was made after it.
    HomeMinted = "home-minted", Config { local: true, mint: 2, ..CHANGES };
    /// Release, lapse, a second grant.
    Lapse = "lapse", Config { hold: false, regions: 1, takeovers: false, processes: 3, completes: 1, slow: ENTRIES, budget: Budget { lapses: 1, releases: 2, ..NONE }, ..BASE };
    /// Lapse and claim under `hold`.
    Claim = "claim", Config { regions: 1, takeovers: false, completes: 1, slow: ENTRIES, budget: Budget { lapses: 1, releases: 1, claims: 1, ..NONE }, ..BASE };
    /// A worker claims a lapsed or released key under `regrant`, while clients retry.
    Recover = "recover", Config { hold: false, recovers: true, regions: 1, takeovers: false, processes: 3, completes: 1, slow: ENTRIES, budget: Budget { lapses: 1, releases: 1, claims: 1, ..NONE }, ..BASE };
    /// The same across a failover.
    RecoverLater = "recover-later", Config { hold: false, recovers: true, completes: 1, budget: Budget { lapses: 1, releases: 1, claims: 1, ..NONE }, ..MANUAL };
    /// A record whose retention ends.
    Expiry = "expiry", Config { hold: false, fail_open: true, completes: 1, asks: 2, budget: Budget { sweeps: 1, ..NONE }, ..MANUAL };
    /// The same in one region, with a retry after the removal.
    Retention = "retention", Config { regions: 1, takeovers: false, completes: 1, asks: 2, slow: ENTRIES, budget: Budget { sweeps: 1, ..NONE }, ..MANUAL };
    /// A region that is restored from a backup.
    Restore = "restore", Config { budget: Budget { restores: 1, ..NONE }, ..MANUAL };
    /// A region that is destroyed; its epoch is declared lost.
    Destroyed = "destroyed", Config { completes: 1, budget: Budget { lost: 1, destroyed: 1, renewals: 1, ..NONE }, ..BASE };
}

/// Limits of a check.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Limits {
    /// Number of regions. In this field and the next two, 0 keeps the value of the scenario.
    pub regions: u8,
    /// The highest epoch.
    pub epochs: u8,
    /// Requests that a process may send.
    pub asks: u8,
    /// Number of generated states after which the check stops. There is no time limit, because the checker reads the
    /// clock only if it has more than one thread.
    pub states: usize,
}

impl Limits {
    /// The scenario's own bounds. Takes a second or two.
    pub const SMALL: Limits = Limits { regions: 0, epochs: 0, asks: 0, states: 300_000 };
}

impl Scenario {
    /// Explores the scenario on one thread until it has seen all states, a property is violated, or a limit is reached.
    #[must_use]
    pub fn check(self, rules: Rules, limits: Limits) -> Report {
        self.check_after(&[], rules, limits)
    }

    /// Like [`Scenario::check`], but starts from the state after some steps. A step is the name of an action with its
    /// first values, in the order in which a report prints them: `Ask 1 0` is a request of process 1 to region 0. A
    /// step with ` ...` at its end is repeated as long as it is possible.
    ///
    /// # Panics
    ///
    /// If a step is impossible or ambiguous.
    #[must_use]
    pub fn check_after(self, steps: &[&str], rules: Rules, limits: Limits) -> Report {
        let mut config = Config { rules, ..self.config() };
        config.regions = if limits.regions == 0 { config.regions } else { limits.regions };
        config.epochs = if limits.epochs == 0 { config.epochs } else { limits.epochs };
        config.asks = if limits.asks == 0 { config.asks } else { limits.asks };
        Search::BreadthFirst.run(World::after(config, steps), limits.states)
    }
}
