//! A partition in memory, without logs or disks. It applies commands to records, counts positions, and keeps the
//! horizons and the digests of the envelopes that it has to store.

use std::collections::{BTreeMap, BTreeSet};

use holdfast::base::ids::{Digest, EndpointName, Epoch, Fingerprint, Nonce};
use holdfast::base::time::LogTime;
use holdfast::rules::reservation::command::KeyFacts;
use holdfast::rules::reservation::sweep::{self, SweepDecision};
use holdfast::rules::reservation::{KeyCommand, KeyContext, KeyDecision, Record, decide};

/// The functions under test, which planted bugs can replace.
#[derive(Clone, Copy)]
pub(crate) struct Core {
    pub(crate) decide: fn(Option<&Record>, &KeyCommand, &KeyContext) -> KeyDecision,
    pub(crate) sweep: fn(&Record, KeyFacts, LogTime) -> SweepDecision,
}

/// A sweep in a cluster whose homes never moved.
pub(crate) fn sweep(record: &Record, key: KeyFacts, now: LogTime) -> SweepDecision {
    sweep::sweep(record, key, Epoch::FIRST, now)
}

/// The real core.
pub(crate) const CORE: Core = Core { decide, sweep };

/// The key facts of an untagged key.
pub(crate) const OPAQUE: KeyFacts = KeyFacts { mint_epoch: Epoch::FIRST, time_ms: None };

/// An applied command, with the record before and after it.
pub(crate) struct Applied {
    pub(crate) before: Option<Record>,
    pub(crate) context: KeyContext,
    pub(crate) decision: KeyDecision,
    pub(crate) after: Option<Record>,
}

/// The state of a partition.
pub(crate) struct World {
    core: Core,
    pub(crate) records: BTreeMap<String, Record>,
    pub(crate) facts: BTreeMap<String, KeyFacts>,
    pub(crate) open: Option<Epoch>,
    pub(crate) now: LogTime,
    horizons: BTreeMap<EndpointName, u64>,
    positions: BTreeMap<Epoch, u64>,
    stored: BTreeSet<(String, Digest)>,
}

impl World {
    pub(crate) fn new(core: Core) -> Self {
        Self {
            core,
            records: BTreeMap::new(),
            facts: BTreeMap::new(),
            open: Some(Epoch::FIRST),
            now: LogTime::default(),
            horizons: BTreeMap::new(),
            positions: BTreeMap::new(),
            stored: BTreeSet::new(),
        }
    }

    pub(crate) fn facts_of(&self, key: &str) -> KeyFacts {
        self.facts.get(key).copied().unwrap_or(OPAQUE)
    }

    /// The largest key time that a sweep removed from the endpoint.
    pub(crate) fn horizon(&self, endpoint: &EndpointName) -> Option<u64> {
        self.horizons.get(endpoint).copied()
    }

    /// The context that the next entry would have.
    pub(crate) fn context(&self, key: &str, endpoint: &EndpointName) -> KeyContext {
        let position = self.open.and_then(|epoch| self.positions.get(&epoch).copied()).unwrap_or(1);
        KeyContext {
            open_epoch: self.open,
            next_position: position,
            now: self.now,
            key: self.facts_of(key),
            horizon_ms: self.horizon(endpoint),
            clock: None,
        }
    }

    /// Applies one command, as the state machine does.
    pub(crate) fn apply(&mut self, key: &str, endpoint: &EndpointName, command: &KeyCommand) -> Applied {
        let context = self.context(key, endpoint);
        let before = self.records.get(key).cloned();
        let decision = (self.core.decide)(before.as_ref(), command, &context);
        if let Some(digest) = decision.envelope {
            self.stored.insert((key.to_owned(), digest));
        }
        if let Some(record) = &decision.record {
            self.records.insert(key.to_owned(), record.clone());
            if let Some(epoch) = context.open_epoch {
                self.positions.insert(epoch, context.next_position + 1);
            }
        }
        Applied { before, context, decision, after: self.records.get(key).cloned() }
    }

    /// Sweeps one record, even if it has not expired. `None` if there is none.
    pub(crate) fn sweep(&mut self, key: &str) -> Option<SweepDecision> {
        let record = self.records.get(key)?;
        let swept = (self.core.sweep)(record, self.facts_of(key), self.now);
        match swept {
            SweepDecision::Keep => {}
            SweepDecision::Remove { raise_horizon_ms } => {
                if let Some(time) = raise_horizon_ms {
                    let horizon = self.horizons.entry(record.endpoint.clone()).or_insert(time);
                    *horizon = time.max(*horizon);
                }
                self.records.remove(key);
                self.stored.retain(|(owner, _)| owner != key);
            }
        }
        Some(swept)
    }

    /// Whether the envelope was stored for the key, and not removed since.
    pub(crate) fn is_stored(&self, key: &str, digest: Digest) -> bool {
        self.stored.contains(&(key.to_owned(), digest))
    }
}

/// The digest that stands for an envelope with this name, of at most 32 bytes.
pub(crate) fn envelope(name: &str) -> Digest {
    let mut bytes = [0; 32];
    bytes.iter_mut().zip(name.bytes()).for_each(|(to, from)| *to = from);
    Digest(bytes)
}

/// The fingerprint that stands for a request with this name. `@2` at its end selects selection 2, `@v2/1`
/// version 2 with selection 1, and `@v0/0` a digest of the caller. `~ada` after all that names its owner.
pub(crate) fn fingerprint(name: &str) -> Fingerprint {
    if let Some((request, owner)) = name.split_once('~') {
        let owner = format!("{owner:16}").into_bytes().try_into().expect("an owner's name has up to 16 bytes");
        return Fingerprint { owner: Some(holdfast::base::ids::CallerDigest(owner).into()), ..fingerprint(request) };
    }
    let number = |text: &str| text.parse::<u32>().expect("a number");
    let (version, selection) = match name.split_once('@').map(|(_, method)| method) {
        None => (1, 0),
        Some(method) => match method.strip_prefix('v').and_then(|method| method.split_once('/')) {
            Some((version, selection)) => (number(version), number(selection)),
            None => (1, number(method)),
        },
    };
    Fingerprint { version, selection, digest: name.as_bytes().into(), owner: None }
}

pub(crate) fn nonce(name: &str) -> Nonce {
    Nonce::parse(name.as_bytes()).expect("a nonce's name has 1 to 64 bytes")
}

pub(crate) fn endpoint(name: &str) -> EndpointName {
    EndpointName::parse(name).expect("an endpoint's name is printable ASCII")
}
