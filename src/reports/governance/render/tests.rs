//! What each format makes of every kind of cell, and of any text.

use proptest::prelude::*;
use proptest::test_runner::RngSeed;

use super::csv::csv_text;
use super::*;
use crate::reports::governance::document::{Column, Outcome};

const COLUMNS: [Column; 3] = [Column::new("name", "Name"), Column::new("value", "Value"), Column::new("mend", "Mend")];

fn document(rows: Vec<Vec<Cell>>) -> Document {
    let table = Table { id: "rows", title: "Rows".to_owned(), notes: Vec::new(), columns: &COLUMNS, rows };
    let empty = Table { id: "gaps", title: "Gaps".to_owned(), rows: Vec::new(), ..table.clone() };
    let (title, notes) = ("Check".to_owned(), vec!["A note.".to_owned()]);
    Document { kind: "check", title, made_at_unix_ms: 0, notes, tables: vec![table, empty], has_failed: true }
}

fn sample(format: Format) -> String {
    let rows = vec![
        vec![Cell::text("=1+1"), Cell::Percent(-5.0), Cell::Command("holdfast ctl status".to_owned())],
        vec![Cell::text("a|b\n\"c\""), Cell::Count(12_345), Cell::Empty],
        vec![Cell::Outcome(Outcome::NotMeasured), Cell::Bytes(-20_480), Cell::Empty],
        vec![Cell::Time(86_400_000), Cell::Duration(7_200_000), Cell::Empty],
    ];
    render(&document(rows), format, None).unwrap()
}

#[test]
fn text_has_aligned_columns() {
    let expected = r#"Check, as of 1970-01-01 00:00 UTC
A note.

== Rows
Name                      Value  Mend
=1+1                       -5 %  holdfast ctl status
a|b\n"c"                 12,345  -
not measured          -20.0 KiB  -
1970-01-02 00:00 UTC         2h  -

== Gaps
None.
"#;
    assert_eq!(sample(Format::Text), expected);
}

#[test]
fn long_texts_stand_below_their_row() {
    let long = "x".repeat(120);
    let report = document(vec![vec![Cell::text("a"), Cell::Empty, Cell::Command(long.clone())]]);
    let text = render(&report, Format::Text, Some("rows")).unwrap();
    assert!(text.ends_with(&format!("\nName\na\n    Mend: {long}\n")), "{text}");
}

#[test]
fn csv_has_numbers_and_no_formula() {
    let expected = "name,value,mend\r\n\"'=1+1\",-5,\"holdfast ctl status\"\r\n\"a|b\n\"\"c\"\"\",12345,\r\n\
        not measured,-20480,\r\n1970-01-02T00:00:00Z,7200000,\r\n";
    assert_eq!(sample(Format::Csv), expected);
    for formula in ["=A1", "+1", "-1", "@SUM(A1)", "\t=1", "\r=1"] {
        assert_eq!(csv_text(formula), format!("'{formula}"));
    }
}

#[test]
fn markdown_has_a_table() {
    let expected = "| Name | Value | Mend |\n| --- | --: | --- |\n| \\=1+1 | -5 % | `holdfast ctl status` |\n";
    assert!(sample(Format::Markdown).contains(expected));
}

#[test]
fn json_has_values_without_units() {
    let json: serde_json::Value = serde_json::from_str(&sample(Format::Json)).unwrap();
    assert_eq!((&json["version"], &json["has_failed"]), (&1.into(), &true.into()));
    let last = serde_json::json!({ "name": "1970-01-02T00:00:00Z", "value": 7_200_000, "mend": null });
    assert_eq!(json["tables"]["rows"]["rows"][3], last);
}

#[test]
fn an_unknown_table_is_refused_with_the_known_ones() {
    let refused = render(&document(Vec::new()), Format::Csv, Some("row"));
    assert_eq!(refused.unwrap_err(), "this report has no table \"row\": use one of rows, gaps");
}

#[test]
fn rounding_hides_no_request() {
    let shown =
        [0.0, -0.0, 0.000_1, -0.000_1, 33.333_3, 99.999_9, 100.0, 250.0].map(|percent| rounded(percent).to_string());
    assert_eq!(shown, ["0", "0", "0.01", "-0.01", "33.33", "99.99", "100", "250"]);
}

/// Short texts of the characters that mean something in a format.
fn awkward_text() -> impl Strategy<Value = String> {
    let characters: Vec<char> = "a1 \\`*_[]()<>|&~#!$@-+=:/.;,\"'\n\r\t\u{1b}\u{202e}é".chars().collect();
    prop::collection::vec(prop::sample::select(characters), 0..12).prop_map(String::from_iter)
}

proptest! {
    #![proptest_config(ProptestConfig { rng_seed: RngSeed::Fixed(33), cases: 2_000, ..ProptestConfig::default() })]

    #[test]
    fn any_text_is_one_cell_of_csv(text in awkward_text()) {
        let written = render(&document(vec![vec![Cell::text(&text); 3]]), Format::Csv, None).unwrap();
        let records: Vec<_> = ::csv::Reader::from_reader(written.as_bytes()).into_records().map(Result::unwrap).collect();
        prop_assert_eq!(records, vec![::csv::StringRecord::from(vec![csv_text(&text).as_ref(); 3])]);
    }

    #[test]
    fn any_text_is_text_in_markdown(text in awkward_text()) {
        use pulldown_cmark::{Event, Options, Parser, Tag, TagEnd};
        let (escaped, mut shown) = (markdown_text(&text), String::new());
        for event in Parser::new_ext(&escaped, Options::ENABLE_TABLES | Options::ENABLE_STRIKETHROUGH) {
            if let Event::Text(part) = &event {
                shown.push_str(part);
            } else {
                prop_assert!(matches!(event, Event::Start(Tag::Paragraph) | Event::End(TagEnd::Paragraph)), "{event:?}");
            }
        }
        let expected = printable(&text);
        prop_assert_eq!(shown, expected.trim());
    }
}
