//! The properties. Those that concern the end of a history are checked on a healed state: pending proposals are
//! dropped, all messages arrive, tails are replicated, ended epochs are settled or declared lost, and a region acts.

use crate::global::{EPOCHS, Entry, Global};
use crate::record::{Nonce, Token};
use crate::region::{Command, Regional};
use crate::reserve::{self, Outcome};
use crate::scenario::Config;
use crate::state::{Budget, Run, State};

/// The nonce of a process that has made no request before.
const NEW_PROCESS: Nonce = Nonce { process: u8::MAX, number: 0 };

/// More steps than any healing takes.
const ROUNDS: usize = 200;

fn heal(config: &Config, state: &State) -> State {
    let mut healed = state.clone();
    healed.proposals.clear();
    healed.left = Budget::default();
    // The home lease has a holder.
    healed.expired = 0;
    for region in &mut healed.regions {
        region.pending.clear();
        region.waiters.clear();
    }
    for _ in 0..ROUNDS {
        if !heal_once(config, &mut healed) {
            return healed;
        }
    }
    panic!("healing does not end: {healed:#?}");
}

fn catch_up(config: &Config, state: &mut State) {
    let end = state.log.len();
    for region in config.living(state).collect::<Vec<u8>>() {
        for node in 0..usize::from(config.nodes) {
            state.regions[usize::from(region)].nodes[node].seen = end;
            let view = state.view(region, node, config);
            let here = &mut state.regions[usize::from(region)];
            // Applying removes entries that every node has applied, so the length changes.
            while here.nodes[node].applied < here.log.len() {
                here.apply_next(node, region, config.rules, &view);
            }
        }
    }
    state.tidy(config);
}

/// Makes one step of healing. Returns whether there was one.
fn heal_once(config: &Config, state: &mut State) -> bool {
    catch_up(config, state);
    let living: Vec<u8> = config.living(state).collect();
    for region in &living {
        if let Some(command) = config.lead(state, *region).into_iter().next() {
            config.commit(state, *region, command);
            return true;
        }
    }
    let shipped = living.iter().find_map(|region| config.ship(state, *region).into_iter().next());
    if let Some(entry) = shipped.or_else(|| config.settle(state).into_iter().next()) {
        state.log.push(entry);
        return true;
    }
    let latest = state.latest(config);
    let is_gone = |epoch: u8| {
        let region = latest.acting[usize::from(epoch)];
        !living.contains(&region)
    };
    let abandoned =
        (1..latest.epoch).find(|epoch| is_gone(*epoch) && !latest.is_settled(*epoch) && !latest.is_lost(*epoch));
    if let Some(epoch) = abandoned {
        state.log.push(Entry::DeclareLost { epoch });
        return true;
    }
    let acting = &state.regions[usize::from(latest.acting[usize::from(latest.epoch)])];
    let own = &acting.leading().state;
    let serves = !is_gone(latest.epoch) && own.open == latest.epoch && own.is_open();
    let next = latest.epoch + 1;
    if let (false, Some(region)) = (serves || usize::from(next) >= EPOCHS, living.first()) {
        let entry = Entry::TakeOver { epoch: next, region: *region, renewal: latest.renewal, planned: None };
        state.log.push(entry);
        return true;
    }
    false
}

fn effective(state: &State) -> impl Iterator<Item = &Run> {
    state.runs.iter().filter(|run| !run.given_back)
}

/// P1: at most one execution was granted without the flag. `local` grants are excepted beside each other, and beside a
/// grant of an epoch that their region did not know yet.
pub(crate) fn one_valid_grant(config: &Config, state: &State) -> bool {
    let valid: Vec<&Run> = effective(state).filter(|run| !run.flagged).collect();
    if valid.len() <= 1 {
        return true;
    }
    let latest = state.latest(config);
    let was_behind =
        |run: &Run, epoch: u8| (config.mint..epoch).contains(&run.known) && config.is_local(&latest, run.known);
    let may_both_run = |a: &Run, b: &Run| match (a.token.epoch, b.token.epoch) {
        (0, 0) => config.is_local(&latest, a.known) && config.is_local(&latest, b.known),
        (0, epoch) => was_behind(a, epoch),
        (epoch, 0) => was_behind(b, epoch),
        _ => false,
    };
    valid.iter().enumerate().all(|(at, later)| valid.iter().take(at).all(|earlier| may_both_run(earlier, later)))
}

/// The part of P2 that home leases ensure: of two executions that were granted in epochs, the one that began later is
/// flagged.
pub(crate) fn second_is_flagged(state: &State) -> bool {
    effective(state).filter(|run| run.token.epoch != 0).skip(1).all(|run| run.flagged)
}

/// P2: of two executions, the later one is flagged, or the ledger names one of them.
pub(crate) fn second_is_known(config: &Config, state: &State) -> bool {
    let runs: Vec<&Run> = effective(state).collect();
    if runs.iter().skip(1).all(|run| run.flagged) {
        return true;
    }
    let record = heal(config, state).latest(config).record;
    let ledger = record.ledger(config.rules);
    // No region knows the `local` grants that a destroyed region did not replicate. It also does not know its grants in
    // an epoch; if another region had granted the key as `local` before, that grant was flagged.
    let destroyed = |token: Token| state.regions.get(usize::from(token.region)).is_some_and(|region| region.destroyed);
    let is_lost = |run: &Run| destroyed(run.token) && record.get(run.token).is_none();
    let gone = |run: &Run| run.token.epoch == 0 && is_lost(run);
    let named = |run: &Run| ledger.iter().any(|(token, _)| *token == run.token);
    runs.iter().enumerate().all(|(at, later)| {
        let conflicts = |earlier: &&Run| {
            let warned = earlier.token.epoch == 0 && earlier.flagged && is_lost(later);
            earlier.token == later.token || !(named(earlier) || named(later) || gone(earlier) || gone(later) || warned)
        };
        later.flagged || !runs.iter().take(at).any(conflicts)
    })
}

/// P3: all replays are equal, unless the ledger names what differs. One response may be unknown if a region was
/// destroyed or restored, and had not replicated it.
pub(crate) fn replays_agree(config: &Config, state: &State) -> bool {
    let mut replayed: Vec<u8> = state.replayed.iter().map(|(_, envelope)| *envelope).collect();
    replayed.sort_unstable();
    replayed.dedup();
    if replayed.len() < 2 {
        return true;
    }
    let record = heal(config, state).latest(config).record;
    let standing = record.winner(config.rules).and_then(|winner| winner.envelope);
    let named = |envelope: u8| record.ledger(config.rules).iter().any(|(_, other)| *other == Some(envelope));
    let destroyed = state.regions.iter().any(|region| region.destroyed || region.incarnation > 0);
    let is_known = |envelope: u8| Some(envelope) == standing || named(envelope);
    let unknown = replayed.iter().filter(|envelope| !is_known(**envelope)).count();
    unknown == 0 || (destroyed && unknown == 1)
}

/// The part of P3 that needs no ledger: until the acting region applies a later epoch, it replays the same response.
pub(crate) fn answer_stays(config: &Config, state: &State) -> bool {
    let stays = |(epoch, envelope): &(u8, u8)| {
        let latest = state.latest(config);
        let region = latest.acting[usize::from(*epoch)];
        let here = &state.regions[usize::from(region)];
        let own = &here.leading().state;
        let view = state.view(region, here.leader, config);
        if here.destroyed || view.epoch != *epoch || own.open != *epoch || !own.is_open() {
            return true;
        }
        match reserve::reserve(own, &view, region, NEW_PROCESS, config) {
            Outcome::Replay(now) => now == *envelope,
            // A node that is behind may not know the response yet.
            Outcome::Expired
            | Outcome::InProgress(_)
            | Outcome::Unknown
            | Outcome::InDoubt
            | Outcome::Refused
            | Outcome::Again(_)
            | Outcome::Propose { .. } => true,
        }
    };
    let skipped = config.local || config.changes || config.alone;
    skipped || state.replayed.iter().filter(|(epoch, _)| *epoch != 0).all(stays)
}

/// P5: after healing, a retry ends in a replay, a grant, or under `hold` in an unknown outcome that a worker claims.
/// The retry goes to the acting region, and to others that may grant the key as `local`.
pub(crate) fn every_retry_ends(config: &Config, state: &State) -> bool {
    let healed = heal(config, state);
    let latest = healed.latest(config);
    let acting = latest.acting[usize::from(latest.epoch)];
    let last = usize::from(latest.epoch) + 1 >= EPOCHS;
    if latest.epoch < config.mint || last || healed.regions[usize::from(acting)].destroyed {
        return true;
    }
    let mut targets = config.living(&healed).filter(|region| *region == acting || config.alone);
    targets.all(|region| retry_ends(config, state, healed.clone(), region, acting))
}

fn retry_ends(config: &Config, state: &State, mut healed: State, target: u8, acting: u8) -> bool {
    for _ in 0..=config.processes {
        let here = &healed.regions[usize::from(target)];
        let is_local =
            reserve::is_local(&here.leading().state, &healed.view(target, here.leader, config), target, config);
        // A region that does not answer for the key names the acting one.
        let target = if is_local { target } else { acting };
        let here = &healed.regions[usize::from(target)];
        let view = healed.view(target, here.leader, config);
        let own = &here.leading().state;
        match reserve::reserve(own, &view, target, NEW_PROCESS, config) {
            Outcome::Replay(_) | Outcome::Unknown => return true,
            // Only a completed key can have expired.
            Outcome::Expired => return state.processes.iter().any(|process| process.completes > 0),
            Outcome::Propose { flagged } => {
                let epoch = if is_local { 0 } else { own.open };
                let named = reserve::named(own, &view);
                let (command, waiter) = reserve::propose(here.leader, NEW_PROCESS, flagged, epoch, named);
                healed.regions[usize::from(target)].waiters.push(waiter);
                config.commit(&mut healed, target, command);
                catch_up(config, &mut healed);
                return healed.regions[usize::from(target)].waiters.iter().any(|waiter| waiter.token.is_some());
            }
            Outcome::InProgress(token) => {
                if !gets_grant_again(config, state, own, &view, target, token) {
                    return false;
                }
                let living = config.living(&healed).any(|region| region == token.region);
                let by = if token.epoch == 0 && living { token.region } else { acting };
                config.commit(&mut healed, by, Command::Lapse(token));
                healed = heal(config, &healed);
                catch_up(config, &mut healed);
            }
            Outcome::InDoubt | Outcome::Refused | Outcome::Again(_) => return false,
        }
    }
    false
}

/// Whether an attempt that holds the key, and waits for its response, gets the grant when it is sent again. Otherwise
/// the key is in progress without an execution.
fn gets_grant_again(config: &Config, state: &State, own: &Regional, view: &Global, target: u8, token: Token) -> bool {
    let known = own.record.get(token).or_else(|| view.record.get(token));
    let waits = |nonce: &Nonce| {
        let holder = state.processes.get(usize::from(nonce.process));
        holder.is_some_and(|holder| holder.live && holder.running.is_none() && holder.number == nonce.number)
    };
    let nonce = known.map(|attempt| attempt.nonce).filter(waits);
    nonce.is_none_or(|nonce| match reserve::reserve(own, view, target, nonce, config) {
        Outcome::InProgress(of) => of != token,
        Outcome::Replay(_)
        | Outcome::Expired
        | Outcome::Unknown
        | Outcome::InDoubt
        | Outcome::Refused
        | Outcome::Again(_)
        | Outcome::Propose { .. } => true,
    })
}

/// P7: after a planned switchover no older epoch leaves a key in doubt.
pub(crate) fn switchover_leaves_no_doubt(config: &Config, state: &State) -> bool {
    let latest = state.latest(config);
    let is_sure = |epoch: u8| latest.is_settled(epoch) || latest.is_lost(epoch);
    !(1..=latest.epoch).any(|epoch| latest.planned[usize::from(epoch)] && !(1..epoch).all(is_sure))
}
