//! Checks the decision, and writes its vectors. With `REWRITE=1` the test writes their file; otherwise it compares it.

use std::fmt::Debug;
use std::path::Path;

use serde_json::{Value, json};

use super::Finding::{Healthy, Refused, Silent, Unhealthy, Unknown};
use super::PeekAnswer::{InUse, Missing, Unavailable, Unused, UnusedOnHealthy, UnusedOnUnhealthy};
use super::Step::{Ask, Close, Look, Open, Wait};
use super::*;

const ANSWERS: [PeekAnswer; 6] = [Missing, InUse, Unused, UnusedOnHealthy, UnusedOnUnhealthy, Unavailable];
const ABOUT: &str = "The next step of the gate for its facts: docs/internals/client-rules.md#the-gate. \
    An inquiry is a finding and an answer.";

/// The facts after inquiries at all addresses.
fn after(inquiries: &[(Finding, PeekAnswer)]) -> Facts {
    let inquiries: Vec<_> = inquiries.iter().map(|&(finding, answer)| Inquiry { finding, answer }).collect();
    Facts { addresses: inquiries.len(), inquiries, ..Facts::default() }
}

/// The facts before a look at one address.
fn before_look(is_overload: bool, is_heard: bool, answer: Option<PeekAnswer>) -> Facts {
    Facts { is_overload, is_heard, answer, addresses: 1, ..Facts::default() }
}

/// Every way in which an inquiry can end.
fn all_inquiries() -> Vec<(Finding, PeekAnswer)> {
    let asked = [Healthy, Unhealthy].into_iter().flat_map(|finding| ANSWERS.map(|answer| (finding, answer)));
    [Refused, Silent, Unknown].map(|finding| (finding, Missing)).into_iter().chain(asked).collect()
}

fn examples() -> Vec<(&'static str, Facts, Step)> {
    let (dead, silent, cut_off) = ((Refused, Missing), (Silent, Missing), (Unhealthy, UnusedOnUnhealthy));
    let heard = |answer, facts| Facts { is_heard: true, answer, ..facts };
    let waited = |facts| Facts { has_waited: true, ..facts };
    vec![
        ("a node that is heard is asked first", before_look(false, true, None), Ask),
        ("a used key needs no look", before_look(false, true, Some(InUse)), Close),
        ("nor does a confirmed answer", before_look(false, true, Some(Unused)), Open),
        ("another node may have the key", before_look(false, true, Some(UnusedOnUnhealthy)), Look),
        ("a busy store gets no handshakes", before_look(true, true, Some(UnusedOnHealthy)), Close),
        ("a leader that cannot commit is not busy", before_look(true, true, Some(UnusedOnUnhealthy)), Look),
        ("a proxy blocks Peek", after(&[(Healthy, Missing)]), Close),
        ("it does so before an unhealthy node", after(&[(Unhealthy, Missing)]), Close),
        ("it blocks the topology, or the process has no file", after(&[(Unknown, Missing), dead]), Close),
        ("a store without a majority", after(&[cut_off, dead, silent]), Open),
        ("a node whose disk hangs", after(&[(Unhealthy, Unavailable)]), Open),
        ("a better node is behind the same address", after(&[(Healthy, UnusedOnUnhealthy)]), Close),
        ("a better node is at another one", after(&[cut_off, (Healthy, Unavailable)]), Close),
        ("or may be at one that is still open", Facts { addresses: 2, ..after(&[cut_off]) }, Look),
        ("nothing listens", after(&[dead, dead]), Open),
        ("a proxy drains", heard(Some(Missing), after(&[dead])), Close),
        ("silence has to last", after(&[dead, silent]), Wait),
        ("total silence", waited(after(&[silent])), Open),
        ("a proxy at its limit has passed a call", heard(None, waited(after(&[silent]))), Ask),
        ("and refuses the Peek", heard(Some(Missing), waited(after(&[silent]))), Close),
    ]
}

/// Every combination of facts, with up to two addresses.
fn combinations() -> Vec<Facts> {
    let ends = all_inquiries();
    let pairs = ends.iter().flat_map(|one| ends.iter().map(|other| after(&[*one, *other])));
    let singles = ends.iter().flat_map(|end| [after(&[*end]), Facts { addresses: 2, ..after(&[*end]) }]);
    let mut all = Vec::new();
    for facts in singles.chain(pairs).chain([before_look(false, false, None)]) {
        for answer in ANSWERS.map(Some).into_iter().chain([None]) {
            all.extend((0..8).map(|bits| {
                let [is_overload, is_heard, has_waited] = [1, 2, 4].map(|bit| bits & bit != 0);
                Facts { is_overload, is_heard, has_waited, answer, ..facts.clone() }
            }));
        }
    }
    all
}

/// The combinations that become vectors: those of each phase, with the usual facts from the phases before it.
fn is_vector(facts: &Facts) -> bool {
    let is_plain = !facts.is_overload && !facts.is_heard && !facts.has_waited && facts.answer.is_none();
    let is_typical = |inquiry: &Inquiry| matches!(inquiry.answer, Missing | InUse | Unused | UnusedOnUnhealthy);
    match facts.inquiries[..] {
        [] => !facts.has_waited && (facts.is_heard || facts.answer.is_none()),
        [Inquiry { finding: Refused | Silent, .. }] if facts.addresses == 1 => {
            (facts.is_heard || facts.answer.is_none())
                && (!facts.is_overload || facts.answer == Some(UnusedOnUnhealthy))
        }
        [_] => !facts.is_overload && !facts.has_waited && facts.answer.is_none(),
        _ => is_plain && facts.inquiries.iter().all(is_typical),
    }
}

#[test]
fn the_examples_have_their_steps() {
    for (name, facts, expected) in examples() {
        assert_eq!(decide(&facts), expected, "{name}");
    }
}

#[test]
fn the_gate_opens_only_on_an_answer_or_on_total_silence() {
    for facts in combinations().into_iter().filter(|facts| decide(facts) == Open) {
        let answers: Vec<_> = facts.inquiries.iter().map(|inquiry| inquiry.answer).chain(facts.answer).collect();
        let (silent, reached): (Vec<&Inquiry>, Vec<_>) =
            facts.inquiries.iter().partition(|inquiry| inquiry.finding <= Silent);
        let have_all_answered = !reached.is_empty() && reached.iter().all(|inquiry| inquiry.answer != Missing);
        let has_lasted = facts.has_waited || silent.iter().all(|inquiry| inquiry.finding == Refused);
        let is_silence = reached.is_empty() && !facts.is_heard && has_lasted;
        let is_complete = facts.inquiries.len() == facts.addresses;
        assert!(!answers.contains(&InUse), "{facts:?}");
        assert!(answers.contains(&Unused) || (is_complete && (have_all_answered || is_silence)), "{facts:?}");
    }
}

#[test]
fn no_step_is_repeated_once_it_is_done() {
    for facts in combinations() {
        let is_done = match decide(&facts) {
            Ask => facts.answer.is_some(),
            Look => facts.inquiries.len() == facts.addresses,
            Wait => facts.has_waited,
            Open | Close => false,
        };
        assert!(!is_done, "{facts:?}");
    }
}

#[test]
fn the_vectors_are_those_of_the_code() -> std::io::Result<()> {
    let cases = examples().into_iter().map(|(_, facts, _)| facts).chain(combinations().into_iter().filter(is_vector));
    let lines: Vec<_> = cases.map(|facts| format!("  {}", vector(&facts))).collect();
    let text = format!("{{\n \"about\": {},\n \"cases\": [\n{}\n ]\n}}\n", json!(ABOUT), lines.join(",\n"));
    let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("../conformance/vectors/gate.json");
    if std::env::var_os("REWRITE").is_some() {
        return std::fs::write(path, text);
    }
    let is_current = std::fs::read_to_string(path)? == text;
    assert!(
        is_current,
        "sdk/conformance/vectors/gate.json differs from the code: run with REWRITE=1, and read the diff"
    );
    Ok(())
}

fn vector(facts: &Facts) -> Value {
    let inquiries: Vec<_> = facts.inquiries.iter().map(|each| [name(each.finding), name(each.answer)]).collect();
    json!({
        "is_overload": facts.is_overload,
        "is_heard": facts.is_heard,
        "answer": facts.answer.map(name),
        "addresses": facts.addresses,
        "inquiries": inquiries,
        "has_waited": facts.has_waited,
        "step": name(decide(facts)),
    })
}

/// The name of a variant in snake case.
fn name(variant: impl Debug) -> String {
    let letters = |c: char| c.is_uppercase().then_some('_').into_iter().chain(c.to_lowercase());
    format!("{variant:?}").chars().flat_map(letters).skip(1).collect()
}
