//! Finds all errors of a TOML file at once. An ordinary parser stops at the first one.

use std::ops::Range;

use serde::Deserialize;
use toml::Spanned;
use toml::de::{DeArray, DeTable, DeValue, Deserializer};

use crate::base::humanize::toml_error;

/// Maximum number of errors: a file with more is most likely not of the expected type.
const MAX_ERRORS: usize = 50;

/// Result of parsing a file with errors.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct LenientParse<T> {
    /// The value of the file without the invalid parts. `None` if they cannot be omitted.
    pub value: Option<T>,
    /// Indexes of the list items that were omitted, in the order of removal. Each index counts without the items that
    /// were removed before.
    pub omitted_items: Vec<usize>,
    /// The errors with their lines, from 1, in the order of lines.
    pub errors: Vec<(usize, String)>,
}

/// An invalid part that was removed.
enum Omitted {
    /// A field, by its name.
    Field(String),
    /// An item of a list, by its index. The items after it have moved up.
    Item(usize),
}

/// Parses a TOML text, and continues after each error without the invalid part.
pub(crate) fn parse<'t, T: Deserialize<'t>>(text: &'t str) -> LenientParse<T> {
    let (mut table, errors) = DeTable::parse_recoverable(text);
    let mut mistakes: Vec<_> = errors.iter().take(MAX_ERRORS).map(|error| toml_error(text, error)).collect();
    let (mut fields, mut left_out) = (Vec::new(), Vec::new());
    while errors.is_empty() && mistakes.len() < MAX_ERRORS {
        let error = match T::deserialize(Deserializer::from(table.clone())) {
            Ok(rest) => {
                mistakes.sort();
                return LenientParse { value: Some(rest), omitted_items: left_out, errors: mistakes };
            }
            Err(error) => error,
        };
        // A field that was removed because it is invalid is not missing.
        if !fields.iter().any(|name| error.message() == format!("missing field `{name}`")) {
            mistakes.push(toml_error(text, &error));
        }
        match error.span().and_then(|span| remove_invalid(table.get_mut(), &span)) {
            Some(Omitted::Field(name)) => fields.push(name),
            Some(Omitted::Item(index)) => left_out.push(index),
            None => break,
        }
    }
    mistakes.sort();
    // One wrong character can cause several errors of the parser.
    mistakes.dedup();
    LenientParse { value: None, omitted_items: left_out, errors: mistakes }
}

/// Removes the innermost field or item that contains an error. `None` if the error concerns the table itself.
fn remove_invalid(table: &mut DeTable<'_>, span: &Range<usize>) -> Option<Omitted> {
    let mut own = None;
    for (name, value) in table.iter_mut() {
        let inner = remove_invalid_value(value.get_mut(), span);
        if inner.is_some() {
            return inner;
        }
        if contains_span(&name.span(), span) || contains_span(&value.span(), span) {
            own = Some(name.clone());
        }
    }
    let name = own?;
    table.remove(&name).map(|_| Omitted::Field(name.get_ref().to_string()))
}

fn remove_invalid_value(value: &mut DeValue<'_>, span: &Range<usize>) -> Option<Omitted> {
    if let DeValue::Table(table) = value {
        return remove_invalid(table, span);
    }
    let DeValue::Array(items) = value else { return None };
    let inner = items.iter_mut().find_map(|item| remove_invalid_value(item.get_mut(), span));
    if inner.is_some() {
        return inner;
    }
    let is_table = |item: &Spanned<DeValue<'_>>| item.get_ref().is_table();
    let at = items.iter().position(|item| is_table(item) && contains_span(&item.span(), span))?;
    let mut others = DeArray::new();
    items.iter().enumerate().filter(|(number, _)| *number != at).for_each(|(_, item)| others.push(item.clone()));
    *items = others;
    Some(Omitted::Item(at))
}

fn contains_span(range: &Range<usize>, span: &Range<usize>) -> bool {
    range.start <= span.start && span.end <= range.end
}

#[cfg(test)]
mod tests {
    use super::*;

    #[derive(Debug, PartialEq, Eq, serde::Deserialize)]
    #[serde(deny_unknown_fields)]
    struct File {
        #[serde(default)]
        count: u32,
        #[serde(default)]
        item: Vec<Item>,
    }

    #[derive(Debug, PartialEq, Eq, serde::Deserialize)]
    #[serde(deny_unknown_fields)]
    struct Item {
        name: String,
        #[serde(default)]
        size: u8,
    }

    fn mistakes(text: &str) -> (Vec<String>, bool) {
        let LenientParse::<File> { value: rest, omitted_items: left_out, errors: mistakes } = parse(text);
        let is_whole = rest.is_some() && left_out.is_empty();
        (mistakes.into_iter().map(|(line, why)| format!("{line}: {why}")).collect(), is_whole)
    }

    #[test]
    fn every_error_is_found_with_its_line() {
        let wrong =
            "count = \"x\"\ncuont = 1\n\n[[item]]\nname = \"a\"\nsize = 256\n\n[[item]]\nname = \"b\"\nsized = 2\n";
        let (found, is_whole) = mistakes(wrong);
        let expected = [
            "1: invalid type: string \"x\", expected u32",
            "2: unknown field `cuont`, expected `count` or `item`: did you mean `count`?",
            "6: invalid value: integer `256`, expected u8",
            "10: unknown field `sized`, expected `name` or `size`: did you mean `size`?",
        ];
        assert_eq!((found, is_whole), (expected.map(str::to_owned).to_vec(), true));
    }

    #[test]
    fn a_missing_field_is_reported_once() {
        let (found, is_whole) = mistakes("[[item]]\nsize = 1\n[[item]]\nname = 5\n[[item]]\nsize = -1\nname = \"a\"\n");
        assert_eq!((found.len(), is_whole), (3, false), "{found:?}");
        assert!(found.iter().any(|found| found.contains("missing field `name`")), "{found:?}");
    }

    #[test]
    fn a_valid_file_has_no_errors_and_a_syntax_error_has_its_line() {
        assert_eq!(
            parse::<File>("count = 3\n"),
            LenientParse {
                value: Some(File { count: 3, item: Vec::new() }),
                omitted_items: Vec::new(),
                errors: Vec::new()
            }
        );
        let (found, is_whole) = mistakes("count = \n\nitem = [}\n");
        assert!(
            !is_whole && found.len() >= 2 && found[0].starts_with("1: ") && found[1].starts_with("3: "),
            "{found:?}"
        );
    }
}
