//! Files in many spellings, and the rules that keep a key from being released wrongly.

use proptest::prelude::*;

use super::decide::{Case, Coverage, Fact, Listed, Scope, Triage};
use super::effects::{EffectsFile, FileFacts, Response};
use super::lookalikes::Lookalikes;
use super::plan::{Action, Binding, Finding, Line, PlanFile};
use super::record::{Found, Grant, KeyRecord};
use super::sealing::{SealStep, Standing, Survey};
use super::step::{self, Step};
use super::{BadLine, Period};
use crate::base::ids::{EndpointName, TenantId};
use crate::base::limits;
use crate::base::time::Span;
use crate::rules::reservation::record::RecordState;

const HOUR: u64 = 3_600_000;
const DAY: Period = Period { from_ms: 0, to_ms: 24 * HOUR };
const COVERAGE: Coverage = Coverage { complete: Some(DAY), margin: Some(Span::from_ms(2 * HOUR)) };
const DECLARATION: &str = "# complete from=1970-01-01T00:00:00Z to=1970-01-02T01:00:00+01:00";
const STATES: [RecordState; 5] = [
    RecordState::InProgress,
    RecordState::Lapsed,
    RecordState::OutcomeUnknown,
    RecordState::Released,
    RecordState::Completed,
];

fn effects(text: &str) -> Result<(Vec<(String, String)>, FileFacts), BadLine> {
    let (mut file, mut read) = (EffectsFile::new("key", "effect", 48 * HOUR), Vec::new());
    for (number, line) in (1..).zip(text.split_inclusive('\n')) {
        read.extend(file.push(number, line)?.map(|effect| (effect.key.to_string(), effect.id)));
    }
    Ok((read, file.finish()?))
}

fn plan(text: &str) -> Result<(Binding, Vec<Line>), BadLine> {
    let (mut file, mut read) = (PlanFile::default(), Vec::new());
    for (number, line) in (1..).zip(text.split_inclusive('\n')) {
        read.extend(file.push(number, line)?.map(|(_, line)| line));
    }
    Ok((file.finish()?, read))
}

fn binding() -> Binding {
    let (tenant, endpoint) = (TenantId::parse("007").unwrap(), EndpointName::parse("POST /a,b;c").unwrap());
    Binding { cluster: "-1".to_owned(), tenant, endpoint, coverage: COVERAGE }
}

fn scope() -> Scope {
    Scope { endpoint: binding().endpoint, period: DAY, coverage: COVERAGE, has_keys: true, is_past_retention: false }
}

fn record(state: RecordState) -> KeyRecord {
    KeyRecord {
        state,
        endpoint: binding().endpoint.to_string(),
        grant: Grant { epoch: 1, sequence: 10 },
        is_seal: false,
        has_failed: false,
        has_checkpoint: false,
        lifetime: Some(Period { from_ms: HOUR, to_ms: 22 * HOUR }),
    }
}

fn lines(key: &str, ids: &[&str], found: &Found, scope: &Scope) -> Vec<Line> {
    let mut case = Case::new(key.to_owned());
    ids.iter().for_each(|id| case.add(Fact::Effect((*id).to_owned(), None)));
    case.decide(found, scope)
}

fn actions(ids: &[&str], found: &Found, scope: &Scope) -> String {
    lines("k", ids, found, scope).iter().map(|line| line.action.as_str()).collect::<Vec<_>>().join(" ")
}

#[test]
fn each_state_has_its_actions() {
    let [in_progress, lapsed, unknown, released, completed] = STATES.map(record);
    let cases = [
        (Found::Record(KeyRecord { has_checkpoint: true, ..lapsed.clone() }), ["look", "look", "compensate look"]),
        (Found::Record(KeyRecord { endpoint: "other".to_owned(), ..lapsed.clone() }), ["look", "look", "look"]),
        (Found::Record(KeyRecord { has_failed: true, ..completed.clone() }), ["", "", "compensate"]),
        (Found::Record(in_progress), ["look", "look", "compensate look"]),
        (Found::Record(lapsed), ["release", "complete", "compensate complete"]),
        (Found::Record(unknown), ["release", "complete", "compensate complete"]),
        (Found::Record(released), ["", "complete", "compensate complete"]),
        (Found::Record(completed), ["look", "", "compensate"]),
        (Found::Nothing, ["look", "complete", "compensate complete"]),
        (Found::Unanswered("in doubt".to_owned()), ["look", "look", "compensate look"]),
    ];
    for (found, expected) in cases {
        let planned = [&[][..], &["a", "a"], &["a", "b"]].map(|ids| actions(ids, &found, &scope()));
        assert_eq!(planned, expected, "{found:?}");
    }
    for scope in [Scope { has_keys: false, ..scope() }, Scope { is_past_retention: true, ..scope() }] {
        assert_eq!(actions(&["a"], &Found::Nothing, &scope), "look");
    }
}

#[test]
fn a_release_needs_every_condition_when_it_is_planned_and_when_it_is_applied() {
    let lapsed = record(RecordState::OutcomeUnknown);
    let release = lines("k", &[], &Found::Record(lapsed.clone()), &scope()).remove(0);
    assert_eq!(step::next(&release, &Found::Record(lapsed.clone()), &binding()), Step::Resolve(lapsed.grant, None));
    let living = |from_ms, to_ms| KeyRecord { lifetime: Some(Period { from_ms, to_ms }), ..lapsed.clone() };
    let late_start = Coverage { complete: Some(Period { from_ms: HOUR - 1_000, ..DAY }), ..COVERAGE };
    for (record, coverage) in [
        (lapsed.clone(), Coverage { complete: None, ..COVERAGE }),
        (lapsed.clone(), Coverage { margin: None, ..COVERAGE }),
        (lapsed.clone(), late_start),
        (living(HOUR, 22 * HOUR + 1), COVERAGE),
        (KeyRecord { lifetime: None, ..lapsed.clone() }, COVERAGE),
        (KeyRecord { has_checkpoint: true, ..lapsed.clone() }, COVERAGE),
    ] {
        let found = Found::Record(record);
        assert_eq!(actions(&[], &found, &Scope { coverage, ..scope() }), "look", "{found:?} {coverage:?}");
        assert!(matches!(step::next(&release, &found, &Binding { coverage, ..binding() }), Step::Skip(_)));
    }
}

#[test]
fn a_later_grant_is_never_resolved_unless_it_is_a_seal() {
    let planned = Found::Record(record(RecordState::Lapsed));
    let [release, complete] = [&[][..], &["a"]].map(|ids| lines("k", ids, &planned, &scope()).remove(0));
    let grant = Grant { epoch: 1, sequence: 11 };
    let resolve = Step::Resolve(grant, complete.response.as_ref());
    for (state, sealing) in STATES.into_iter().zip([Step::Wait, resolve.clone(), resolve, Step::Seal, Step::Done]) {
        let [retried, sealed] =
            [false, true].map(|is_seal| Found::Record(KeyRecord { grant, is_seal, ..record(state) }));
        for (line, found) in [(&release, &retried), (&release, &sealed), (&complete, &retried)] {
            assert!(matches!(step::next(line, found, &binding()), Step::Skip(_)), "{line:?} {found:?}");
        }
        assert_eq!(step::next(&complete, &sealed, &binding()), sealing);
    }
}

#[test]
fn a_changed_spelling_leads_to_no_change() {
    let screened = |stored: &str, saved: &str| {
        let mut both = lines(stored, &[], &Found::Record(record(RecordState::Lapsed)), &scope());
        both.extend(lines(saved, &["a"], &Found::Nothing, &scope()));
        let mut lookalikes = Lookalikes::default();
        lookalikes.add_common_key();
        both.iter().for_each(|line| lookalikes.add(line));
        both.into_iter().map(|line| lookalikes.screen(line).action).collect::<Vec<_>>()
    };
    let uuid = "0f8fad5b-d9cb-469f-a165-70867728950e";
    for (stored, saved) in [
        ("00123", "123"),
        ("1001", "1,001"),
        ("1234567890123456789", "1234567890123450000"),
        ("1-2", "02-Jan"),
        ("2026-11-24", "46350"),
        ("12e3", "12000"),
        ("order-7", "'order-7"),
        (&format!("hf1.@{:032}.order-7", 0), "order-7"),
        (uuid, "0F8FAD5BD9CB469FA16570867728950E"),
        (uuid, "0f8fad5b-d9cb-46"),
        ("inv-2026-11-000123", "inv-2026-11-00"),
    ] {
        assert_eq!(screened(stored, saved), [Action::Look; 2], "{stored} {saved}");
    }
    assert_eq!(screened(&format!("hf1.@{:032}.stripe:evt_1", 0), "evt_1")[0], Action::Look);
    for (stored, saved) in [("order-12", "order-1"), ("1001", "1002"), (uuid, "123")] {
        assert_eq!(screened(stored, saved), [Action::Release, Action::Complete], "{stored} {saved}");
    }
}

#[test]
fn too_many_surplus_keys_prevent_releases() {
    let mut lookalikes = Lookalikes::default();
    let mut line = lines("k", &["a"], &Found::Nothing, &scope()).remove(0);
    for number in 0..=limits::MAX_DIFFERING_KEYS {
        line.key = format!("k{number}");
        lookalikes.add(&line);
    }
    let release = lines("other", &[], &Found::Record(record(RecordState::Lapsed)), &scope()).remove(0);
    assert_eq!(lookalikes.screen(release).action, Action::Look);
}

#[test]
fn any_number_of_missing_keys_leaves_a_seal_in_the_plan() {
    let mut lookalikes = Lookalikes::default();
    let mut line = lines("k", &[], &Found::Record(record(RecordState::Completed)), &scope()).remove(0);
    for number in 0..=limits::MAX_DIFFERING_KEYS {
        line.key = format!("k{number}");
        lookalikes.add(&line);
    }
    let seal = lines("invoice-77", &["a"], &Found::Nothing, &scope()).remove(0);
    assert_eq!(lookalikes.screen_effect(seal.clone(), Some("k0")).action, Action::Complete);
    assert_eq!(lookalikes.screen_effect(seal, Some("invoice778")).action, Action::Look);
}

#[test]
fn a_key_that_is_listed_in_two_states_is_looked_up() {
    let states = [(true, false, 1), (false, true, 2), (false, false, 3)]
        .map(|(is_completed, is_released, changed_ms)| Listed { is_completed, is_released, changed_ms });
    for effect in [None, Some(Fact::Effect("a".to_owned(), None))] {
        let case = |listed: &[Listed]| {
            let mut case = Case::new("k".to_owned());
            listed.iter().copied().map(Fact::Listed).chain(effect.clone()).for_each(|fact| case.add(fact));
            case
        };
        for (first, second) in states.into_iter().flat_map(|first| states.map(|second| (first, second))) {
            let both = case(&[first, second]);
            assert_eq!(both.triage(DAY), if first == second { case(&[first]).triage(DAY) } else { Triage::Differs });
            assert_eq!(both.listed.unwrap().changed_ms, first.changed_ms.max(second.changed_ms));
        }
    }
}

#[test]
fn sealing_spares_the_audit_log_and_takes_no_seal_for_a_common_key() {
    let lapsed = record(RecordState::Lapsed);
    let [request, seal] = [false, true]
        .map(|is_seal| Standing { found: Found::Record(KeyRecord { is_seal, ..lapsed.clone() }), ..Standing::FREE });
    let mut survey = Survey::new(&lapsed.endpoint, HOUR);
    survey.add("k", &seal);
    assert!(!survey.has_common_key());
    assert_eq!(survey.next(&seal), SealStep::Claim);
    for _ in 0..=limits::MAX_REPORTED_CHANGES {
        assert_eq!(survey.next(&request), SealStep::Resolve(lapsed.grant));
        survey.add("k", &request);
    }
    assert_eq!(survey.next(&request), SealStep::Claim);
}

#[test]
fn a_bad_line_is_named() {
    let long = "x".repeat(limits::MAX_RECONCILED_BODY_BYTES + 1);
    for (text, number, expected) in [
        ("id,charge\na,1\n".to_owned(), 1, "header with the columns `key` and `effect`"),
        ("key,effect,Key\n".to_owned(), 1, "repeats"),
        ("key;effect\na;1\n1,23E+15;2\n".to_owned(), 3, "a spreadsheet has changed `key`"),
        ("key,effect\na,4.2E+17\n".to_owned(), 2, "a spreadsheet has changed `effect`"),
        ("key,effect\n#NAME?,1\n".to_owned(), 2, "a spreadsheet"),
        ("key,effect\na,1\nb".to_owned(), 3, "`effect` is empty"),
        ("key,effect\n\n,1\n".to_owned(), 3, "`key` is empty"),
        ("key,effect\na b,1\n".to_owned(), 2, "is no key"),
        ("key,effect\na,1,2\n".to_owned(), 2, "3 cells"),
        ("amount,key,effect,note\n5.00,a,1,\n1,200.00,b,2,\n".to_owned(), 3, "5 cells and the header 4"),
        ("date,key,effect,amount\nb,2,7\n".to_owned(), 2, "3 cells and the header 4"),
        ("no,key,effect\n# 17,b,\n".to_owned(), 2, "`effect` is empty"),
        ("name,key,effect\nAda,a,1\nTotal Ltd,b,\n".to_owned(), 3, "`effect` is empty"),
        ("key,effect,name\na,1,Ada L\na;9;Ada L\n".to_owned(), 3, "`effect` is empty"),
        ("name;key;effect\nAda L;a;1\nTotal Ltd,a,9\n".to_owned(), 3, "1 cell and the header 3"),
        ("key,effect\na,1\neffect,key\n2,b\n".to_owned(), 3, "another header"),
        ("{\"key\":\"a\",\"effect\":1,\"key\":\"b\",\"effect\":2}\n".to_owned(), 1, "repeats `key`"),
        ("{\"key\":\"a\",\"effect\":1,\"Effect\":2}\n".to_owned(), 1, "repeats `effect`"),
        ("key,effect,note\na,1,\"x\nb,2,\n".to_owned(), 2, "not closed"),
        (format!("key,effect,note\na,1,\"x\n{}", format!("{long}\n").repeat(9)), 2, "not closed"),
        ("key,effect,note\na,1,\"x\nb,2,\"y\n".to_owned(), 2, "closing quote"),
        ("key,effect\na 1\nb,2\n".to_owned(), 2, "is no effect"),
        (format!("key,effect\na,{long}\n"), 2, "at most 255 bytes"),
        ("key,effect,response_status\na,1,ok\n".to_owned(), 2, "HTTP status"),
        (format!("key,effect,response_status,response_body\na,1,200,{long}\n"), 2, "32001 bytes"),
        (format!("{DECLARATION} rows=0\nkey,effect\n"), 1, "move it to the end"),
        (format!("key,effect\n{DECLARATION} rows=0\na,1\n"), 3, "follows the declaration"),
        (format!("key,effect\na,1\n{DECLARATION} rows=2\n"), 3, "declares 2 rows and has 1"),
        (format!("key,effect\n{DECLARATION}\n"), 2, "needs from, to and rows"),
        ("key,effect\n# complete from=1970-01-01 to=1970-01-02 rows=0\n".to_owned(), 2, "no time with an offset"),
        ("key,effect\n# complete from=1970-01-01T00:00:00Z to=2999-01-01T00:00:00Z rows=0\n".to_owned(), 2, "future"),
        ("{\"key\":\"a\",\"effect\":1}\n{\"key\":\"b\",".to_owned(), 2, "no JSON object"),
        ("[{\"key\":\"a\",\"effect\":1},\n{\"key\":\"b\",\"effect\":2}\n".to_owned(), 1, "no JSON object"),
        ("{\"key\":1234567890123456800,\"effect\":1}\n".to_owned(), 1, "lost digits"),
    ] {
        let bad = effects(&text).unwrap_err();
        assert!(bad.number == number && bad.why.contains(expected), "{expected}: {bad}");
    }
}

#[test]
fn skipped_titles_and_footers_are_named() {
    let (read, facts) = effects("a,9\n\nkey,effect,note\na,1\nb,2,,\nPrinted in Kiel\n").unwrap();
    assert_eq!((read.len(), facts.last_title, facts.footer), (2, Some(1), Some(6)));
}

#[test]
fn a_json_response_keeps_its_bytes() {
    let body = r#"{"id":123456789012345678901234, "amount":10.10}"#;
    let line = format!(r#"{{"key":"a","effect":7,"response_status":201,"response_body":{body}}}"#);
    let effect = EffectsFile::new("key", "effect", 0).push(1, &line).unwrap().unwrap();
    assert_eq!(
        (effect.id.as_str(), effect.response),
        ("7", Some(Response::Known { status: 201, body: body.to_owned() }))
    );
}

#[test]
fn an_edited_plan_is_checked() {
    for (row, expected) in [
        ("free,k,no_effect,,g1.1", "no action"),
        ("release,k,no_effect,,1.1", "no grant"),
        ("release,k,no_effect", "only for a key with a grant"),
        ("release,k,unrecorded,,g1.1,ch_1", "without effects"),
        ("complete,k,no_effect,,g1.1", "needs a response"),
    ] {
        let bad = plan(&format!("{}{row}\n", binding().head())).unwrap_err();
        assert!(bad.number == 8 && bad.why.contains(expected), "{row}: {bad}");
    }
    let joined = plan(&binding().head().repeat(2)).unwrap_err();
    assert!(joined.number == 8 && joined.why.contains("second plan"), "{joined}");
    assert!(plan(&binding().head().replace("plan,1", "plan,2")).unwrap_err().why.contains("version \"2\""));
    assert!(plan("action,key\n").unwrap_err().why.contains("`# holdfast plan` is missing"));
}

fn rows() -> impl Strategy<Value = Vec<(String, String, String)>> {
    prop::collection::vec(("[-=@'#]?k[!-~]{0,8}", "c[ -~é]{0,8}h", "[ -~\n]{0,12}"), 0..8)
}

proptest! {
    #![proptest_config(ProptestConfig { rng_seed: proptest::test_runner::RngSeed::Fixed(33), ..ProptestConfig::default() })]

    #[test]
    fn effects_of_another_writer_are_read_and_no_part_of_a_file_is_complete(
        rows in rows(),
        separator in prop::sample::select(b",;\t|".as_slice()),
        title in prop::sample::select(&["", "Statement, November\n\n", "sep=;\n"]),
        is_json: bool,
        cut: prop::sample::Index,
    ) {
        let mut writer = csv::WriterBuilder::new().delimiter(separator).terminator(csv::Terminator::CRLF).from_writer(Vec::new());
        writer.write_record(["Note", " Effect", "KEY"]).unwrap();
        rows.iter().for_each(|(key, id, note)| writer.write_record([note, id, key]).unwrap());
        let body = match is_json {
            true => rows.iter().map(|(key, id, _)| format!("{}\n", serde_json::json!({ "key": key, "effect": id }))).collect(),
            false => format!("{title}{}\nTotal: 3\n", String::from_utf8(writer.into_inner().unwrap()).unwrap()),
        };
        prop_assume!(!body.is_empty());
        let text = format!("{body}{DECLARATION} rows={}", rows.len());
        let (read, facts) = effects(&text).unwrap();
        prop_assert_eq!(read, rows.into_iter().map(|(key, id, _)| (key, id)).collect::<Vec<_>>());
        prop_assert_eq!(facts.complete, Some(DAY));
        let part: String = text.chars().take(cut.index(text.chars().count())).collect();
        prop_assert_eq!(effects(&part).ok().and_then(|(_, facts)| facts.complete), None);
    }

    #[test]
    fn a_plan_is_read_as_it_was_written_and_has_no_formula(key in "[-=+@'\"0-9a,;|]{1,6}", text in "([-=@'\"!-~][ -~\n]{0,8}[!-~])?", sequence: u64) {
        let line = Line {
            action: Action::Complete,
            key,
            finding: Finding::Unrecorded,
            state: "lapsed".to_owned(),
            grant: Some(Grant { epoch: 1, sequence }),
            effects: text.clone(),
            response: Some(Response::Known { status: 201, body: text.clone() }),
            reason: text,
        };
        let written = binding().head() + &line.to_csv();
        for row in csv::ReaderBuilder::new().flexible(true).from_reader(written.as_bytes()).records() {
            prop_assert!(row.unwrap().iter().all(|cell| !cell.starts_with(['=', '+', '-', '@'])));
        }
        prop_assert_eq!(plan(&written), Ok((binding(), vec![line])));
    }

    #[test]
    fn any_text_is_read_or_refused(text in "(key,effect,action\n|\\{)?[a-c1,;\"'#{}:=\r\n é]{0,60}") {
        let numbers = 1..=text.split('\n').count() as u64;
        for bad in [effects(&text).err(), plan(&text).err()].into_iter().flatten() {
            prop_assert!(numbers.contains(&bad.number), "{bad}");
        }
    }
}
