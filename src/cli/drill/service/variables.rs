//! Replaces the `{{variables}}` of an `.http` file. Pure: the environment, the time and the key are arguments.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};

use uuid::Uuid;

use crate::base::limits::{MAX_DRILL_REQUEST_BYTES, MAX_DRILL_VARIABLE_DEPTH, MAX_DRILL_VARIABLE_USES};
use crate::cli::output;

/// The values that names can have. It has no `Debug`, because they may be secrets.
#[derive(Default)]
pub(super) struct Variables {
    /// Those of the file, which may refer to others.
    pub(super) defined: BTreeMap<String, String>,
    pub(super) environment: BTreeMap<String, String>,
    /// Those of the editor's environment, which may refer to others.
    pub(super) of_editor: BTreeMap<String, String>,
    /// The text of `.env` beside the file.
    pub(super) dotenv: String,
    /// The names that were used and have no value. They are collected, so that one message can name them all.
    pub(super) missing: RefCell<BTreeSet<String>>,
}

/// Expands the parts of one request. Dynamic variables depend only on the key and the time, so all parts agree.
pub(super) struct Expansion<'a> {
    variables: &'a Variables,
    key: Uuid,
    unix_ms: u64,
    bytes: usize,
    /// Each use of a variable so far, with its value.
    pub(super) uses: Vec<(String, String)>,
}

impl<'a> Expansion<'a> {
    pub(super) fn new(variables: &'a Variables, key: Uuid, unix_ms: u64) -> Self {
        Self { variables, key, unix_ms, bytes: 0, uses: Vec::new() }
    }

    /// Returns a text with the values of its variables, where a missing one is empty.
    pub(super) fn expand(&mut self, text: &str) -> Result<String, String> {
        self.expand_at(text, 0)
    }

    fn expand_at(&mut self, mut text: &str, depth: usize) -> Result<String, String> {
        let mut expanded = String::new();
        while let Some((before, rest)) = text.split_once("{{")
            && let Some((name, after)) = rest.split_once("}}")
        {
            let value = self.value(name.trim(), depth)?;
            self.bytes += value.len();
            if self.bytes > MAX_DRILL_REQUEST_BYTES || self.uses.len() >= MAX_DRILL_VARIABLE_USES {
                return Err(format!(
                    "its variables have over {MAX_DRILL_REQUEST_BYTES} bytes, or over {MAX_DRILL_VARIABLE_USES} uses: shorten it"
                ));
            }
            expanded.extend([before, &value]);
            self.uses.push((name.trim().to_owned(), value));
            text = after;
        }
        Ok(expanded + text)
    }

    fn value(&mut self, name: &str, depth: usize) -> Result<String, String> {
        if !name.chars().all(|c| c.is_alphanumeric() || " $%*_-.,()[]".contains(c)) {
            return Err("the text between {{ and }} is no name of a variable".to_owned());
        }
        let of_editor = || self.variables.of_editor.get(name).filter(|_| self.exported(name).is_none());
        if let Some(text) = self.variables.defined.get(name).or_else(of_editor) {
            if depth >= MAX_DRILL_VARIABLE_DEPTH {
                return Err(format!("@{name} refers to itself, or through over {MAX_DRILL_VARIABLE_DEPTH} variables"));
            }
            return self.expand_at(text, depth + 1);
        }
        let random = |least: &str, end: &str| {
            let (least, end) = (least.parse::<i64>().ok()?, end.parse::<i64>().ok()?);
            let offset = self.key.as_u64_pair().1.checked_rem(end.checked_sub(least)?.try_into().ok()?)?;
            Some(least.checked_add_unsigned(offset)?.to_string())
        };
        let value = match *Vec::from_iter(name.split([' ', '(', ',', ')']).filter(|word| !word.is_empty())) {
            ["$uuid" | "$guid" | "$random.uuid"] => Some(self.key.to_string()),
            ["$timestamp"] => Some((self.unix_ms / 1_000).to_string()),
            ["$isoTimestamp"] | ["$datetime", "iso8601"] => Some(output::rfc3339(self.unix_ms)),
            ["$randomInt"] => random("0", "1000"),
            ["$randomInt" | "$random.integer", least, end] => random(least, end),
            ["$processEnv", name] => Some(self.environment(name)),
            ["$dotenv", name] => Some(self.dotenv(name).unwrap_or_else(|| self.environment(name))),
            [name] if name.starts_with("$env.") => Some(self.environment(name.trim_start_matches("$env."))),
            [name] if !name.starts_with('$') && !name.contains(".response.") => Some(self.environment(name)),
            _ => None,
        };
        value.ok_or_else(|| {
            format!("{{{{{name}}}}} is not supported: write {{{{NAME}}}}, and set NAME in the environment")
        })
    }

    fn environment(&self, name: &str) -> String {
        self.exported(name).cloned().unwrap_or_else(|| {
            self.variables.missing.borrow_mut().insert(name.to_owned());
            String::new()
        })
    }

    fn exported(&self, name: &str) -> Option<&'a String> {
        // CI systems set a missing secret to the empty text.
        self.variables.environment.get(name).filter(|value| !value.is_empty())
    }

    fn dotenv(&self, name: &str) -> Option<String> {
        let mut pairs =
            self.variables.dotenv.lines().filter_map(|line| line.trim_start_matches("export ").split_once('='));
        let value = pairs.rfind(|(known, _)| known.trim() == name)?.1.trim();
        let quoted = ['"', '\''].into_iter().find_map(|quote| value.strip_prefix(quote)?.split_once(quote));
        Some(quoted.or_else(|| value.split_once(" #")).map_or(value, |(value, _)| value).to_owned())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn expand(text: &str) -> Result<String, String> {
        let map = |pairs: &[(&str, &str)]| {
            pairs.iter().map(|(name, value)| ((*name).to_owned(), (*value).to_owned())).collect()
        };
        let mut variables = Variables {
            defined: map(&[("base", "http://{{ HOST }}"), ("loop", "{{loop}}"), ("v0", "")]),
            environment: map(&[("HOST", "a"), ("TOKEN", "{{base}}"), ("EMPTY", "")]),
            dotenv: "# note\nexport KEY=\"a=b\" # note\n".to_owned(),
            of_editor: map(&[("HOST", "b"), ("api", "{{base}}/v1")]),
            missing: RefCell::default(),
        };
        variables.defined.extend((1..10).map(|n| (format!("v{n}"), format!("{{{{v{}}}}}", n - 1).repeat(10))));
        let expanded = Expansion::new(&variables, Uuid::from_u128(7), 5_000).expand(text);
        variables.missing.take().pop_first().map_or(expanded, |name| Err(format!("{name} has no value")))
    }

    #[test]
    fn the_spellings_of_all_editors_are_expanded() {
        for (text, expected) in [
            ("{{base}}/{{$processEnv HOST}}/{{$env.HOST}}/{{$dotenv HOST}}/{{$dotenv KEY}}", "http://a/a/a/a/a=b"),
            (r#"{"a":{"at":{{$timestamp}}}}"#, r#"{"a":{"at":5}}"#),
            (
                "{{$randomInt 10 15}} {{$random.integer(10, 15)}} {{$guid}}",
                "12 12 00000000-0000-0000-0000-000000000007",
            ),
            ("{{api}}", "http://a/v1"),
            ("{{TOKEN}} {{", "{{base}} {{"),
        ] {
            assert_eq!(expand(text).as_deref(), Ok(expected));
        }
    }

    #[test]
    fn a_variable_without_a_bounded_value_is_refused() {
        for (text, expected) in [
            ("{{EMPTY}}", "has no value"),
            ("{{login.response.body.$.token}}", "not supported"),
            ("{{$randomInt 5 5}}", "not supported"),
            ("{{\"secret\"}}", "no name"),
            ("{{loop}}", "refers to itself"),
            ("{{v9}}", "shorten it"),
        ] {
            assert!(expand(text).is_err_and(|why| why.contains(expected)), "{text}");
        }
    }
}
