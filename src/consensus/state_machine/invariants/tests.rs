//! Planted faults: rules that decide wrongly, entries out of order, and streams that differ from the merged ones.

use bytes::Bytes;
use holdfast_client::keys::IdempotencyKey;
use tempfile::TempDir;

use super::*;
use crate::base::ids::{Digest, EndpointName, Epoch, Fingerprint, PartitionCount, RecordKey, RegionName, TenantId};
use crate::consensus::state_machine::{ApplyHooks, OperationReply, StateMachine};
use crate::rules::multi_region::regional_epoch::EpochCommand;
use crate::rules::multi_region::state::{MergedStream, StreamId};
use crate::rules::reservation::command::{Doubt, Reserve};
use crate::rules::reservation::record::{GrantTerms, Homing, OnLapse};
use crate::rules::reservation::{CommandKind, KeyCommand, KeyDecision, KeyReply, decide};
use crate::storage::codec::batch::KeyOperation;
use crate::storage::codec::pb;
use crate::storage::store::{Store, StoreSettings};

fn eu() -> RegionName {
    RegionName::parse("eu").unwrap()
}

fn operation(kind: CommandKind) -> KeyOperation {
    KeyOperation {
        key: RecordKey { tenant: TenantId::parse("acme").unwrap(), key: IdempotencyKey::parse("order-1").unwrap() },
        home: eu().home(),
        homing: Homing::Implied,
        registration: None,
        command: KeyCommand { epoch: Epoch::FIRST, kind },
        envelope: Bytes::new(),
    }
}

/// A machine in which one grant has lapsed, and the Reserve that is granted next.
fn after_a_lapse(directory: &TempDir) -> (StateMachine, KeyOperation) {
    let settings = StoreSettings { block_cache_bytes: 1 << 20, write_buffer_bytes: 1 << 22 };
    let partitions = PartitionCount::new(1).unwrap();
    let (store, _) = Store::open(directory.path(), &settings, partitions, pb::Identity::default()).unwrap();
    let hooks = ApplyHooks { before: Box::new(|_| ()), after: Box::new(|_| ()), state_replaced: Box::new(|| ()) };
    let mut machine = StateMachine::open(store.group(GroupId(0)), hooks, eu()).unwrap();
    let open = EpochCommand::Open { epoch: Epoch::FIRST, incarnation: 0 };
    machine.state.home_mut(&eu().home()).apply(&eu().home(), &eu(), open, &mut machine.unwritten.batch);
    let reserve = Reserve {
        fingerprint: Fingerprint { version: 0, selection: 0, digest: [1].into(), owner: None },
        endpoint: EndpointName::parse("pay").unwrap(),
        terms: GrantTerms { policy_revision: 0, lease_ms: 50, on_lapse: OnLapse::Regrant, retention_ms: 1_000 },
        nonce: None,
        doubt: Doubt::Settled,
        expected_token: None,
        request: None,
        worker: None,
    };
    let reply = machine.apply_key(&operation(CommandKind::Reserve(Box::new(reserve.clone()))), decide).unwrap();
    let OperationReply::Key(KeyReply::Granted(grant)) = reply else { panic!("{reply:?}") };
    machine.apply_key(&operation(CommandKind::Lapse { token: grant.token, lease_revision: 0 }), decide).unwrap();
    machine.write().unwrap();
    (machine, operation(CommandKind::Reserve(Box::new(Reserve { expected_token: Some(grant.token), ..reserve }))))
}

fn apply_with(machine: &mut StateMachine, operation: &KeyOperation, plant: fn(&mut KeyDecision)) -> OperationReply {
    let reply = machine.apply_key(operation, |record, command, context| {
        let mut decision = decide(record, command, context);
        plant(&mut decision);
        decision
    });
    reply.expect("the group goes on")
}

#[test]
fn a_wrong_decision_on_a_key_fails_only_its_command() {
    let directory = TempDir::new().unwrap();
    let (mut machine, again) = after_a_lapse(&directory);
    let forgets =
        apply_with(&mut machine, &again, |decision| drop(decision.record.as_mut().unwrap().attempts.remove(0)));
    assert_eq!(forgets, OperationReply::Broken("a grant that may have executed stays in the record"));
    // The same Reserve is granted only if the record is still as it was.
    let unflagged = apply_with(&mut machine, &again, |decision| {
        let KeyReply::Granted(grant) = &mut decision.reply else { panic!("{decision:?}") };
        grant.possible_duplicate = false;
    });
    assert_eq!(unflagged, OperationReply::Broken("a grant after one that may have executed is flagged"));
}

#[test]
fn the_applied_state_does_not_go_back() {
    let directory = TempDir::new().unwrap();
    let (mut machine, _) = after_a_lapse(&directory);
    let earlier = machine.state().clone();
    let position = pb::LogId { term: 1, node_id: 1, index: 5 };
    machine.apply_members(position, None).unwrap();
    assert!(matches!(machine.apply_members(position, None), Err(StoreError::Broken(_))));
    assert!(matches!(machine.replace(earlier), Err(StoreError::Broken(_))));
}

#[test]
fn a_merged_stream_has_to_be_a_prefix_of_the_written_one() {
    let directory = TempDir::new().unwrap();
    let (machine, _) = after_a_lapse(&directory);
    let id = StreamId { home: eu().home(), epoch: Epoch::FIRST, region: eu(), incarnation: 0 };
    let has_written = |merged| machine.state().home(&id.home).has_written(&id, merged, &machine.store).unwrap();
    assert!(has_written(id.empty()));
    // The stream has two mutations.
    for watermark in 1..=3 {
        assert!(!has_written(MergedStream { watermark, chain: Digest::of(b"other"), sealed: false }), "{watermark}");
    }
}
