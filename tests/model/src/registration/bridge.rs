//! Calls the product's functions for ballots, stored votes and majorities, and converts the model's values for them.
//! The product counts epochs and registrations from 1, the model from 0.

use std::collections::BTreeMap;
use std::rc::Rc;
use std::sync::LazyLock;

use holdfast::base::ids::{Epoch, HomeId, IdempotencyKey, RecordKey, TenantId};
use holdfast::base::time::LogTime;
use holdfast::rules::cluster_config::Signature;
use holdfast::rules::multi_region::electorate::{self, Electorate, KeyMode, Majority, Voting};
use holdfast::rules::multi_region::poll::{Tally, VoteResult};
use holdfast::rules::multi_region::registration::{
    self, Agreement, Ballot, KeyKnowledge, MergedTrace, Origin, Purpose, Registration, VoteRequest, ended_below,
};
use holdfast::rules::multi_region::state::{EpochLoss, Home, LossCause, UnsettledEpoch};
use holdfast::rules::multi_region::vote_table::{CastVote, VoteTable};

use super::state::{FORMER_HOME, MAX_EPOCHS, MAX_REGIONS, Quorum, Set, Status, Vote, Yes};
use crate::product::{self, Cache, NAMES};

/// The key of the model.
pub(super) static KEY: LazyLock<RecordKey> = LazyLock::new(|| RecordKey {
    tenant: TenantId::parse("shop").expect("the name is valid"),
    key: IdempotencyKey::parse("key").expect("the key is valid"),
});

/// The names of the homes by number.
pub(super) static HOMES: LazyLock<[HomeId; MAX_REGIONS]> = LazyLock::new(|| NAMES.each_ref().map(|name| name.home()));

/// What a replica shows of each epoch.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Default)]
pub(super) struct Epochs {
    pub(super) status: [Status; MAX_EPOCHS],
    pub(super) homes: [u8; MAX_EPOCHS],
    pub(super) regions: [u8; MAX_EPOCHS],
    pub(super) voters: [u8; MAX_EPOCHS],
    pub(super) ended_below: [u8; MAX_EPOCHS],
}

/// What a merged record says to a voter.
#[derive(Clone, Copy, PartialEq, Eq, Hash)]
pub(super) struct Merged {
    pub(super) home: usize,
    pub(super) oldest: usize,
    pub(super) has_run_elsewhere: bool,
}

/// A request for a vote, with all that the voter has read.
#[derive(PartialEq, Eq, Hash)]
pub(super) struct Question {
    pub(super) home: usize,
    pub(super) epoch: usize,
    /// `None` for an inquiry.
    pub(super) number: Option<usize>,
    pub(super) epochs: Epochs,
    pub(super) merged: Option<Merged>,
    pub(super) votes: Vec<Vote>,
    /// Whether a call works on the voter's own registration.
    pub(super) is_running: bool,
}

/// An entry with a vote, and the votes that apply finds.
#[derive(PartialEq, Eq, Hash)]
pub(super) struct Cast {
    pub(super) vote: Vote,
    pub(super) expected: Vec<Vote>,
    pub(super) stored: Vec<Vote>,
    pub(super) is_before_floor: bool,
}

impl Question {
    /// The ballot, if it is a `Yes`. The requester insists: any other gets the same `Yes`, or a refusal.
    pub(super) fn ballot(self) -> Option<Yes> {
        thread_local!(static CACHE: Cache<Question, Option<Yes>> = Cache::new());
        let answer = |asked: &Question| {
            let votes = votes_to(&asked.votes);
            let known =
                KeyKnowledge { votes: &votes, homes: &asked.epochs.to_homes(), merged: &merged_to(asked.merged) };
            let request = request(asked.home, asked.epoch, asked.number);
            let Ballot::Yes(agreement) = known.ballot(&request, |_| asked.is_running) else { return None };
            let earlier = known.earlier_votes(&request).into_iter().map(|vote| number_from(vote.registration.number));
            Some(Yes { earlier: earlier.collect(), ..yes_from(agreement, asked.epoch) })
        };
        CACHE.with(|cache| cache.get(self, answer))
    }
}

impl Cast {
    /// The votes afterwards. `None` if apply refuses the entry.
    pub(super) fn apply(self) -> Option<Vec<Vote>> {
        thread_local!(static CACHE: Cache<Cast, Option<Vec<Vote>>> = Cache::new());
        let answer = |Cast { vote, expected, stored, is_before_floor }: &Cast| {
            let mut table = table(stored);
            table.raise_floor(u64::from(*is_before_floor));
            let vote = request(vote.home, vote.epoch, Some(vote.number)).vote(vote.is_revocable)?;
            let cast = CastVote { key: KEY.clone(), vote, expected: votes_to(expected), read_at: 0 };
            table.cast(&cast).then(|| votes_from(&table))
        };
        CACHE.with(|cache| cache.get(self, answer))
    }
}

impl Epochs {
    /// The votes that a `DropVotes` from this replica leaves.
    pub(super) fn keeps(self, votes: Vec<Vote>) -> Vec<Vote> {
        thread_local!(static CACHE: Cache<(Epochs, Vec<Vote>), Vec<Vote>> = Cache::new());
        let answer = |(epochs, votes): &(Epochs, Vec<Vote>)| {
            let homes = epochs.to_homes();
            let mut table = table(votes);
            if let Some(drop) = table.to_drop(|home, epoch| ended_below(&homes, home, epoch), 0) {
                table.drop_votes(&drop, |_, _| ());
            }
            votes_from(&table)
        };
        if votes.is_empty() { votes } else { CACHE.with(|cache| cache.get((self, votes), answer)) }
    }

    /// How the key gets its home, once its tenant is switched to registration.
    pub(super) fn key_mode(self) -> KeyMode {
        thread_local!(static CACHE: Cache<Epochs, KeyMode> = Cache::new());
        let answer = |epochs: &Epochs| electorate::key_mode(&epochs.to_homes()[&HOMES[FORMER_HOME]], Some(1), 1);
        CACHE.with(|cache| cache.get(self, answer))
    }

    pub(super) fn quorum(self) -> Quorum {
        thread_local!(static CACHE: Cache<Epochs, Quorum> = Cache::new());
        let answer = |epochs: &Epochs| {
            let homes = epochs.to_homes();
            let quorum = electorate::Quorum::new(homes.values());
            Quorum::new(|agreed| quorum.majority(&agreed.iter().map(|region| NAMES[region].clone()).collect()))
        };
        CACHE.with(|cache| cache.get(self, answer))
    }

    /// The homes. One without a current epoch is in the epoch after all that the model has.
    pub(super) fn to_homes(self) -> Rc<BTreeMap<HomeId, Home>> {
        thread_local!(static CACHE: Cache<Epochs, Rc<BTreeMap<HomeId, Home>>> = Cache::new());
        CACHE.with(|cache| cache.get(self, |epochs| Rc::new(epochs.build_homes())))
    }

    fn build_homes(self) -> BTreeMap<HomeId, Home> {
        let mut homes = BTreeMap::new();
        for (epoch, status) in self.status.into_iter().enumerate() {
            let name = HOMES[usize::from(self.homes[epoch])].clone();
            let home = homes.entry(name).or_insert_with(|| product::home(0, epoch_to(MAX_EPOCHS)));
            let region = NAMES[usize::from(self.regions[epoch])].clone();
            match status {
                Status::NotBegun | Status::Settled => {}
                Status::Current => {
                    home.epoch = epoch_to(epoch);
                    home.acting = region;
                    home.voting = self.voting(epoch);
                }
                Status::Ended | Status::Lost => home.ended.push(UnsettledEpoch {
                    epoch: epoch_to(epoch),
                    region,
                    incarnation: 0,
                    ended_at: LogTime::default(),
                    lost: (status == Status::Lost).then(loss),
                    voting: self.voting(epoch),
                }),
            }
        }
        homes
    }

    fn voting(&self, epoch: usize) -> Option<Voting> {
        let voters = Set(self.voters[epoch]).iter().map(|region| NAMES[region].clone()).collect();
        let ended_below = number_to(self.ended_below[epoch].into());
        (self.voters[epoch] != 0).then_some(Voting { electorate: Electorate { revision: 1, voters }, ended_below })
    }
}

/// The votes after a grant under the registration of `own`. `None` if apply refuses the grant.
pub(super) fn redeem(votes: &[Vote], own: Vote) -> Option<Vec<Vote>> {
    type Redeemed = Option<Vec<Vote>>;
    thread_local!(static CACHE: Cache<(Vec<Vote>, Vote), Redeemed> = Cache::new());
    let answer = |(votes, own): &(Vec<Vote>, Vote)| {
        let mut table = table(votes);
        table.redeem(&KEY, &vote_to(own).registration).then(|| votes_from(&table))
    };
    CACHE.with(|cache| cache.get((votes.to_vec(), own), answer))
}

/// What the requester knows from these answers, by region. `None` unless it has won.
pub(super) fn won(majority: Majority, answers: [Option<Yes>; MAX_REGIONS]) -> Option<Yes> {
    type Poll = (Majority, [Option<Yes>; MAX_REGIONS]);
    thread_local!(static CACHE: Cache<Poll, Option<Yes>> = Cache::new());
    let answer = |(majority, answers): &Poll| {
        let mut tally = Tally::default();
        for (region, yes) in NAMES.iter().zip(answers).filter_map(|(region, yes)| Some((region, (*yes)?))) {
            tally
                .count(region, Ballot::Yes(Agreement { key_epoch: Some(epoch_to(yes.oldest)), is_flagged: yes.flags }));
        }
        // Without a refusal the result does not depend on who asks.
        let known = KeyKnowledge { votes: &[], homes: &BTreeMap::new(), merged: &MergedTrace::default() };
        let result = tally.result(*majority, &NAMES[0], &request(0, 0, Some(0)), &known);
        if let VoteResult::Won(agreement) = result { Some(yes_from(agreement, MAX_EPOCHS)) } else { None }
    };
    CACHE.with(|cache| cache.get((majority, answers), answer))
}

pub(super) fn table(votes: &[Vote]) -> VoteTable {
    VoteTable::new([(KEY.clone(), votes_to(votes))], 0)
}

pub(super) fn merged_to(merged: Option<Merged>) -> MergedTrace {
    MergedTrace {
        origin: merged.map(|merged| Origin { home: HOMES[merged.home].clone(), key_epoch: epoch_to(merged.oldest) }),
        may_have_run_elsewhere: merged.is_some_and(|merged| merged.has_run_elsewhere),
    }
}

pub(super) fn epoch_to(epoch: usize) -> Epoch {
    Epoch(number_to(epoch))
}

fn number_to(number: usize) -> u64 {
    number as u64 + 1
}

pub(super) fn number_from(number: u64) -> usize {
    number as usize - 1
}

fn request(home: usize, epoch: usize, number: Option<usize>) -> VoteRequest {
    let purpose = number.map_or(Purpose::Inquire, |number| Purpose::Register { number: number_to(number) });
    VoteRequest { home: HOMES[home].clone(), epoch: epoch_to(epoch), purpose, insists: true, intent: None }
}

fn yes_from(agreement: Agreement, asked: usize) -> Yes {
    let oldest = agreement.key_epoch.map_or(asked, |known| number_from(known.0).min(asked));
    Yes { oldest, flags: agreement.is_flagged, earlier: Set::EMPTY, read_at: 0 }
}

pub(super) fn vote_to(vote: &Vote) -> registration::Vote {
    let home = HOMES[vote.home].clone();
    let registration = Registration { home, epoch: epoch_to(vote.epoch), number: number_to(vote.number) };
    registration::Vote { registration, first: number_to(vote.first), is_revocable: vote.is_revocable, intent: None }
}

fn votes_to(votes: &[Vote]) -> Vec<registration::Vote> {
    votes.iter().map(vote_to).collect()
}

fn votes_from(table: &VoteTable) -> Vec<Vote> {
    let convert = |vote: &registration::Vote| Vote {
        home: HOMES.iter().position(|home| *home == vote.registration.home).expect("the model has named the home"),
        epoch: number_from(vote.registration.epoch.0),
        first: number_from(vote.first),
        number: number_from(vote.registration.number),
        is_revocable: vote.is_revocable,
    };
    let mut votes: Vec<Vote> = table.of(&KEY).iter().map(convert).collect();
    votes.sort_by_key(|vote| vote.epoch);
    votes
}

fn loss() -> EpochLoss {
    let cause = LossCause::Declared(Signature { actor: "operator".into(), reason: "lost".into() });
    EpochLoss { at: LogTime::default(), cause, retention_ms: None }
}
