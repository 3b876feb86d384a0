//! What each ending does to a key under real policies.

use holdfast_client::http::{Disposition, OnFailure};
use serde_json::{Map, Value, json};

use super::contract::Contract;
use super::document::Document;
use crate::rules::ending::reply::{Reply, Response};
use crate::rules::ending::{Credentials, Ending, Facts, Interruption, Work, cause, decide};

const ENDINGS: [(&str, Ending); 6] = [
    ("stored", Ending::Stored),
    ("stored_failure", Ending::StoredFailure),
    ("refused", Ending::Refused),
    ("released", Ending::Released),
    ("failed", Ending::Failed),
    ("lapses", Ending::Lapses),
];

fn vectors() -> Value {
    serde_json::from_str(include_str!("../../../sdk/conformance/vectors/endings.json")).unwrap()
}

fn contract(policy: &Value) -> Contract {
    let mut policy = policy.clone();
    policy["endpoints"] = json!(["a"]);
    serde_json::from_value::<Document>(policy).unwrap().complete().unwrap().contract
}

fn reply(status: u16, headers: &[(&str, &[u8])], body: &[u8]) -> Reply {
    Reply::read(Response { status, headers, body: Some(body) }, &[])
}

/// The facts of a row of the vectors, without the response.
fn facts(row: &Value) -> Facts {
    let program = &row["program"];
    Facts {
        work: match program["webhook"].as_str() {
            Some("signed") => Work::SignedWebhook,
            Some(_) => Work::UnverifiedWebhook,
            None => Work::Call,
        },
        credentials: match row["credentials"].as_str() {
            Some("none") => Credentials::None,
            Some("accepted") => Credentials::Accepted,
            _ => Credentials::Sent,
        },
        on_failure: serde_json::from_value(program["on_failure"].clone()).unwrap(),
        statuses: serde_json::from_value(program["statuses"].clone()).unwrap(),
        follows_stripe: program["profile"] == "stripe",
        ..Facts::default()
    }
}

/// The statuses that have each ending in a row of the vectors, as inclusive ranges.
fn endings_of(row: &Value) -> Value {
    let (contract, facts) = (contract(&row["policy"]), facts(row));
    let terms = contract.ending_terms(row["program"]["repeatable"] == true);
    let headers = row["headers"].as_object().into_iter().flatten();
    let headers: Vec<_> = headers.map(|(name, value)| (name.as_str(), value.as_str().unwrap().as_bytes())).collect();
    let ending = |status| decide(&Facts { reply: Some(reply(status, &headers, b"")), ..facts.clone() }, terms);
    let mut all = Map::new();
    for (name, wanted) in ENDINGS {
        let statuses: Vec<u16> = (100..600).filter(|status| ending(*status) == wanted).collect();
        let ranges: Vec<_> =
            statuses.chunk_by(|a, b| a + 1 == *b).map(|run| json!([run[0], run[run.len() - 1]])).collect();
        if !ranges.is_empty() {
            all.insert(name.to_owned(), ranges.into());
        }
    }
    all.into()
}

fn decided(policy: &Value, facts: &Facts) -> Ending {
    decide(facts, contract(policy).ending_terms(false))
}

#[test]
fn each_status_ends_its_key_as_the_vectors_say() {
    let vectors = vectors();
    let rows = vectors["statuses"].as_array().unwrap().iter().enumerate();
    let wrong = rows.filter(|(_, row)| endings_of(row) != row["endings"]);
    let wrong: Vec<_> = wrong.map(|(number, row)| format!("row {number} has {}", endings_of(row))).collect();
    assert!(wrong.is_empty(), "{}", wrong.join("\n"));
}

#[test]
fn no_option_of_a_program_lets_a_failure_run_again_under_a_chosen_hold() {
    for policy in [json!({"severity": "critical"}), json!({"severity": "high", "on_lapse": "hold"})] {
        let contract = contract(&policy);
        for on_failure in [None, Some(OnFailure::Release), Some(OnFailure::Lapse)] {
            for (statuses, status) in
                [None, Some(vec![201])].iter().flat_map(|list| [400, 408, 500, 503].map(|one| (list, one)))
            {
                let reply = Some(reply(status, &[], b""));
                let facts = Facts { reply, on_failure, statuses: statuses.clone(), ..Facts::default() };
                let ending = decide(&facts, contract.ending_terms(true));
                assert!(matches!(ending, Ending::Stored | Ending::Lapses), "{policy} {facts:?}: {ending:?}");
            }
        }
    }
}

#[test]
fn a_skipped_status_changes_no_other() {
    for skipped in [200, 404, 409, 429, 500, 503] {
        let with = contract(&json!({"severity": "high", "response": {"skip_statuses": [skipped.to_string()]}}));
        let without = contract(&json!({"severity": "high"}));
        for status in (200..600).filter(|status| *status != skipped) {
            for headers in [&[][..], &[("retry-after", &b"1"[..])]] {
                let facts = Facts { reply: Some(reply(status, headers, b"")), ..Facts::default() };
                let endings = [&with, &without].map(|contract| decide(&facts, contract.ending_terms(false)));
                assert_eq!(endings[0], endings[1], "{skipped} changes {status}");
            }
        }
    }
}

#[test]
fn a_refusal_that_the_handler_has_received_is_a_failure() {
    let response = Response { status: 429, headers: &[("retry-after", b"1")], body: None };
    let ending = |received: &[u32]| {
        decided(
            &json!({"severity": "high"}),
            &Facts { reply: Some(Reply::read(response, received)), ..Facts::default() },
        )
    };
    assert_eq!((ending(&[200]), ending(&[200, 429])), (Ending::Released, Ending::StoredFailure));
}

#[test]
fn the_first_version_of_x402_has_its_challenge_in_the_body() {
    assert!(reply(402, &[], br#"{"x402Version":1,"accepts":[]}"#).has_challenge);
    assert!(!reply(402, &[], br#"{"error":"card_declined"}"#).has_challenge);
}

#[test]
fn work_that_may_go_on_or_was_tried_before_is_never_released() {
    let medium = json!({"severity": "medium"});
    let failed = Facts { reply: Some(reply(503, &[], b"")), ..Facts::default() };
    assert_eq!(decided(&medium, &failed), Ending::Failed);
    let going_on = Facts { may_continue: true, on_failure: Some(OnFailure::Release), ..failed };
    assert_eq!((decided(&medium, &going_on), cause(&going_on).as_deref()), (Ending::Lapses, Some("timeout")));
    let released = Facts { disposition: Some(Disposition::Released), was_tried_before: true, ..Facts::default() };
    assert_eq!(decided(&medium, &released), Ending::Lapses);
}

#[test]
fn the_disposition_stored_hides_no_exception_and_stores_no_broken_response() {
    let critical = json!({"severity": "critical"});
    let stored =
        Facts { disposition: Some(Disposition::Stored), reply: Some(reply(500, &[], b"")), ..Facts::default() };
    assert_eq!(decided(&critical, &stored), Ending::Stored);
    assert_eq!(decided(&critical, &Facts { exception: Some("E".to_owned()), ..stored.clone() }), Ending::StoredFailure);
    assert_eq!(decided(&critical, &Facts { interruption: Some(Interruption::Disconnect), ..stored }), Ending::Lapses);
}
