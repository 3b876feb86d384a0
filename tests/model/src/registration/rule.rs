//! The rules of registration that a check can switch off, one by one.

/// A part of R18 to R22 that can be switched off. Each name begins with the number of its rule in
/// docs/internals/protocol.md.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub enum Rule {
    /// Every new grant needs a registration, also of a key whose merged record names the home.
    R18Every,
    /// A grant needs a quorum of votes.
    R18Quorum,
    /// Apply refuses a grant without the region's own vote.
    R18OwnVote,
    /// A vote that is cast after a revocation does not stand for the revoked registration.
    R18Revoked,
    /// Apply refuses a grant under a registration that has ended.
    R18Bound,
    /// The key epoch is no later than the oldest epoch that a voter knows for the key.
    R18Oldest,
    /// The key epoch of a key that no voter knows is the current epoch, not the first.
    R18Current,
    /// A key is reported as absent only after a quorum was asked.
    R18Lookup,
    /// A voter that would refuse its vote does not count for that quorum.
    R18LookupRefusal,
    /// A call that reads the votes again takes a new number.
    R18Renumber,
    /// A call that has a quorum for a flagged grant follows no refusal.
    R18StayFlagged,
    /// A call that has the vote of another region insists on its home against the vote of a lost epoch.
    R18Insist,
    /// Such a call does not follow the vote for a failed registration of its own region.
    R18StaySplit,
    /// A region to which the vote of a lost epoch can send a call does not send it on for another.
    R18OneHop,
    /// A call takes the home for which its region registers the key already.
    R18Join,
    /// A registration that the replica shows as ended gets no vote.
    R19Ended,
    /// A live vote for another home is a reason to refuse.
    R19Vote,
    /// So is a merged record of another home.
    R19Record,
    /// A regional record is not.
    R19Regional,
    /// A live vote for a later epoch of the home is a reason to refuse.
    R19LaterVote,
    /// So is a later epoch in the replica.
    R19LaterEpoch,
    /// A region revokes its own vote for a rival.
    R19Revoke,
    /// It does so only if the rival's home is earlier in the order of names.
    R19Order,
    /// A grant makes the own vote irrevocable.
    R19Granted,
    /// It stays so when the region begins another registration in the epoch.
    R19Stays,
    /// Of two votes for one epoch the higher number is kept.
    R19Highest,
    /// A vote is live until the replica shows its end as merged.
    R19Merged,
    /// A vote for an epoch that the replica does not show yet is live.
    R19Ahead,
    /// The votes of a lost epoch stay live.
    R19Lost,
    /// They are no reason to refuse another home.
    R19LostYields,
    /// They flag its grant.
    R19LostFlags,
    /// A leader whose replica is before the floor does not vote.
    R19Floor,
    /// A quorum has a majority of the voters of every epoch that is current, or ended and not lost.
    R20Every,
    /// Without a majority of the voters of a lost epoch the grant is flagged.
    R20Lost,
    /// A key is registered only once the epoch of its former home has voters.
    R20Switch,
    /// Only a planned `TakeOver` gives it voters.
    R20Planned,
    /// In such an epoch the former home grants no key without a registration.
    R20Fixed,
    /// A lost epoch from before the switch flags every key of the former home.
    R20Former,
    /// A stream with a grant of another home than the record's is merged.
    R21Merge,
    /// Such a grant names no home for the key.
    R21Home,
    /// A voter that knows such a grant has the next one flagged.
    R21Flag,
    /// The global `Sweep` leaves a record that such a grant has joined since it expired.
    R21Sweep,
    /// A regional record is not discarded while the region has a live, irrevocable vote for its home.
    R21Voted,
    /// Nor is it while the merged record is of its home.
    R21Merged,
    /// Discarding it raises the floor.
    R21Floor,
    /// A key with a vote of a lost epoch of its home gets a presumed grant before any other.
    R22Presume,
    /// The votes of the whole quorum count for that, not only those of the acting region.
    R22Voters,
    /// Under `hold`, a key with such a vote is not granted in another home.
    R22OtherHome,
    /// If the key epoch has ended, the leader catches up with the global group after the votes.
    R22CatchUp,
}

impl Rule {
    /// Every rule.
    pub const ALL: &[Rule] = &[
        Rule::R18Every,
        Rule::R18Quorum,
        Rule::R18OwnVote,
        Rule::R18Revoked,
        Rule::R18Bound,
        Rule::R18Oldest,
        Rule::R18Current,
        Rule::R18Lookup,
        Rule::R18LookupRefusal,
        Rule::R18Renumber,
        Rule::R18StayFlagged,
        Rule::R18Insist,
        Rule::R18StaySplit,
        Rule::R18OneHop,
        Rule::R18Join,
        Rule::R19Ended,
        Rule::R19Vote,
        Rule::R19Record,
        Rule::R19Regional,
        Rule::R19LaterVote,
        Rule::R19LaterEpoch,
        Rule::R19Revoke,
        Rule::R19Order,
        Rule::R19Granted,
        Rule::R19Stays,
        Rule::R19Highest,
        Rule::R19Merged,
        Rule::R19Ahead,
        Rule::R19Lost,
        Rule::R19LostYields,
        Rule::R19LostFlags,
        Rule::R19Floor,
        Rule::R20Every,
        Rule::R20Lost,
        Rule::R20Switch,
        Rule::R20Planned,
        Rule::R20Fixed,
        Rule::R20Former,
        Rule::R21Merge,
        Rule::R21Home,
        Rule::R21Flag,
        Rule::R21Sweep,
        Rule::R21Voted,
        Rule::R21Merged,
        Rule::R21Floor,
        Rule::R22Presume,
        Rule::R22Voters,
        Rule::R22OtherHome,
        Rule::R22CatchUp,
    ];
}

/// The rules that are on.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub(super) struct Rules(u64);

impl Rules {
    pub(super) fn without(rules: &[Rule]) -> Rules {
        Rules(rules.iter().fold(0, |off, rule| off | 1 << *rule as u64))
    }

    pub(super) fn on(self, rule: Rule) -> bool {
        self.0 & 1 << rule as u64 == 0
    }
}
