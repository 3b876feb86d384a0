//! The commands of the scripts that concern one voting region. Its replica is the script's global group, whose position
//! is the number of commands so far. The test at the end covers votes that change between the read and the commit.
//!
//! ```text
//! vote key=k for=eu.1.5        votes on the registration number 5 of epoch 1 of home eu; `for=eu.1` is an inquiry
//!      own=yes                 it is the region's own
//!      insists=yes             the requester insists on that home
//!      running=no              no call works on the region's own registration any more
//!      read_at=3               the leader read its replica at this position, not at the latest
//! grant key=k for=eu.1.5       uses the region's own vote
//! drop                         drops the votes that have ended
//! quorum agreed=eu,us          what may hide a grant from these regions
//! mode since=2 revision=3      how a key of the fixed home eu gets its home; without `since` its tenant is not switched
//! ```

use holdfast::base::ids::{Epoch, RecordKey};
use holdfast::base::time::LogTime;
use holdfast::rules::multi_region::electorate::{Electorate, KeyMode, Majority, Quorum, Voting, key_mode};
use holdfast::rules::multi_region::registration::{
    Ballot, KeyKnowledge, MergedTrace, Purpose, Registration, Vote, VoteRequest, ended_below,
};
use holdfast::rules::multi_region::state::{EarlierEpochs, EpochLoss, Home, LossCause};
use holdfast::rules::multi_region::vote_table::{CastVote, VoteTable};

use crate::multi_region::routes::home;
use crate::multi_region::world::{World, record_key, region};
use crate::script::Arguments;

/// Executes a command at a position of the global log. `None` if it is not one of a voter.
pub(crate) fn execute(
    table: &mut VoteTable,
    world: &World,
    position: u64,
    arguments: &mut Arguments,
) -> Option<String> {
    Some(match arguments.command.clone().as_str() {
        "vote" => vote(table, world, position, arguments),
        "grant" => {
            let key = record_key(&arguments.needed("key"));
            let own = request(arguments).vote(true).expect("a grant has a number");
            let reply = if table.redeem(&key, &own.registration) { "granted" } else { "refused" };
            format!("{reply}\n{}", votes(table, &key))
        }
        "drop" => {
            let mut lines = Vec::new();
            if let Some(drop) = table.to_drop(|home, epoch| ended_below(&world.homes, home, epoch), position) {
                table.drop_votes(&drop, |key, _| lines.push(key.clone()));
            }
            let lines: Vec<String> = lines.iter().map(|key| votes(table, key)).collect();
            format!("floor {}, {} keys have a vote\n{}", table.floor(), table.key_count(), lines.join("\n"))
        }
        "quorum" => {
            let agreed = arguments.needed("agreed").split(',').map(region).collect();
            let text = match Quorum::new(world.homes.values()).majority(&agreed) {
                Majority::Full => "nothing is hidden",
                Majority::ExceptLost => "a lost epoch may hide a grant",
                Majority::Missing => "no majority",
            };
            text.to_owned()
        }
        "mode" => {
            let mut small = |name| arguments.number(name).map(|number| u32::try_from(number).expect("a revision"));
            match key_mode(&world.homes[&region("eu").home()], small("since"), small("revision").unwrap_or(0)) {
                KeyMode::Fixed => "fixed home".to_owned(),
                KeyMode::Registered(before) => format!("registered, {}", hidden(before)),
                KeyMode::Unknown => "not known yet".to_owned(),
            }
        }
        _ => return None,
    })
}

fn vote(table: &mut VoteTable, world: &World, position: u64, arguments: &mut Arguments) -> String {
    let key = record_key(&arguments.needed("key"));
    let request = request(arguments);
    let mut is = |name, value: &str| arguments.text(name).is_some_and(|text| text == value);
    let is_own = is("own", "yes");
    let has_ended = is("running", "no");
    let expected = table.of(&key).to_vec();
    let known =
        KeyKnowledge { votes: &expected, homes: &world.homes, merged: &MergedTrace::of(world.records.get(&key)) };
    let reply = match known.ballot(&request, |_| !has_ended) {
        Ballot::Taken(origin) => format!("no: home {} since epoch {}", origin.home, origin.key_epoch),
        Ballot::Rival(origin) => format!("no: this region registers it for {}", origin.home),
        Ballot::Ended => "no: it has ended".to_owned(),
        Ballot::Yes(agreement) => {
            let read_at = arguments.number("read_at").unwrap_or(position);
            let cast = request.vote(is_own).map(|vote| CastVote { key: key.clone(), vote, expected, read_at });
            let is_cast = cast.is_none_or(|cast| table.cast(&cast));
            let since = agreement.key_epoch.map_or("no trace".to_owned(), |epoch| format!("key epoch {epoch}"));
            let flag = if agreement.is_flagged { ", flagged" } else { "" };
            if is_cast { format!("yes: {since}{flag}") } else { "read again".to_owned() }
        }
    };
    format!("{reply}\n{}", votes(table, &key))
}

fn request(arguments: &mut Arguments) -> VoteRequest {
    let text = arguments.needed("for");
    let parts: Vec<&str> = text.split('.').collect();
    let number = |at: usize| parts[at].parse().expect("a number");
    let purpose = if parts.len() > 2 { Purpose::Register { number: number(2) } } else { Purpose::Inquire };
    let insists = arguments.text("insists").is_some_and(|text| text == "yes");
    VoteRequest { home: region(parts[0]).home(), epoch: Epoch(number(1)), purpose, insists, intent: None }
}

fn votes(table: &VoteTable, key: &RecordKey) -> String {
    let one = |Vote { registration: Registration { home, epoch, number }, is_revocable, .. }: &Vote| {
        format!(" {home}.{epoch}.{number}{}", if *is_revocable { " (revocable)" } else { "" })
    };
    let all: String = table.of(key).iter().map(one).collect();
    format!("  votes on {}:{}", key.key.as_str(), if all.is_empty() { " none" } else { &all })
}

const fn hidden(past: EarlierEpochs) -> &'static str {
    match past {
        EarlierEpochs::Settled => "nothing is hidden",
        EarlierEpochs::Lost => "a lost epoch may hide a grant",
        EarlierEpochs::Unsettled => "in doubt",
    }
}

/// Every list of up to two votes: for these homes, two epochs and two numbers.
fn vote_lists(homes: &[&str]) -> Vec<Vec<Vote>> {
    let mut lists = vec![Vec::new()];
    for (home, epoch) in homes.iter().flat_map(|home| [(home, Epoch(1)), (home, Epoch(2))]) {
        let short: Vec<_> = lists.iter().filter(|list| list.len() < 2).cloned().collect();
        for (number, is_revocable) in [(1, false), (1, true), (2, false), (2, true)] {
            let registration = Registration { home: region(home).home(), epoch, number };
            let vote = [Vote { intent: None, registration, first: 1, is_revocable }];
            lists.extend(short.iter().map(|list| [list.as_slice(), &vote].concat()));
        }
    }
    lists
}

/// Whether an irrevocable vote is gone. Only `DropVotes` removes one, and raises the floor.
fn needs_drop(read: &[Vote], now: &[Vote]) -> bool {
    let is_kept = |old: &Registration| {
        now.iter()
            .any(|new| !new.is_revocable && new.registration.is_beside(old) && new.registration.number >= old.number)
    };
    read.iter().any(|old| !old.is_revocable && !is_kept(&old.registration))
}

/// The model reads the votes and commits in one step, which this justifies.
#[test]
fn a_vote_is_stored_only_if_its_ballot_would_be_the_same_at_the_commit() {
    const HOMES: [&str; 3] = ["ap", "eu", "us"];
    let voting =
        Some(Voting { electorate: Electorate { revision: 1, voters: HOMES.map(region).into() }, ended_below: 2 });
    let loss = EpochLoss { at: LogTime::default(), cause: LossCause::Restored { incarnation: 1 }, retention_ms: None };
    let homes = HOMES.map(region).map(|name| {
        let lost = (name.as_str() == "us").then(|| loss.clone());
        (name.home(), Home { voting: voting.clone(), lost, ..home(&name, 1, false) })
    });
    let (key, homes, lists) = (record_key("k"), homes.into(), vote_lists(&HOMES));
    for epoch in [Epoch(1), Epoch(2)] {
        let purpose = Purpose::Register { number: 3 };
        let request = VoteRequest { home: region("eu").home(), epoch, purpose, insists: false, intent: None };
        let merged = &MergedTrace::default();
        let agreement = |votes| match (KeyKnowledge { votes, homes: &homes, merged }).ballot(&request, |_| true) {
            Ballot::Yes(yes) => Some((yes.key_epoch.unwrap_or(epoch), yes.is_flagged)),
            Ballot::Taken(_) | Ballot::Rival(_) | Ballot::Ended => None,
        };
        let vote = request.vote(false).expect("it registers");
        for read in lists.iter().filter(|read| agreement(read).is_some()) {
            let cast = CastVote { key: key.clone(), vote: vote.clone(), expected: read.clone(), read_at: 0 };
            for now in &lists {
                let floor = u64::from(needs_drop(read, now));
                match VoteTable::new([(key.clone(), now.clone())], floor).cast(&cast) {
                    true => assert_eq!(agreement(now), agreement(read), "read {read:?}, stored beside {now:?}"),
                    false => assert_ne!(now, read, "nothing has changed"),
                }
            }
        }
    }
}
