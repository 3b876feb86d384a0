//! Exports as providers write them: rows that are no effects, nested keys, and times.

use chrono::{DateTime, FixedOffset};
use proptest::prelude::*;
use serde_json::json;

use super::effects::{EffectsFile, excerpt};
use super::review::{BadLines, Review};
use super::rows::column_name;
use super::selection::{ColumnValues, Selection};
use super::timeline::Timeline;
use super::{BadLine, Period, rfc3339};
use crate::base::limits;

const NOW_MS: u64 = 1_800_000_000_000;

fn selection(keep: &[&str], skip: &[&str]) -> Result<Selection, String> {
    let [keep, skip] =
        [keep, skip].map(|flags| flags.iter().map(|flag| flag.parse().unwrap()).collect::<Vec<ColumnValues>>());
    Selection::new(&keep, &skip, true)
}

/// Returns the keys of the effects, and the review with the bad lines among its problems.
fn read(text: &str, key_column: &str, keep: &[&str], skip: &[&str]) -> (Vec<String>, Review) {
    let mut file = EffectsFile::new(key_column, "id", NOW_MS).with_checks(selection(keep, skip).unwrap(), None);
    let (mut keys, mut bad_lines) = (Vec::new(), BadLines::default());
    for (number, line) in (1..).zip(text.split_inclusive('\n')) {
        match file.push(number, line) {
            Ok(effect) => keys.extend(effect.map(|effect| effect.key.to_string())),
            Err(bad) => bad_lines.add(bad),
        }
    }
    let mut review = file.review();
    review.problems.extend(bad_lines.messages().chain(review.contradiction.take()));
    (keys, review)
}

#[test]
fn any_further_column_needs_a_choice() {
    for (column, value) in
        [("Status", "Paid"), ("Transactional Status", "D"), ("Statut", "Échoué"), ("Response Code", "05")]
    {
        for text in
            [format!("key,id,{column}\na,1,{value}\n"), json!({ "key": "a", "id": "1", column: value }).to_string()]
        {
            let problems = read(&text, "key", &[], &[]).1.problems.concat();
            assert!(problems.contains(&column_name(column)) && problems.contains("--keep '*'"), "{problems}");
            let problems = read(&text, "key", &[&format!("{column}=")], &[]).1.problems.concat();
            assert!(problems.contains(&excerpt(&value.to_lowercase())), "{problems}");
            let (keys, review) = read(&text, "key", &["*"], &[]);
            assert_eq!((keys.len(), review.problems), (1, Vec::new()), "{text}");
        }
    }
    assert!(read("key,id,response_status,\na,1,402,\n", "key", &[], &[]).1.problems.is_empty());
}

#[test]
fn a_kept_step_of_a_failed_payment_is_refused() {
    let text = "key,id,Record Type\na,1,Received\na,1,Refused\nb,2,Received\nb,2,Authorised\nb,2,RefundFailed\n";
    let problems = read(text, "key", &["record type=*"], &["record type=refused"]).1.problems.concat();
    assert!(problems.contains("1 effect: \"1\"."), "{problems}");
    let (keys, review) = read(text, "key", &["record type=*"], &["record type=received,refused"]);
    assert_eq!((keys, review.problems), (vec!["b".to_owned(); 2], Vec::new()));
}

#[test]
fn the_codes_of_paypal_select_rows() {
    let text = "Invoice ID,id,Transactional Status\na,1,S\nb,2,D\nc,3,P\n";
    let (keys, review) = read(text, "Invoice ID", &["Transactional Status=S,P,V,F"], &["Transactional Status=D"]);
    assert_eq!((keys.concat().as_str(), review.problems), ("ac", Vec::new()));
}

#[test]
fn the_last_row_of_a_payment_tells_a_step_from_a_second_try() {
    for (statuses, problems) in
        [("Failed Approved", 0), ("Pending Failed Bezahlt", 0), ("Approved Failed", 1), ("Failed Pending Failed", 1)]
    {
        let rows: Vec<_> = statuses.split(' ').map(|status| format!("a,1,{status}\n")).collect();
        let text = format!("key,id,status\n{}", rows.concat());
        let (keys, review) = read(&text, "key", &["status=*"], &["status=failed"]);
        assert_eq!((keys.is_empty(), review.problems.len()), (false, problems), "{statuses}");
        let (keys, review) = read(&text, "key", &["id=*"], &["id=1"]);
        assert!(keys.is_empty() && review.problems.is_empty(), "{statuses}: {review:?}");
    }
}

#[test]
fn a_report_has_only_the_values_of_named_columns() {
    let text = "key,id,Status,Card Holder\na,1,Paid,ada\nb,2,Paid,ada\nc,3,Paid,eve\n";
    for keep in [&[][..], &["*"], &["status=paid"], &["status="]] {
        let shown = format!("{:?}", read(text, "key", keep, &[]).1);
        assert!(!shown.contains("ada") && shown.contains("paid") == keep.concat().contains("status"), "{shown}");
    }
}

#[test]
fn a_missing_column_of_times_is_named() {
    let timeline = Timeline::new("Created", None, NOW_MS);
    let mut file = EffectsFile::new("key", "id", NOW_MS).with_checks(Selection::default(), Some(timeline));
    file.push(1, "key,id\n").unwrap();
    assert!(file.push(2, "a,1\n").unwrap_err().why.contains("the header lacks `created`"));
}

#[test]
fn a_mistaken_choice_is_refused() {
    let text = "key,id,status\na,1,Paid\nb,2,Refunded\nc,3,Failed\n";
    for (keep, skip, expected) in [
        ("status=paid", "status=failed", "\"refunded\" in 1 row"),
        ("status=*", "status=faild", "\"failed\" in 1 row"),
        ("status=*,failed", "state=", "no row has `state`"),
    ] {
        let problems = read(text, "key", &[keep], &[skip]).1.problems.concat();
        assert!(problems.contains(expected), "{problems}");
    }
    assert!(selection(&["a=x"], &["A=y,X"]).is_err() && selection(&[], &["a=*"]).is_err());
}

#[test]
fn a_damaged_row_is_never_skipped() {
    for row in ["1,Paid", "1,Failed,Paid,{}", "1,Paid,{\"order\":"] {
        let text = format!("id,status,metadata\n2,Failed,\n{row}\n");
        let (_, review) = read(&text, "metadata.order", &["status=paid"], &["status=failed"]);
        assert!(review.problems.concat().starts_with("line 3"), "{row}: {review:?}");
    }
}

#[test]
fn values_and_bad_lines_beyond_the_limit_are_counted() {
    let (mut text, mut bad_lines) = ("key,id,status\n".to_owned(), BadLines::default());
    for number in 0..=limits::MAX_SHOWN_VALUES as u64 {
        text.push_str(&format!("a,1,s{number}\n"));
        bad_lines.add(BadLine { number, why: number.to_string() });
    }
    assert!(
        read(&(text + "b,2,failed\n"), "key", &["status=x"], &[])
            .1
            .problems
            .concat()
            .contains("other values in 2 rows")
    );
    assert_eq!(bad_lines.messages().last().unwrap(), "1 line with other problems");
}

#[test]
fn a_file_may_end_before_the_loss_by_its_own_pace() {
    for (interval_s, gap_s, is_short) in [(1, 11, false), (1, 12, true), (3_600, 301, false), (3_600, 302, true)] {
        let mut timeline = Timeline::new("created", None, NOW_MS);
        for row in 0..5 {
            timeline.add(&(NOW_MS / 1_000 - gap_s - row * interval_s).to_string(), NOW_MS).unwrap();
        }
        assert_eq!(timeline.shortfall(None).is_some(), is_short, "{interval_s} {gap_s}");
        assert_eq!(timeline.shortfall(Some(Period { from_ms: 0, to_ms: NOW_MS })), None);
    }
}

#[test]
fn an_ambiguous_or_future_time_is_refused() {
    for text in ["2026-11-24 08:00:00", "01/02/2026 08:00:00Z", "2026-11-24", "2026-11-24 08:00 PM", "1900000000", ""] {
        assert!(Timeline::new("created", None, NOW_MS).add(text, NOW_MS).is_err(), "{text}");
    }
    for text in ["2026-11-24 08:00", "2026-11-24T08:00:00Z", "2026-11-24 09:00:00.5+01", "2026-11-24 08:00:00 UTC"] {
        assert_eq!(Timeline::new("Created (UTC)", None, NOW_MS).add(text, NOW_MS), Ok(()));
    }
}

proptest! {
    #![proptest_config(ProptestConfig { rng_seed: proptest::test_runner::RngSeed::Fixed(33), ..ProptestConfig::default() })]

    #[test]
    fn exactly_the_kept_rows_with_a_key_are_effects(
        rows in prop::collection::vec((prop::option::of("k[!-~]{0,8}"), "Paid|REFUNDED|Failed|failed"), 0..8),
    ) {
        let (mut writer, mut lines) = (csv::Writer::from_writer(Vec::new()), String::new());
        writer.write_record(["id", "Status", "Metadata"]).unwrap();
        for (id, (key, status)) in rows.iter().enumerate() {
            let id = format!("ch_{id}");
            let metadata = json!({ "shop": key.as_ref().map(|key| json!({ "Order": key })) });
            writer.write_record([id.as_str(), status.as_str(), metadata.to_string().as_str()]).unwrap();
            lines.push_str(&format!("{}\n", json!({ "id": id, "status": status, "metadata": metadata })));
        }
        let paid: Vec<String> = rows.into_iter().filter_map(|(key, status)| key.filter(|_| !status.ends_with("ailed"))).collect();
        for text in [String::from_utf8(writer.into_inner().unwrap()).unwrap(), lines] {
            let (keys, review) = read(&text, "metadata.shop.order", &["status=paid, refunded"], &["Status=Failed"]);
            prop_assert!(review.problems.is_empty(), "{review:?}");
            prop_assert_eq!(&keys, &paid);
        }
    }

    #[test]
    fn a_time_is_read_in_every_form(minute in 20_000_000..30_000_000_u64, quarters in -48..=56_i32) {
        let (unix_ms, offset) = (minute * 60_000, FixedOffset::east_opt(quarters * 900).unwrap());
        let time = DateTime::from_timestamp_millis(unix_ms.cast_signed()).unwrap().with_timezone(&offset);
        let absolute = ["%+", "%s", "%s000", "%Y/%m/%d %T %z"].map(|format| (format, None));
        let local = ["%F %T", "%F %R", "%d.%m.%Y %R", "%-d %b %Y %T", "%d-%b-%Y %R", "%B %-d, %Y %T"].map(|format| (format, Some(offset)));
        for (format, offset) in absolute.into_iter().chain(local) {
            let mut timeline = Timeline::new("created", offset, NOW_MS);
            timeline.add(&time.format(format).to_string(), NOW_MS).unwrap();
            prop_assert!(timeline.note().unwrap().contains(&rfc3339(unix_ms)), "{format}");
        }
    }
}
