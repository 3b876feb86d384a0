//! The rules that a check can switch off, one by one.

/// A part of a rule of the failover protocol that can be switched off. Each name begins with the number of its rule in
/// docs/internals/protocol.md.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub enum Rule {
    /// `TakeOver` is accepted only for the epoch after the current one.
    R1Epoch,
    /// `TakeOver` is accepted only if no newer renewal was applied.
    R1Renewal,
    /// A candidate waits until the home lease of the last renewal that it has applied has ended, even if it applied it
    /// late.
    R1Wait,
    /// A gap in a stream is refused.
    R2Gap,
    /// An epoch is settled only once its seal, the end of its stream, is merged.
    R3End,
    /// A key that a lost epoch may hide is granted only with the flag.
    R4Flag,
    /// After the seal nothing of the epoch commits in its region.
    R5Seal,
    /// A region also seals an ended epoch of its own that it never opened.
    R5Unopened,
    /// A key is not granted while an older epoch that may hide it is unsettled.
    R6Gate,
    /// Grants in the replica count as known.
    R6Replica,
    /// Of an older unsettled epoch, only completions are trusted.
    R6Trust,
    /// Apply refuses a `Reserve` if the region knows a token that the entry does not name.
    R7Named,
    /// Apply does not read the replica of its node.
    R7Entry,
    /// Grants in progress of settled epochs are imported.
    R7Import,
    /// An import also has the further phases of grants that the region knows.
    R7ImportEnds,
    /// A new leader catches up with the global group before it serves.
    R7Leader,
    /// A grant is returned only while the home lease runs.
    R8Lease,
    /// A grant is returned only in the epoch of its entry.
    R8Epoch,
    /// A grant is returned only while it is the current one and its own lease runs.
    R8Winner,
    /// A grant is returned only if the replica shows no token that the entry did not name.
    R8Replica,
    /// A grant is voided only by the leader that proposed it, and only if that has returned it to no call. Every other
    /// grant lapses.
    R8VoidUnreturned,
    /// A repeated nonce gets the same grant.
    R9Same,
    /// A grant that is returned again is flagged if an older epoch may hide another one.
    R9Flag,
    /// A new attempt takes a new nonce.
    R9Fresh,
    /// A completion is accepted even if the region does not know its token.
    R10Adopt,
    /// Merging keeps every token, not only the winner.
    R11Keep,
    /// Merging keeps every envelope of a token.
    R11Envelopes,
    /// A completion is marked late if another one is known when it commits.
    R11Late,
    /// Completions that the proposer read from its replica count as known, too.
    R11LateReplica,
    /// If all known completions are late, the best of them is the answer.
    R11OnlyLate,
    /// A flagged loser in progress is in the ledger if its token is higher than the winner's.
    R11HigherInProgress,
    /// Of the unflagged grants that lapsed, all but one are in the ledger.
    R11Lapsed,
    /// `global`: grants in progress of ended epochs that are in the global log are trusted, and imported by `Open`,
    /// before their epoch is settled.
    R12Trust,
    /// `global`: a response waits until the replica shows the grant or the completion.
    R12Wait,
    /// `global`: a response requires that the replica still shows the epoch of its entry.
    R12Epoch,
    /// `global`: a grant in progress that first arrives with an unreplicated tail is void.
    R12Tail,
    /// `global`: the region's own grants of older epochs count only if the replica shows them.
    R12Own,
    /// `global`: an epoch hides no key only if every key was `global` in it.
    R12Wholly,
    /// `global`: no grant is voided, because the next acting region may have returned it.
    R12Void,
    /// A region refuses a key of a later epoch.
    R13Superseded,
    /// A client drops a grant that arrives past `start_within`.
    R13Start,
    /// A client replaces its key only if it is the sole holder, and every earlier send was refused as definite.
    R13Remint,
    /// A planned switchover begins only if all older epochs are settled or lost.
    R14Settled,
    /// A planned `TakeOver` is refused unless the watermark is at the end of the stream.
    R14End,
    /// A planned `TakeOver` settles the epoch that it ends.
    R14Settles,
    /// A region treats an endpoint as `local` once its replica shows the epoch of that change, not once it receives the
    /// policy.
    R14Consistency,
    /// An absent key at or below the horizon is expired.
    R15Horizon,
    /// The region's own state has the horizon, and apply checks it.
    R15Apply,
    /// A record is removed only when every epoch of its key is settled or retired.
    R15Settled,
    /// The acting region first removes the record from its regional state, if no attempt is in progress there, and
    /// keeps the horizon. The global sweep follows.
    R15InProgress,
    /// Only completed records are removed.
    R15Completed,
    /// A restored region has a new incarnation: the stream of the old one is refused, and its current epoch is lost.
    R16Incarnation,
    /// The token of a `local` grant contains its region.
    R17Region,
    /// A `local` grant of another region counts as lapsed.
    R17Others,
    /// Of a `local` grant and one of another region, the loser is in the ledger, even if it is flagged or lapsed.
    R17Order,
    /// A key is not granted as `local` if an epoch is known to have granted it.
    R17Known,
    /// A region does not grant a key as `local` if the key's epoch is later than the one that the region knows.
    R17Behind,
    /// An unflagged `local` grant is returned only while the replica shows the endpoint as `local`.
    R17Look,
    /// A `local` grant is flagged if its reason is that the home has no lease holder.
    R17Unleased,
    /// That reason is evaluated when the key is granted, not when the call arrived.
    R17Reason,
    /// A `local` grant is completed only in the region that made it.
    R17Outcome,
    /// Not a numbered rule: a second grant after a lapse, and a claim, are flagged.
    LapseFlag,
    /// Not a numbered rule: `Release` with a token that is not the current one is refused.
    StaleRelease,
}

impl Rule {
    /// All rules.
    pub const ALL: &[Rule] = &[
        Rule::R1Epoch,
        Rule::R1Renewal,
        Rule::R1Wait,
        Rule::R2Gap,
        Rule::R3End,
        Rule::R4Flag,
        Rule::R5Seal,
        Rule::R5Unopened,
        Rule::R6Gate,
        Rule::R6Replica,
        Rule::R6Trust,
        Rule::R7Named,
        Rule::R7Entry,
        Rule::R7Import,
        Rule::R7ImportEnds,
        Rule::R7Leader,
        Rule::R8Lease,
        Rule::R8Epoch,
        Rule::R8Winner,
        Rule::R8Replica,
        Rule::R8VoidUnreturned,
        Rule::R9Same,
        Rule::R9Flag,
        Rule::R9Fresh,
        Rule::R10Adopt,
        Rule::R11Keep,
        Rule::R11Envelopes,
        Rule::R11Late,
        Rule::R11LateReplica,
        Rule::R11OnlyLate,
        Rule::R11HigherInProgress,
        Rule::R11Lapsed,
        Rule::R12Trust,
        Rule::R12Wait,
        Rule::R12Epoch,
        Rule::R12Tail,
        Rule::R12Own,
        Rule::R12Wholly,
        Rule::R12Void,
        Rule::R13Superseded,
        Rule::R13Start,
        Rule::R13Remint,
        Rule::R14Settled,
        Rule::R14End,
        Rule::R14Settles,
        Rule::R14Consistency,
        Rule::R15Horizon,
        Rule::R15Apply,
        Rule::R15Settled,
        Rule::R15InProgress,
        Rule::R15Completed,
        Rule::R16Incarnation,
        Rule::R17Region,
        Rule::R17Others,
        Rule::R17Order,
        Rule::R17Known,
        Rule::R17Behind,
        Rule::R17Look,
        Rule::R17Unleased,
        Rule::R17Reason,
        Rule::R17Outcome,
        Rule::LapseFlag,
        Rule::StaleRelease,
    ];
}

/// The rules that are on: all but those that were switched off.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Rules(u64);

impl Rules {
    /// Every rule.
    #[must_use]
    pub const fn all() -> Rules {
        Rules(0)
    }

    /// The same rules without one more.
    #[must_use]
    pub const fn without(self, rule: Rule) -> Rules {
        Rules(self.0 | 1 << rule as u64)
    }

    pub(crate) const fn on(self, rule: Rule) -> bool {
        self.0 & 1 << rule as u64 == 0
    }
}
