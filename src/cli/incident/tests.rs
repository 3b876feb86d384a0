//! Findings, scenarios and the file, for histories that are written by hand. tests/governance has real ones.

use std::collections::BTreeMap;

use holdfast_client::proto::v1;
use serde_json::{Value, json};

use super::facts::{Audit, Facts, KeyFacts, PolicyThen, revision_at};
use super::{findings, markdown, scenario};
use crate::base::ids::{IdempotencyKey, TenantId};
use crate::rules::policy::Severity;
use crate::rules::policy::document::Document;

/// A completed key with events such as `granted 1.7`, a second apart. Its name is also its fingerprint.
fn key(name: &str, history: &str, severity: Severity) -> KeyFacts {
    let event = |(second, text): (u64, &str)| {
        let (kind, token) = text.split_once(' ').unwrap();
        let (epoch, sequence) = token.split_once('.').unwrap();
        let fencing = Some(v1::FencingToken { epoch: epoch.parse().unwrap(), sequence: sequence.parse().unwrap() });
        v1::Event { at_unix_ms: second * 1_000, kind: kind.to_owned(), fencing, detail: String::new() }
    };
    let record = v1::Record {
        state: v1::KeyState::Completed.into(),
        endpoint: "POST /v1/charges".to_owned(),
        fingerprint: name.as_bytes().to_vec().into(),
        history: (0..).zip(history.split(", ")).map(event).collect(),
        ..v1::Record::default()
    };
    let epoch = Some(v1::Epoch { home: "eu".to_owned(), epoch: 2, ..v1::Epoch::default() });
    let complete = Document::defaults(severity).into_complete();
    KeyFacts {
        key: IdempotencyKey::parse(name).unwrap(),
        lookup: Ok(v1::LookupResponse { record: Some(record), epoch }),
        policies: vec![Ok(PolicyThen { revision: v1::Revision::default(), name: None, complete })],
    }
}

fn facts(keys: Vec<KeyFacts>) -> Facts {
    Facts {
        tenant: TenantId::parse("shop").unwrap(),
        read_at_unix_ms: 0,
        keys,
        clients: BTreeMap::new(),
        homes: Ok(Vec::new()),
        conflicts: Ok(Vec::new()),
        audit: Ok(Audit::default()),
    }
}

fn record(key: &mut KeyFacts) -> &mut v1::Record {
    key.lookup.as_mut().unwrap().record.as_mut().unwrap()
}

fn kinds(facts: &Facts) -> String {
    findings::find(facts).iter().map(|found| found.kind.as_str()).collect::<Vec<_>>().join(" ")
}

fn file(facts: &Facts) -> String {
    let found = findings::find(facts);
    markdown::write(facts, &found, &scenario::derive(&facts.tenant, &found))
}

fn scenarios(facts: &Facts) -> Vec<Value> {
    let file = file(facts);
    let Some((_, block)) = file.split_once("\n```json\n") else { return Vec::new() };
    let group: Value = serde_json::from_str(block.strip_suffix("```\n").unwrap()).unwrap();
    group["scenarios"].as_array().unwrap().clone()
}

#[test]
fn each_history_has_its_findings_and_only_repeatable_ones_have_a_scenario() {
    for (history, expected, count) in [
        ("granted 1.1, extended 1.1, completed 1.1", "nothing", 0),
        ("granted 1.1, lapsed 1.1, completed 1.1", "nothing", 0),
        ("granted 1.1, voided 1.1, granted 1.2, completed 1.2", "nothing", 0),
        ("granted 1.1, lapsed 1.1, granted 1.2, voided 1.2, completed 1.1", "nothing", 0),
        ("granted 1.1, lapsed 1.1, granted 1.2, completed 1.2", "lapsed", 1),
        ("granted 1.1, lapsed 1.1, granted 1.2, voided 1.2, granted 1.3", "lapsed", 1),
        ("granted 1.1, extended 1.1, lapsed 1.1, granted 1.2, completed 1.2, late 1.1", "overtaken late", 1),
        ("granted 1.1, lapsed 1.1, granted 1.2, completed 1.1", "overtaken not-extended", 2),
        ("granted 1.1, released 1.1, granted 1.2, released 1.2, granted 1.3", "released released", 1),
        ("granted 1.1, lapsed 1.1, released 1.1, granted 1.2", "released", 1),
        ("granted 1.1, checkpointed 1.1, released 1.1, granted 1.2", "resumed", 0),
        ("granted 1.1, lapsed 1.1, claimed 1.2, completed 1.2", "resumed", 0),
        ("granted 1.1, lapsed 1.1, resolved 1.1, granted 1.2", "resolved", 0),
        ("granted 2.1, completed 2.1, adopted 1.9, late 1.9", "late epochs", 0),
    ] {
        let facts = facts(vec![key("a", history, Severity::High)]);
        assert_eq!((kinds(&facts).as_str(), scenarios(&facts).len()), (expected, count), "{history}");
    }
}

#[test]
fn keys_are_compared_with_each_other() {
    let [a, mut b, mut c, mut d] = ["a", "b", "c", "d"].map(|name| key(name, "granted 1.1", Severity::High));
    record(&mut b).fingerprint = b"a".to_vec().into();
    record(&mut c).history_dropped = 3;
    record(&mut c).set_state(v1::KeyState::OutcomeUnknown);
    d.lookup = Ok(v1::LookupResponse::default());
    assert_eq!(kinds(&facts(vec![a, b, c, d])), "same-request same-request unfinished history-cut no-record");
}

#[test]
fn a_release_that_the_policy_does_not_explain_is_also_tried_with_a_success() {
    for (severity, on_lapse, statuses) in
        [(Severity::Medium, "regrant", json!([500])), (Severity::Critical, "hold", json!([500, 201]))]
    {
        let scenarios = scenarios(&facts(vec![key("a", "granted 1.1, released 1.1, granted 1.2", severity)]));
        assert_eq!(scenarios[0]["each"]["status"], statuses);
        assert_eq!(scenarios[0]["incident"]["policy"]["on_lapse"], on_lapse);
    }
}

#[test]
fn a_conflict_and_a_lost_epoch_are_shown_without_stored_data() {
    let secret = || b"secret".to_vec();
    let header = v1::Header { name: "secret".to_owned(), value: secret().into() };
    let envelope = v1::Envelope { status: 202, headers: vec![header], body: secret().into() };
    let mut key = key("a", "granted 2.1, completed 2.1", Severity::High);
    record(&mut key).envelope = Some(envelope.clone());
    record(&mut key).checkpoint = Some(v1::CheckpointData { name: "charged".to_owned(), data: secret().into() });
    let (ran, answer) = (vec![envelope.clone()], Some(envelope));
    let conflict = v1::Conflict { key: "a".to_owned(), ran, answer, ..v1::Conflict::default() };
    let ended = vec![v1::EndedEpoch { epoch: 1, region: "eu".to_owned(), lost: true, ..v1::EndedEpoch::default() }];
    let home = v1::HomeStatus { home: "eu".to_owned(), acting: "us".to_owned(), epoch: 2, ended, ..Default::default() };
    let facts = Facts { conflicts: Ok(vec![conflict]), homes: Ok(vec![home]), ..facts(vec![key]) };
    let file = file(&facts);
    assert_eq!(kinds(&facts), "conflict");
    for part in ["| stored status | 202 |", "| checkpoint | charged |", "declared lost", "| 2 | us | current |"] {
        assert!(file.contains(part), "{part} in:\n{file}");
    }
    assert!(!file.contains("secret"), "{file}");
}

#[test]
fn what_cannot_be_read_is_unknown_and_never_none() {
    let [mut a, mut b] = ["a", "b"].map(|name| key(name, "granted 1.1, lapsed 1.1, granted 1.2", Severity::High));
    let why = || "refused".to_owned();
    (a.lookup, a.policies, b.policies) = (Err(why()), Vec::new(), vec![Err(why())]);
    let clients = BTreeMap::from([("POST /v1/charges".to_owned(), Err(why()))]);
    let facts = Facts { clients, homes: Err(why()), conflicts: Err(why()), audit: Err(why()), ..facts(vec![a, b]) };
    assert_eq!(kinds(&facts), "unknown lapsed");
    assert_eq!((facts.unknown_parts().len(), file(&facts).matches("Unknown: refused").count()), (6, 6));
    assert_eq!(scenarios(&facts)[0]["incident"]["policy"], Value::Null);
}

#[test]
fn the_revision_of_a_time_is_the_last_one_before_it() {
    let revision =
        |revision: u32| v1::Revision { revision, made_at_unix_ms: (revision * 10).into(), ..Default::default() };
    let all = [3, 2, 1].map(revision);
    assert_eq!([9, 10, 29, 99].map(|at| revision_at(&all, at)), [Ok(0), Ok(1), Ok(2), Ok(3)]);
    assert_eq!(revision_at(&[], 9), Ok(0));
    assert!(revision_at(&all[..2], 19).is_err());
}
