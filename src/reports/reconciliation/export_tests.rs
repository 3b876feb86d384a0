//! Exports as providers write them: rows that are no effects, nested keys, and times.

use chrono::{DateTime, FixedOffset};
use proptest::prelude::*;
use serde_json::json;

use super::effects::EffectsFile;
use super::review::{BadLines, Review};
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
fn only_a_failure_in_a_status_column_needs_a_choice() {
    for (column, value, problems) in [
        ("Status", "Failed", 1),
        ("Transaction Status", "processor_declined", 1),
        ("resultCode", "Refused", 1),
        ("Record Type", "Cancelled", 1),
        ("paid", "FALSE", 1),
        ("status,response_status", "failed,200", 1),
        ("status,response_status", "failed,402", 0),
        ("Record Type", "CaptureFailed", 1),
        ("Status", "requires_payment_method", 1),
        ("Paid", "No", 1),
        ("Status", "No", 1),
        ("Status", "Not authorised - declined", 1),
        ("Status", "PAYMENTFAILED", 1),
        ("Status", "Rejection", 1),
        ("Status", "UnPaid", 1),
        ("Status", "gateway_rejection", 1),
        ("Status", "No - declined", 1),
        ("Status", "cancelled_no_fee", 1),
        ("Status", "Declined - no fee", 1),
        ("Status", "Refunded", 0),
        ("Result", "No error", 0),
        ("type", "cancellation_fee", 0),
        ("State", "NO", 0),
        ("Card CVC Status", "fail", 0),
        ("outcome", r#""{""network_decline_code"":null}""#, 0),
    ] {
        let (keys, review) = read(&format!("key,id,{column}\na,1,{value}\n"), "key", &[], &[]);
        assert_eq!((keys.len(), review.problems.len()), (1, problems), "{column} {value}");
    }
}

#[test]
fn a_kept_step_of_a_failed_payment_is_refused() {
    let text = "key,id,Record Type\na,1,Received\na,1,Refused\nb,2,Received\nb,2,Authorised\nb,2,RefundFailed\n";
    let problems = read(text, "key", &["record type=*"], &["record type=refused,refundfailed"]).1.problems.concat();
    assert!(problems.contains("1 effect: \"1\"."), "{problems}");
    let (keys, review) = read(text, "key", &["record type=*"], &["record type=received,refused,refundfailed"]);
    assert_eq!((keys, review.problems), (vec!["b".to_owned()], Vec::new()));
}

#[test]
fn the_codes_of_paypal_select_rows() {
    let text = "Invoice ID,id,Transactional Status\na,1,S\nb,2,D\nc,3,P\n";
    let (keys, review) = read(text, "Invoice ID", &["Transactional Status=S,P,V,F"], &["Transactional Status=D"]);
    assert_eq!((keys.concat().as_str(), review.problems), ("ac", Vec::new()));
}

#[test]
fn the_last_row_of_a_payment_tells_a_step_from_a_second_try() {
    for (statuses, problems, warnings) in [
        ("Declined Approved", 0, 0),
        ("Approved Cancelled", 0, 1),
        ("Declined Bezahlt", 0, 1),
        ("Failed Pending", 0, 1),
        ("Pending Failed Paid", 0, 0),
        ("Authorised Settled Cancelled", 0, 1),
        ("in_progress Failed", 1, 0),
        ("Failed Pending Failed", 1, 0),
        ("Received Authorised Cancelled", 1, 0),
    ] {
        let rows: Vec<_> = statuses.split(' ').map(|status| format!("a,1,{status}\n")).collect();
        let (text, failures) = (format!("key,id,status\n{}", rows.concat()), "status=failed,declined,cancelled");
        let (keys, review) = read(&text, "key", &["status=*"], &[failures]);
        let found = (keys.is_empty(), review.problems.len(), review.warnings.len());
        assert_eq!(found, (false, problems, warnings), "{statuses}");
        let (keys, review) = read(&text, "key", &["status=*", "id=*"], &[failures, "id=1"]);
        assert!(keys.is_empty() && review.problems.is_empty(), "{statuses}: {review:?}");
    }
}

#[test]
fn the_report_shows_each_column_with_few_values() {
    let text =
        "key,id,Transactional Status,Payer,Mail,Currency\na,1,S,ada,a@b,EUR\nb,2,S,bob,a@b,EUR\nc,3,D,eve,e@b,EUR\n";
    let notes = read(text, "key", &[], &[]).1.notes;
    assert_eq!(notes, [r#"Effects by "transactional_status": "d" in 1 row, "s" in 2 rows."#]);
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
    assert!(read(&(text + "b,2,failed\n"), "key", &[], &[]).1.problems.concat().contains("other values in 2 rows"));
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
        let local = ["%F %T", "%F %R", "%d.%m.%Y %R"].map(|format| (format, Some(offset)));
        for (format, offset) in absolute.into_iter().chain(local) {
            let mut timeline = Timeline::new("created", offset, NOW_MS);
            timeline.add(&time.format(format).to_string(), NOW_MS).unwrap();
            prop_assert!(timeline.note().unwrap().contains(&rfc3339(unix_ms)), "{format}");
        }
    }
}
