//! Explains an error of the TOML parser. Text that is copied from a web page or a chat often has characters that only look
//! like spaces and quotes, and the parser's message does not name them.

use crate::base::ids::with_suggestion;

/// Returns the line of an error in `text`, from 1, and what is wrong there.
#[must_use]
pub(crate) fn toml_error(text: &str, error: &toml::de::Error) -> (usize, String) {
    let before = text.bytes().take(error.span().map_or(0, |span| span.start));
    let index = before.filter(|byte| *byte == b'\n').count();
    let lookalike = text.lines().nth(index).and_then(find_lookalike);
    (index + 1, lookalike.unwrap_or_else(|| with_suggestion(error.message())))
}

/// Describes the first such character of a line. In strings and comments they are valid.
fn find_lookalike(line: &str) -> Option<String> {
    let mut open_quote = None;
    let mut characters = line.chars().zip(1_usize..);
    while let Some((character, column)) = characters.next() {
        match (open_quote, character) {
            (None, '#') => return None,
            (None, '"' | '\'') => open_quote = Some(character),
            (None, _) => {
                if let Some((name, remedy)) = name_and_remedy(character) {
                    return Some(format!("column {column} has {name} (U+{:04X}): {remedy}", u32::from(character)));
                }
            }
            (Some('"'), '\\') => {
                characters.next();
            }
            (Some(quote), _) if quote == character => open_quote = None,
            (Some(_), _) => {}
        }
    }
    None
}

fn name_and_remedy(character: char) -> Option<(&'static str, &'static str)> {
    const USE_SPACE: &str = "replace it with an ordinary space";
    match character {
        '\u{a0}' | '\u{202f}' => Some(("a no-break space", USE_SPACE)),
        '\u{ad}' | '\u{200b}'..='\u{200f}' | '\u{2060}' | '\u{feff}' => Some(("an invisible character", "delete it")),
        '\u{2018}'..='\u{201f}' => Some(("a typographic quote", "replace it with \"")),
        _ if character.is_whitespace() && !character.is_ascii() => Some(("a typographic space", USE_SPACE)),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use proptest::prelude::*;
    use proptest::test_runner::RngSeed;

    use super::*;

    /// The error of a file whose values have to be numbers.
    fn error_of(text: &str) -> (usize, String) {
        toml_error(text, &toml::from_str::<BTreeMap<String, u8>>(text).unwrap_err())
    }

    proptest! {
        #![proptest_config(ProptestConfig { rng_seed: RngSeed::Fixed(5), ..ProptestConfig::default() })]

        #[test]
        fn a_lookalike_is_named_with_its_place(odd in "[\u{a0}\u{2003}\u{200b}\u{201c}\u{3000}]", at in 0..=5_usize) {
            let (before, after) = "b = 2".split_at(at);
            let (line, why) = error_of(&format!("a = 1\n{before}{odd}{after}\n"));
            prop_assert_eq!(line, 2);
            prop_assert!(why.starts_with(&format!("column {} has ", at + 1)), "{}", why);
        }

        #[test]
        fn a_lookalike_in_a_string_or_a_comment_is_not_blamed(text in "[a\u{a0}\u{201c}\"'#\\\\]{0,8}") {
            let (_, why) = error_of(&format!("a = {} # {text}\n", serde_json::json!(text)));
            prop_assert!(why.starts_with("invalid type"), "{}", why);
        }
    }
}
