//! The commands of the scripts that concern one voting region. Its replica is the script's global group, whose position
//! is the number of commands so far.
//!
//! ```text
//! vote key=k for=eu.1.5        votes on the registration number 5 of epoch 1 of home eu; the number 0 only asks
//!      own=yes                 it is the region's own
//!      following=yes           the requester has a trace of the key in that home
//!      running=no              no call works on the region's own registration any more
//!      read_at=3               the leader read its replica at this position, not at the latest
//! grant key=k for=eu.1.5       uses the region's own vote
//! drop                         drops the votes that have ended
//! quorum agreed=eu,us          what may hide a grant from these regions
//! mode since=2 revision=3      how a key of the fixed home eu gets its home; without `since` its tenant is not switched
//! ```

use holdfast::ids::{Epoch, RecordKey};
use holdfast::multi_region::electorate::{KeyMode, Quorum, key_mode};
use holdfast::multi_region::registration::{Ballot, KeyKnowledge, Registration, Vote, VoteRequest, ended_below};
use holdfast::multi_region::state::EarlierEpochs;
use holdfast::multi_region::vote_table::{CastVote, VoteTable};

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
            let reply = if table.redeem(&key, &registration(arguments)) { "granted" } else { "refused" };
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
            hidden(Quorum::new(world.homes.values()).hidden_from(&agreed)).to_owned()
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
    let (key, registration) = (record_key(&arguments.needed("key")), registration(arguments));
    let mut is = |name, value: &str| arguments.text(name).is_some_and(|text| text == value);
    let (is_own, is_following, has_ended) = (is("own", "yes"), is("following", "yes"), is("running", "no"));
    let request = VoteRequest { registration: registration.clone(), is_following };
    let expected = table.of(&key).to_vec();
    let known = KeyKnowledge { votes: &expected, homes: &world.homes, merged: world.records.get(&key) };
    let reply = match known.ballot(&request, |_| !has_ended) {
        Ballot::Taken(origin) => format!("no: home {} since epoch {}", origin.home, origin.key_epoch),
        Ballot::Rival(origin) => format!("no: this region registers it for {}", origin.home),
        Ballot::Yes(agreement) => {
            let vote = Vote { first: registration.number, registration, is_revocable: is_own };
            let read_at = arguments.number("read_at").unwrap_or(position);
            let is_cast = request.only_asks() || table.cast(&CastVote { key: key.clone(), vote, expected, read_at });
            let since = agreement.key_epoch.map_or("no trace".to_owned(), |epoch| format!("key epoch {epoch}"));
            let flag = if agreement.is_flagged { ", flagged" } else { "" };
            if is_cast { format!("yes: {since}{flag}") } else { "read again".to_owned() }
        }
    };
    format!("{reply}\n{}", votes(table, &key))
}

fn registration(arguments: &mut Arguments) -> Registration {
    let text = arguments.needed("for");
    let parts: Vec<&str> = text.split('.').collect();
    let number = |at: usize| parts[at].parse().expect("a number");
    Registration { home: region(parts[0]).home(), epoch: Epoch(number(1)), number: number(2) }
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
        EarlierEpochs::Unsettled => "no majority",
    }
}
