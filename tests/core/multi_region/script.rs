//! The language of the scripts for the global group. It has the same form as that of the decision scripts.
//!
//! ```text
//! limits ended=2 regions=3 contracts=1 mutations=4 bytes=100 mutation_bytes=100 attempts=2 envelopes=1 not_kept=1 swept=2 tasks=2
//! key t mint=2 time=5000                       a tagged key of the home eu; all others are opaque
//! adopt acting=eu epoch=1 order=eu,us
//! order order=us,eu
//! renew region=eu inc=0 epoch=1 lease=10000
//! takeover region=us inc=0 epoch=2 renewal=1, and by=ada reason=x if an operator vouches;
//!          or end=7 contracts=pay:global,… revision=3 global=yes if it is planned
//! ship stream=1.eu.0 first=1 say=a:1.1:held,b:1.2:done=e1   one mutation each; `+` joins grants of one mutation
//! settle epoch=1 | lost epoch=1 by=ada reason=x | retire epoch=1 | restored region=eu inc=1
//! adopt-restored region=eu inc=1 epoch=1000    at the time 20, with a retention of a minute
//! sweep region=eu inc=0 epoch=1 up_to=3 keys=a,b
//! prune count=2
//! take key=a about=1.1 worker=w instead_of=v | close key=a about=1.1 verdict=compensated by=w reason=x
//! ```
//!
//! Every command takes `now` (log time, which stays) and `home` (default: eu). `say` has the mutations of `ship`:
//!
//! * A grant is `key:token:phase`.
//! * The token is `epoch.sequence`, of the stream's region unless `@region` follows. `!` after it means that the grant
//!   is flagged, `?` that the sender does not know.
//! * The phase is held, held/1, lapsed, released or `done=envelope`. `&` joins several envelopes, `~` marks a late one,
//!   and `@epoch.position` is where it committed, if not here.
//! * `a::mark=x` is a checkpoint of a key, `a::nomark` says that it has none. `seal` is a seal. `forgot:endpoint:time`
//!   says which keys the region has removed.
//!
//! `ship` also takes `bytes` (the size of each mutation), `data` (for other bytes than the stream had there),
//! `chain=other`, `endpoint` and `on_lapse`. A task is named by the token that it is about, or by `rest`.
//!
//! For registration, `adopt` and a planned `takeover` take `voters=ap,eu,us` and `switch` (the revision, by default 1),
//! `lost` takes `retention`, and `ship` takes `registered=yes` and the mutation `ended:number`.
//! [`votes`](super::votes) has further commands.

use std::collections::BTreeMap;
use std::fmt::Write as _;

use bytes::Bytes;
use holdfast::base::ids::{Digest, Epoch, HomeId, RecordKey, RegionName};
use holdfast::base::time::LogTime;
use holdfast::rules::cluster_config::Signature;
use holdfast::rules::multi_region::attempt::{
    CheckpointUpdate, CommitPosition, Completion, GrantName, ReplicatedAttempt, ReplicatedPhase,
};
use holdfast::rules::multi_region::command::{
    AcknowledgeTasks, Adopt, AdoptRestored, KeyChange, Mutation, RenewLease, ReportRestore, Ship, StreamChange, Sweep,
    TakeOver, TakeOverCause,
};
use holdfast::rules::multi_region::conflicts::{TaskId, TaskVerdict};
use holdfast::rules::multi_region::electorate::Electorate;
use holdfast::rules::multi_region::state::{StreamId, next_chain_hash};
use holdfast::rules::multi_region::vote_table::VoteTable;
use holdfast::rules::multi_region::{DecisionLimits, GlobalCommand, GlobalContext, GlobalDecision, GlobalReply};
use holdfast::rules::policy::Consistency;
use holdfast::rules::reservation::record::{Checkpoint, OnLapse};
use holdfast_client::keys::TaggedKey;
use sha2::{Digest as _, Sha256};

use crate::multi_region::world::{World, agreed, attempt, core, record_key, region, token};
use crate::multi_region::{render, votes};
use crate::script::Arguments;
use crate::world::{endpoint, envelope};

/// The state of a script: a global group, and the streams of the regions.
struct Run {
    world: World,
    context: GlobalContext,
    votes: VoteTable,
    keys: BTreeMap<String, RecordKey>,
    /// Chain hashes of the mutations that were shipped, and of those in the last command.
    chains: BTreeMap<(StreamId, u64), Digest>,
    new_chains: Vec<((StreamId, u64), Digest)>,
}

/// Runs a script. Returns it with the current replies, and the decisions.
///
/// # Panics
/// If a line is invalid. The message has the line.
pub(crate) fn run(name: &str, text: &str) -> (String, Vec<(GlobalDecision, World)>) {
    let context = GlobalContext { now: LogTime::default(), limits: DecisionLimits::STANDARD, clock: None };
    let mut run = Run {
        world: World::default(),
        context,
        votes: VoteTable::default(),
        keys: BTreeMap::new(),
        chains: BTreeMap::new(),
        new_chains: Vec::new(),
    };
    let mut trace = Vec::new();
    let mut out = String::with_capacity(text.len());
    let mut lines = text.lines().enumerate().peekable();
    while let Some((number, line)) = lines.next() {
        out.push_str(line);
        out.push('\n');
        if line.is_empty() || line.starts_with('#') {
            continue;
        }
        let mut arguments = Arguments::parse(line, format!("{name}:{}: {line}", number + 1));
        let answer = run.execute(&mut arguments, &mut trace);
        arguments.finish();
        if lines.next_if(|(_, line)| *line == "----").is_some() {
            while lines.next_if(|(_, line)| !line.is_empty()).is_some() {}
        }
        let _ = writeln!(out, "----\n{}", answer.trim_end());
    }
    (out, trace)
}

impl Run {
    fn execute(&mut self, arguments: &mut Arguments, trace: &mut Vec<(GlobalDecision, World)>) -> String {
        if let Some(now) = arguments.number("now") {
            self.context.now = LogTime::from_unix_ms(now);
        }
        if let Some(reply) = votes::execute(&mut self.votes, &self.world, trace.len() as u64, arguments) {
            return reply;
        }
        match arguments.command.clone().as_str() {
            "limits" => self.limit(arguments),
            "key" => {
                let name = arguments.word();
                let (mint, time) = (arguments.number("mint").unwrap_or(1), arguments.number("time").unwrap_or(0));
                let tagged = TaggedKey::mint("eu", mint, time, [7; 10]).expect("the key is valid");
                self.keys.insert(name, record_key(&tagged.to_string()));
            }
            _ => {
                let command = self.command(arguments);
                let decision = self.world.apply(core, &command, &self.context);
                let hashes = std::mem::take(&mut self.new_chains);
                if matches!(decision.reply, GlobalReply::Shipped { .. }) {
                    self.chains.extend(hashes);
                }
                let text = render::decision(&decision);
                trace.push((decision, self.world.clone()));
                return self.with_names(text);
            }
        }
        "ok".to_owned()
    }

    /// Replaces tagged keys, which are long, by their names in the script.
    fn with_names(&self, text: String) -> String {
        self.keys.iter().fold(text, |text, (name, key)| text.replace(key.key.as_str(), name))
    }

    fn limit(&mut self, arguments: &mut Arguments) {
        let limits = &mut self.context.limits;
        let named = [
            ("ended", &mut limits.ended),
            ("regions", &mut limits.regions),
            ("contracts", &mut limits.consistency_rules),
            ("mutations", &mut limits.mutations),
            ("bytes", &mut limits.bytes),
            ("mutation_bytes", &mut limits.mutation_bytes),
            ("not_kept", &mut limits.not_kept),
            ("attempts", &mut limits.attempts),
            ("envelopes", &mut limits.envelopes),
            ("swept", &mut limits.swept),
            ("tasks", &mut limits.tasks),
        ];
        for (name, limit) in named {
            if let Some(number) = arguments.number(name) {
                *limit = usize::try_from(number).expect("a small number");
            }
        }
    }

    fn command(&mut self, arguments: &mut Arguments) -> GlobalCommand {
        let home = region(&arguments.text("home").unwrap_or_else(|| "eu".to_owned())).home();
        match arguments.command.clone().as_str() {
            "adopt" => GlobalCommand::Adopt(Adopt {
                home,
                acting: region(&arguments.needed("acting")),
                epoch: epoch(arguments),
                order: regions(arguments),
                electorate: electorate(arguments),
            }),
            "order" => GlobalCommand::Order { home, order: regions(arguments) },
            "let-act" => GlobalCommand::LetAct { home, region: region(&arguments.needed("region")), may: true },
            "let-not-act" => GlobalCommand::LetAct { home, region: region(&arguments.needed("region")), may: false },
            "renew" => GlobalCommand::RenewLease(RenewLease {
                home,
                region: region(&arguments.needed("region")),
                incarnation: incarnation(arguments),
                epoch: epoch(arguments),
                lease_ms: u32::try_from(arguments.number("lease").unwrap_or(10_000)).expect("a lease"),
            }),
            "takeover" => GlobalCommand::TakeOver(TakeOver {
                home,
                epoch: epoch(arguments),
                region: region(&arguments.needed("region")),
                incarnation: incarnation(arguments),
                cause: cause(arguments),
            }),
            "ship" => GlobalCommand::Ship(self.ship(arguments, home)),
            "settle" => GlobalCommand::Settle { home, epoch: epoch(arguments) },
            "lost" => GlobalCommand::DeclareLost {
                home,
                epoch: epoch(arguments),
                signature: signature(arguments),
                retention_ms: arguments.number("retention"),
            },
            "retire" => GlobalCommand::Retire { home, epoch: epoch(arguments) },
            "restored" => GlobalCommand::Restored(ReportRestore {
                home,
                region: region(&arguments.needed("region")),
                incarnation: incarnation(arguments),
            }),
            "adopt-restored" => GlobalCommand::AdoptRestored(AdoptRestored {
                home,
                region: region(&arguments.needed("region")),
                epoch: epoch(arguments),
                incarnation: incarnation(arguments),
                at: LogTime::from_unix_ms(20),
                retention_ms: 60_000,
            }),
            "sweep" => GlobalCommand::Sweep(Sweep {
                home,
                region: region(&arguments.needed("region")),
                incarnation: incarnation(arguments),
                epoch: epoch(arguments),
                up_to: arguments.number("up_to").unwrap_or(0),
                keys: arguments.needed("keys").split(',').map(|name| self.key(name)).collect(),
            }),
            "prune" => GlobalCommand::Prune {
                count: usize::try_from(arguments.number("count").unwrap_or(1)).expect("a count"),
            },
            "take" => GlobalCommand::Acknowledge(AcknowledgeTasks {
                tasks: self.tasks(arguments),
                worker: arguments.text("worker").unwrap_or_default().into(),
                instead_of: arguments.text("instead_of").map(Into::into),
            }),
            "close" => GlobalCommand::Close {
                task: self.tasks(arguments)[0],
                verdict: match arguments.needed("verdict").as_str() {
                    "compensated" => TaskVerdict::Compensated,
                    "not-needed" => TaskVerdict::NotNeeded,
                    other => panic!("no such verdict: {other}"),
                },
                signature: signature(arguments),
            },
            other => panic!("no such command: {other}"),
        }
    }

    fn key(&self, name: &str) -> RecordKey {
        self.keys.get(name).cloned().unwrap_or_else(|| record_key(name))
    }

    fn tasks(&self, arguments: &mut Arguments) -> Vec<TaskId> {
        let key = self.key(&arguments.needed("key"));
        let about = arguments.needed("about");
        let id = |text: &str| TaskId::of(&key, (text != "rest").then(|| named(text, "eu")).as_ref());
        about.split(',').map(id).collect()
    }

    fn ship(&mut self, arguments: &mut Arguments, home: HomeId) -> Ship {
        let stream = stream(&arguments.needed("stream"), home);
        let first = arguments.number("first").unwrap_or(1);
        let bytes = usize::try_from(arguments.number("bytes").unwrap_or(100)).expect("a size");
        let salt = arguments.text("data").unwrap_or_default();
        let is_registered = arguments.text("registered").is_some();
        let listed = arguments.text("say").unwrap_or_default();
        let at = endpoint(&arguments.text("endpoint").unwrap_or_else(|| "pay".to_owned()));
        let on_lapse = match arguments.text("on_lapse").as_deref() {
            Some("regrant") => OnLapse::Regrant,
            _ => OnLapse::Hold,
        };
        let mut chain = match first.checked_sub(1).and_then(|before| self.chains.get(&(stream.clone(), before))) {
            Some(chain) => *chain,
            None => stream.empty().chain,
        };
        if arguments.text("chain").is_some() {
            chain = Digest([9; 32]);
        }
        let started = chain;
        let mut mutations = Vec::new();
        for (position, text) in (first..).zip(listed.split(',').filter(|text| !text.is_empty())) {
            let encoded = Bytes::from(format!("{position} {text} {salt}"));
            let digest = Digest(Sha256::digest(&encoded).into());
            chain = next_chain_hash(chain, digest);
            self.new_chains.push(((stream.clone(), position), chain));
            let mut change = self.change(text, &stream, position);
            if let StreamChange::Key(change) = &mut change {
                change.is_registered = is_registered;
                for attempt in &mut change.attempts {
                    attempt.endpoint = at.clone();
                    attempt.terms.on_lapse = on_lapse;
                }
            }
            mutations.push(Mutation { encoded, digest, bytes, change });
        }
        Ship { stream, first, chain: started, mutations }
    }

    fn change(&self, text: &str, stream: &StreamId, position: u64) -> StreamChange {
        if text == "seal" {
            return StreamChange::Seal;
        }
        if let Some(below) = text.strip_prefix("ended:") {
            return StreamChange::RegistrationsEnded { below: below.parse().expect("a number") };
        }
        if let Some((at, time)) = text.strip_prefix("forgot:").and_then(|rest| rest.split_once(':')) {
            let (tenant, time_ms) = (self.key("k").tenant, time.parse().expect("a time"));
            return StreamChange::Forgotten { tenant, endpoint: endpoint(at), time_ms };
        }
        let (mut attempts, mut placed, mut key) = (Vec::new(), None, None);
        let here = CommitPosition { epoch: stream.epoch, position, region: stream.region.clone() };
        for part in text.split('+') {
            let mut fields = part.splitn(3, ':');
            let (name, of, what) = (fields.next().unwrap_or(""), fields.next().unwrap_or(""), fields.next());
            key = Some(self.key(name));
            match what.unwrap_or("none").split_once('=').unwrap_or((what.unwrap_or("none"), "")) {
                ("none", _) => {}
                ("mark", name) => {
                    let checkpoint = Checkpoint::new(name.into(), [1].into());
                    placed = Some(CheckpointUpdate { commit: here.clone(), checkpoint: Some(checkpoint) });
                }
                ("nomark", _) => placed = Some(CheckpointUpdate { commit: here.clone(), checkpoint: None }),
                _ => attempts.push(grant(of, what.unwrap_or(""), &here, self.context.now)),
            }
        }
        StreamChange::Key(Box::new(KeyChange {
            key: key.expect("a key"),
            attempts,
            checkpoint_update: placed,
            is_registered: false,
            retracted: Vec::new(),
            story: None,
            delivery: None,
        }))
    }
}

fn grant(of: &str, phase: &str, here: &CommitPosition, now: LogTime) -> ReplicatedAttempt {
    let flagged = (!of.ends_with('?')).then_some(of.ends_with('!'));
    let token = named(of.trim_end_matches(['!', '?']), here.region.as_str());
    let phase = match phase.split_once('=').unwrap_or((phase, "")) {
        ("held", _) => ReplicatedPhase::InProgress { lease_ms: 500, lease_revision: 0 },
        ("held/1", _) => ReplicatedPhase::InProgress { lease_ms: 500, lease_revision: 1 },
        ("lapsed", _) => ReplicatedPhase::Lapsed,
        ("released", _) => ReplicatedPhase::Released,
        ("done", "") => ReplicatedPhase::Completed(Vec::new()),
        ("done", all) => ReplicatedPhase::Completed(all.split('&').map(|text| completion(text, here, now)).collect()),
        (other, _) => panic!("no such phase: {other}"),
    };
    ReplicatedAttempt { flagged, ..attempt(token, false, phase) }
}

fn completion(text: &str, here: &CommitPosition, now: LogTime) -> Completion {
    let late = text.ends_with('~');
    let (name, commit) = match text.trim_end_matches('~').split_once('@') {
        None => (text.trim_end_matches('~'), here.clone()),
        Some((name, at)) => {
            let (epoch, position) = pair(at);
            (name, CommitPosition { epoch: Epoch(epoch), position, region: here.region.clone() })
        }
    };
    Completion { envelope: envelope(name), commit, late, completed_at: now, lag_ms: 0 }
}

fn pair(text: &str) -> (u64, u64) {
    let (one, other) = text.split_once('.').unwrap_or_else(|| panic!("{text} is not a.b"));
    (one.parse().expect("a number"), other.parse().expect("a number"))
}

/// `epoch.sequence`, or `epoch.sequence@region`.
fn named(text: &str, here: &str) -> GrantName {
    let (numbers, at) = text.split_once('@').unwrap_or((text, here));
    let (epoch, sequence) = pair(numbers);
    token(epoch, sequence, at)
}

fn stream(text: &str, home: HomeId) -> StreamId {
    let parts: Vec<&str> = text.split('.').collect();
    let [epoch, name, incarnation] = parts.as_slice() else { panic!("{text} is not epoch.region.incarnation") };
    StreamId {
        home,
        epoch: Epoch(epoch.parse().expect("an epoch")),
        region: region(name),
        incarnation: incarnation.parse().expect("an incarnation"),
    }
}

fn epoch(arguments: &mut Arguments) -> Epoch {
    Epoch(arguments.number("epoch").unwrap_or(1))
}

fn incarnation(arguments: &mut Arguments) -> u64 {
    arguments.number("inc").unwrap_or(0)
}

fn regions(arguments: &mut Arguments) -> Vec<RegionName> {
    let text = arguments.text("order").unwrap_or_else(|| "eu,us,ap".to_owned());
    text.split(',').filter(|name| !name.is_empty()).map(region).collect()
}

fn signature(arguments: &mut Arguments) -> Signature {
    let mut text = |name: &str| arguments.text(name).unwrap_or_default().into();
    Signature { actor: text("by"), reason: text("reason") }
}

fn contract(text: &str) -> (&str, Consistency) {
    let (name, consistency) = text.split_once(':').expect("endpoint:consistency");
    let consistency = match consistency {
        "local" => Consistency::Local,
        "home" => Consistency::Home,
        "global" => Consistency::Global,
        other => panic!("no such consistency: {other}"),
    };
    (name, consistency)
}

fn electorate(arguments: &mut Arguments) -> Option<Electorate> {
    let voters = arguments.text("voters")?.split(',').map(region).collect();
    Some(Electorate { revision: u32::try_from(arguments.number("switch").unwrap_or(1)).expect("a revision"), voters })
}

fn cause(arguments: &mut Arguments) -> TakeOverCause {
    if let Some(end) = arguments.number("end") {
        let contracts = arguments.text("contracts").map(|text| {
            let rules: Vec<_> = text.split(',').filter(|text| !text.is_empty()).map(contract).collect();
            agreed(u32::try_from(arguments.number("revision").unwrap_or(1)).expect("a small number"), &rules)
        });
        let is_global = arguments.text("global").map(|text| text == "yes");
        return TakeOverCause::Planned { end, contracts, is_global, electorate: electorate(arguments) };
    }
    let renewal = arguments.number("renewal").unwrap_or(0);
    let signature = signature(arguments);
    match signature == Signature::default() {
        true => TakeOverCause::LeaseExpired { renewal },
        false => TakeOverCause::OperatorConfirmed { renewal, signature },
    }
}
