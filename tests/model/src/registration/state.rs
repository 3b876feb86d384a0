//! The state of the model: the global log, each region's log, the registrations, and what was granted.
//!
//! Regions and homes are numbered in the order of their names. Epochs, registrations and grants are numbered in the
//! order in which they begin, across all homes, so a number also says which of two is the later one.

use std::fmt;
use std::ops::Range;

use holdfast::rules::multi_region::electorate::Majority;

pub(super) const MAX_REGIONS: usize = 4;
pub(super) const MAX_EPOCHS: usize = 6;
/// The home that the key had before its tenant was switched to registration.
pub(super) const FORMER_HOME: usize = 0;

/// A set of regions, epochs or grants.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Default)]
pub(super) struct Set(pub(super) u8);

impl Set {
    pub(super) const EMPTY: Set = Set(0);

    pub(super) fn has(self, member: usize) -> bool {
        self.0 & 1 << member != 0
    }

    pub(super) fn with(self, member: usize) -> Set {
        Set(self.0 | 1 << member)
    }

    pub(super) fn iter(self) -> impl Iterator<Item = usize> + Clone {
        (0..8).filter(move |member| self.has(*member))
    }

    pub(super) fn subsets(self) -> impl Iterator<Item = Set> {
        (0..=self.0).rev().filter(move |bits| bits & !self.0 == 0).map(Set)
    }
}

impl FromIterator<usize> for Set {
    fn from_iter<I: IntoIterator<Item = usize>>(members: I) -> Set {
        members.into_iter().fold(Set::EMPTY, Set::with)
    }
}

impl fmt::Debug for Set {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.debug_set().entries(self.iter()).finish()
    }
}

/// A regional or a merged record. A grant that is not released may have executed: it is in progress, lapsed or
/// completed.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub(super) struct Record {
    pub(super) home: usize,
    pub(super) grants: Set,
    pub(super) released: Set,
}

#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub(super) enum Mutation {
    Granted(usize),
    Released(usize),
    Ended { below: usize },
}

#[derive(Clone, PartialEq, Eq, Hash, Debug)]
pub(super) struct Epoch {
    pub(super) home: usize,
    pub(super) region: usize,
    /// Empty before the switch to registration.
    pub(super) voters: Set,
    pub(super) stream: Vec<Mutation>,
}

impl Epoch {
    /// The first registration that the stream does not end up to a position.
    pub(super) fn ended_below(&self, up_to: usize) -> usize {
        let bound = |mutation: &Mutation| if let Mutation::Ended { below } = mutation { *below } else { 0 };
        self.stream[..up_to].iter().map(bound).max().unwrap_or(0)
    }
}

#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug, Default)]
pub(super) enum Status {
    #[default]
    NotBegun,
    Current,
    Ended,
    Lost,
    Settled,
}

/// The state of the global group at one position of its log.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug, Default)]
pub(super) struct Replica {
    pub(super) status: [Status; MAX_EPOCHS],
    pub(super) watermarks: [u8; MAX_EPOCHS],
    pub(super) record: Option<Record>,
}

#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub(super) struct Vote {
    pub(super) home: usize,
    pub(super) epoch: usize,
    /// The first registration that the vote has stood for without a break, and the last.
    pub(super) first: usize,
    pub(super) number: usize,
    pub(super) is_revocable: bool,
}

/// What a region's log holds.
#[derive(Clone, PartialEq, Eq, Hash, Debug, Default)]
pub(super) struct Region {
    /// In the order of their epochs.
    pub(super) votes: Vec<Vote>,
    pub(super) floor: usize,
    pub(super) record: Option<Record>,
}

/// The answer of a voter that agrees.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub(super) struct Yes {
    /// The oldest epoch of the home that may have granted the key, at the latest the requested one.
    pub(super) oldest: usize,
    /// Whether another home may have granted the key.
    pub(super) flags: bool,
    /// Under `hold`, the registrations of other epochs for which it has a live vote.
    pub(super) earlier: Set,
    /// Under `hold`, the position of its replica.
    pub(super) read_at: u8,
}

/// Which regions are enough for a registration. Each field has a bit for every set of regions.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub(super) struct Quorum {
    full: u16,
    except_lost: u16,
}

impl Quorum {
    pub(super) fn new(majority: impl Fn(Set) -> Majority) -> Quorum {
        let sets = |kind| (0..1 << MAX_REGIONS).filter(|set| majority(Set(*set)) == kind).map(|set| 1_u16 << set).sum();
        Quorum { full: sets(Majority::Full), except_lost: sets(Majority::ExceptLost) }
    }

    pub(super) fn majority(self, agreed: Set) -> Majority {
        match [self.full, self.except_lost].map(|sets| sets & 1 << agreed.0 != 0) {
            [true, _] => Majority::Full,
            [false, true] => Majority::ExceptLost,
            [false, false] => Majority::Missing,
        }
    }
}

/// Its requests stay in the network for good: each may arrive at any time, any number of times, or never.
#[derive(Clone, PartialEq, Eq, Hash, Debug)]
pub(super) struct Registration {
    pub(super) epoch: usize,
    /// `None` once it has been used or has ended.
    pub(super) quorum: Option<Quorum>,
    pub(super) answers: [Option<Yes>; MAX_REGIONS],
    /// Set until its own vote is committed. No request is sent before.
    pub(super) paused: Option<Read>,
}

/// What a leader has read before it proposes a vote.
#[derive(Clone, PartialEq, Eq, Hash, Debug)]
pub(super) struct Read {
    pub(super) votes: Vec<Vote>,
    pub(super) position: usize,
}

#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub(super) enum Flag {
    Unflagged,
    /// The key is in doubt, or an earlier grant may have executed. The endpoint fails open, so the key is granted.
    Suspected,
    /// A lost epoch may hide any key: it is from before the switch, or too few of its voters answered.
    Unknowable,
    /// No client has the grant: it stands for those that its epoch may hide.
    Presumed,
}

/// What became of a grant. Only the properties and the holder know all of this.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub(super) struct Grant {
    pub(super) epoch: usize,
    pub(super) flag: Flag,
    pub(super) is_released: bool,
    /// Its retention is over: it belongs to an earlier life of the key.
    pub(super) is_expired: bool,
}

/// How often each action may still happen.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub(super) struct Budget {
    pub(super) reserves: u8,
    pub(super) pauses: u8,
    pub(super) reverts: u8,
    pub(super) ends: u8,
    pub(super) drops: u8,
    pub(super) releases: u8,
    pub(super) expiries: u8,
    pub(super) late_completes: u8,
    pub(super) takeovers: u8,
    pub(super) losses: u8,
    pub(super) switchovers: u8,
}

#[derive(Clone, PartialEq, Eq, Hash, Debug)]
pub(super) struct State {
    /// The global group after each entry. A leader reads any of them from its region's floor on, whatever it or its
    /// predecessor read before.
    pub(super) log: Vec<Replica>,
    pub(super) epochs: Vec<Epoch>,
    pub(super) regions: Vec<Region>,
    pub(super) registrations: Vec<Registration>,
    pub(super) grants: Vec<Grant>,
    /// A global `Sweep` in flight: the epoch that proposed it, and the grants that had expired.
    pub(super) sweep: Option<(usize, Set)>,
    pub(super) left: Budget,
    /// Whether the endpoint has `on_lapse = "hold"`, and fails closed.
    pub(super) holds: bool,
}

impl State {
    pub(super) fn latest(&self) -> Replica {
        self.log[self.log.len() - 1]
    }

    pub(super) fn epoch_numbers(&self) -> Range<usize> {
        0..self.epochs.len()
    }

    pub(super) fn epochs_of(&self, home: usize) -> impl Iterator<Item = usize> {
        self.epoch_numbers().filter(move |epoch| self.epochs[*epoch].home == home)
    }

    pub(super) fn home_of(&self, grant: usize) -> usize {
        self.epochs[self.grants[grant].epoch].home
    }

    /// Whether the epoch's region, with this replica, acts in it. It seals the epoch when that is settled, and no earlier.
    pub(super) fn acts(&self, epoch: usize, replica: &Replica) -> bool {
        replica.status[epoch] == Status::Current && self.latest().status[epoch] != Status::Settled
    }

    pub(super) fn is_merged(&self, epoch: usize, replica: &Replica) -> bool {
        usize::from(replica.watermarks[epoch]) == self.epochs[epoch].stream.len()
    }

    pub(super) fn has_ended(&self, number: usize) -> bool {
        let epoch = &self.epochs[self.registrations[number].epoch];
        number < epoch.ended_below(epoch.stream.len())
    }

    /// The vote of a region for a registration.
    pub(super) fn vote_for(&self, number: usize, region: usize) -> Vote {
        let epoch = self.registrations[number].epoch;
        let requester = &self.epochs[epoch];
        Vote { home: requester.home, epoch, first: number, number, is_revocable: requester.region == region }
    }
}

/// Applies a mutation of a home's stream to a record. The first one fixes the record's home (R21).
pub(super) fn merge(record: &mut Option<Record>, home: usize, mutation: Mutation) {
    let (Mutation::Granted(grant) | Mutation::Released(grant)) = mutation else { return };
    let record = record.get_or_insert(Record { home, grants: Set::EMPTY, released: Set::EMPTY });
    record.grants = record.grants.with(grant);
    if mutation == Mutation::Released(grant) {
        record.released = record.released.with(grant);
    }
}
