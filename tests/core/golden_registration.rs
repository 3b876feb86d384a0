//! Frozen bytes of what version 12 of a cluster adds for registration and for restores, and version 13 for presumed grants.

use std::fmt::Write as _;

use bytes::Bytes;
use holdfast::base::ids::{Epoch, HomeId, RegionName, TenantId};
use holdfast::base::time::LogTime;
use holdfast::rules::cluster_config::regions::{RegionChange, Regions};
use holdfast::rules::cluster_config::registration::RegistrationSwitches;
use holdfast::rules::cluster_config::{ConfigChange, ConfigCommand, Signature};
use holdfast::rules::multi_region::command::{Adopt, AdoptRestored, KeyChange, StreamChange, TakeOver, TakeOverCause};
use holdfast::rules::multi_region::electorate::{Electorate, Voting};
use holdfast::rules::multi_region::registration::{Registration, Vote};
use holdfast::rules::multi_region::state::{EpochLoss, LossCause, UnsettledEpoch};
use holdfast::rules::multi_region::vote_table::{CastVote, DropVotes, RegistrationCommand};
use holdfast::rules::multi_region::{GlobalCommand, Home, MergedRecord};
use holdfast::rules::reservation::Record;
use holdfast::rules::reservation::command::{CommandKind, Doubt, KeyCommand, Reserve};
use holdfast::rules::reservation::import::Import;
use holdfast::rules::reservation::presume::{Intent, Presume};
use holdfast::rules::reservation::record::{EventKind, Homing, OnLapse, StoredHome};
use holdfast::storage::codec::batch::{self, Batch, GlobalOperation, ImportOperation, KeyOperation, LogOperation};
use holdfast::storage::codec::keys::{self, RecordRow};
use holdfast::storage::codec::{multi_region, record, registration};

use crate::golden_bytes::{frozen, frozen_text, hex, versioned};
use crate::multi_region::world::{attempt, region, token};
use crate::samples::{self, AT};

fn eu() -> HomeId {
    region("eu").home()
}

fn electorate() -> Electorate {
    Electorate { revision: 2, voters: ["ap", "eu", "us"].map(region).into() }
}

fn signature() -> Signature {
    Signature { actor: "ada".into(), reason: "ticket 7".into() }
}

fn votes() -> Vec<Vote> {
    let vote = |home, first, is_revocable| {
        let registration = Registration { home: region(home).home(), epoch: Epoch(3), number: 300 };
        Vote { registration, first, is_revocable, intent: None }
    };
    vec![vote("eu", 300, false), vote("us", 298, true)]
}

fn regional_operations() -> Vec<LogOperation> {
    let (key, terms, below) = (samples::key(), samples::terms(OnLapse::Hold), votes().remove(0).registration);
    let commands = [
        RegistrationCommand::Vote(CastVote {
            key: key.clone(),
            vote: votes().remove(1),
            expected: votes(),
            read_at: 70,
        }),
        RegistrationCommand::End(below.clone()),
        RegistrationCommand::DropVotes(DropVotes { below: vec![below], read_at: 71 }),
        RegistrationCommand::Discard { key: key.clone(), last: samples::token(9), position: 12, read_at: 72 },
    ];
    let (fingerprint, endpoint) = (samples::request(), samples::endpoint());
    let reserve = Reserve {
        fingerprint,
        endpoint,
        terms,
        nonce: None,
        doubt: Doubt::Settled,
        expected_token: None,
        request: None,
        worker: None,
    };
    let on_key = |kind, homing, registration| {
        let (key, command) = (key.clone(), KeyCommand { epoch: Epoch(3), kind });
        LogOperation::Key(Box::new(KeyOperation {
            key,
            home: eu(),
            homing,
            registration,
            command,
            envelope: Bytes::new(),
        }))
    };
    let (endpoint, attempts) = (samples::endpoint(), samples::minimal_record().attempts);
    let import = Import {
        endpoint,
        terms,
        attempts,
        checkpoint: None,
        is_newer_checkpoint: false,
        answered: false,
        retracted: Vec::new(),
        story: None,
        delivery: None,
        drops_delivery: false,
    };
    let import = ImportOperation { key: key.clone(), home: eu(), homing: Homing::Registered, epoch: Epoch(3), import };
    let others = [
        on_key(CommandKind::Reserve(Box::new(reserve)), Homing::Registered, Some(300)),
        on_key(CommandKind::Release { token: samples::token(9) }, Homing::Fixed, None),
        LogOperation::Import(Box::new(import)),
    ];
    commands.into_iter().map(|command| LogOperation::Registration(Box::new(command))).chain(others).collect()
}

fn global_operations() -> Vec<LogOperation> {
    let (order, voters) = (vec![region("eu")], Some(electorate()));
    let cause = TakeOverCause::Planned { end: 9, contracts: None, is_global: None, electorate: voters.clone() };
    let commands = [
        GlobalCommand::Adopt(Adopt { home: eu(), acting: region("eu"), epoch: Epoch(1), order, electorate: voters }),
        GlobalCommand::TakeOver(TakeOver { home: eu(), epoch: Epoch(2), region: region("us"), incarnation: 0, cause }),
        GlobalCommand::DeclareLost { home: eu(), epoch: Epoch(1), signature: signature(), retention_ms: Some(60_000) },
    ];
    let switches = [None, Some(samples::tenant())].map(|tenant| {
        let kind = ConfigChange::EnableRegistration { tenant };
        LogOperation::Config(Box::new(ConfigCommand { signature: signature(), kind }))
    });
    let global = |command| LogOperation::Global(Box::new(GlobalOperation { command, envelopes: Vec::new() }));
    commands.into_iter().map(global).chain(switches).collect()
}

#[test]
fn operations() {
    let batch =
        Batch { clock_unix_ms: AT, is_dated: false, operations: [regional_operations(), global_operations()].concat() };
    frozen("batch-v1-registration", &batch, &batch::encode(&batch), |from| batch::decode(Bytes::copy_from_slice(from)));
}

#[test]
fn presumed_grants() {
    let at = LogTime::from_unix_ms(AT);
    let terms = samples::terms(OnLapse::Hold);
    let intent = Intent { fingerprint: samples::request(), endpoint: samples::endpoint(), terms, at };
    let vote = Vote { intent: Some(intent.clone()), ..votes().remove(0) };
    let cast = RegistrationCommand::Vote(CastVote { key: samples::key(), vote, expected: Vec::new(), read_at: 70 });
    let kind = CommandKind::Presume(Box::new(Presume { epoch: Epoch(2), intent, may_run: true }));
    let presume = KeyOperation {
        key: samples::key(),
        home: eu(),
        homing: Homing::Registered,
        registration: None,
        command: KeyCommand { epoch: Epoch(3), kind },
        envelope: Bytes::new(),
    };
    let operations = vec![LogOperation::Registration(Box::new(cast)), LogOperation::Key(Box::new(presume))];
    let batch = Batch { clock_unix_ms: AT, is_dated: false, operations };
    frozen("batch-v1-presumed", &batch, &batch::encode(&batch), |from| batch::decode(Bytes::copy_from_slice(from)));
    let mut presumed = samples::minimal_record();
    presumed.add_event(at, EventKind::Presumed, samples::token(0), "");
    frozen("record-v1-presumed", &presumed, &record::encode(&presumed), record::decode);
}

#[test]
fn operations_of_a_restore() {
    let (epoch, at) = (Epoch(AT), LogTime::from_unix_ms(AT));
    let adopt = AdoptRestored { home: eu(), region: region("us"), epoch, incarnation: 2, at, retention_ms: 60_000 };
    let global = GlobalOperation { command: GlobalCommand::AdoptRestored(adopt), envelopes: Vec::new() };
    let kind = ConfigChange::ChangeRegion { name: region("us"), change: RegionChange::Survive, made: Regions::new() };
    let config = ConfigCommand { signature: signature(), kind };
    let operations = vec![LogOperation::Global(Box::new(global)), LogOperation::Config(Box::new(config))];
    let batch = Batch { clock_unix_ms: 0, is_dated: false, operations };
    frozen("batch-v1-survivor", &batch, &batch::encode(&batch), |from| batch::decode(Bytes::copy_from_slice(from)));
}

#[test]
fn regional_rows() {
    let (encoded, decode) =
        (registration::encode_votes(&votes()), |from: &[u8]| registration::decode_votes(from.to_vec().into()));
    frozen("votes-v1", &votes(), &encoded, decode);
    versioned("votes-v1", &encoded, decode);

    let switches = RegistrationSwitches::enabled(["zeta", "acme"].map(|name| TenantId::parse(name).expect("a name")));
    let decode = |from: &[u8]| registration::decode_switches(from.to_vec().into());
    frozen("switches-v1", &switches, &registration::encode_switches(&switches), decode);

    let registered = Record { home: Some(StoredHome { name: eu(), is_registered: true }), ..samples::minimal_record() };
    frozen("record-v1-registered", &registered, &record::encode(&registered), record::decode);

    let (mut key, mut text) = (Vec::new(), String::new());
    RecordRow::Votes.append_key(&samples::key(), &mut key);
    for (name, key) in [("votes", key.as_slice()), ("switches", keys::REGISTRATION)] {
        let _ = writeln!(text, "{name} {}", hex(key).replace('\n', ""));
    }
    assert_eq!(text, frozen_text("registration-keys-v1.hex", &text));
}

#[test]
fn global_rows_and_mutations() {
    let voting = |ended_below| Some(Voting { electorate: electorate(), ended_below });
    let (at, us): (_, RegionName) = (LogTime::from_unix_ms(AT), region("us"));
    let lost = Some(EpochLoss { at, cause: LossCause::Declared(signature()), retention_ms: Some(60_000) });
    let ended = UnsettledEpoch {
        epoch: Epoch(1),
        region: region("eu"),
        incarnation: 0,
        ended_at: at,
        lost,
        voting: voting(300),
    };
    let home = Home {
        epoch: Epoch(2),
        acting: us.clone(),
        incarnation: 0,
        lost: None,
        renewal: 0,
        renewed_in: None,
        lease_ms: 0,
        ended: vec![ended],
        global_since: None,
        horizon_ms: Some(86_400_500),
        order: vec![us],
        incarnations: [].into(),
        voting: voting(7),
    };
    frozen("home-v1-voting", &home, &multi_region::encode_home(&home), |from| multi_region::decode_home(from.to_vec()));

    let attempts =
        vec![attempt(token(1, 7, "eu"), false, holdfast::rules::multi_region::attempt::ReplicatedPhase::Lapsed)];
    let merged = MergedRecord { attempts: attempts.clone(), is_registered: true, ..MergedRecord::new(eu()) };
    let decode = |from: &[u8]| multi_region::decode_record(from.to_vec());
    frozen("merged-v1-registered", &merged, &multi_region::encode_record(&merged), decode);

    let change = KeyChange {
        key: samples::key(),
        attempts,
        checkpoint_update: None,
        is_registered: true,
        retracted: Vec::new(),
        story: None,
        delivery: None,
    };
    let changes = [
        ("registered", StreamChange::Key(Box::new(change))),
        ("ended", StreamChange::RegistrationsEnded { below: 300 }),
    ];
    for (name, change) in changes {
        let decode = |from: &[u8]| multi_region::decode_mutation(from.to_vec().into()).map(|mutation| mutation.change);
        frozen(&format!("mutation-v1-{name}"), &change, &multi_region::encode_mutation(&change), decode);
    }
}
