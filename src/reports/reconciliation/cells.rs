//! Finds a value by its name in a CSV row or a JSON object. A name with dots, such as `metadata.order`, is a path into
//! nested objects, or into a cell that has JSON. A column that has the whole name comes first.

use std::borrow::Cow;
use std::fmt;

use serde::de::{MapAccess, Visitor};
use serde::{Deserialize, Deserializer};
use serde_json::value::RawValue;

use super::effects::excerpt;
use super::rows::{self, Row};

/// The largest integer that every JSON writer keeps exactly.
const MAX_EXACT_NUMBER: u64 = (1 << 53) - 1;

/// One row of an effects file. Names are given as [`rows::column_name`] returns them.
pub(super) enum Cells<'a> {
    Csv { names: &'a [String], row: &'a Row },
    Json(&'a Members),
}

/// The members of a JSON object as they were written, also repeated ones, under their column names.
#[derive(Default)]
pub(super) struct Members(Vec<(String, Box<RawValue>)>);

impl<'a> Cells<'a> {
    /// The text of a value. `None` if the row has no such column or member.
    pub(super) fn text(&self, name: &str) -> Result<Option<Cow<'a, str>>, String> {
        self.find(name, json_text)
    }

    /// The text of a key or an id. Refuses a JSON number that its writer may have rounded.
    pub(super) fn exact_text(&self, name: &str) -> Result<Option<Cow<'a, str>>, String> {
        self.find(name, |json| {
            let is_exact = json.parse().is_ok_and(|number: u64| number <= MAX_EXACT_NUMBER);
            if json.starts_with('{') {
                return Err(format!("`{name}` is an object: name one of its members, as in `{name}.id`"));
            }
            if !is_exact && !json.starts_with('"') && json != "null" {
                return Err(format!("{} may have lost digits, or is no name: write a string", excerpt(json)));
            }
            json_text(json)
        })
    }

    /// The name of each column or member that the row has.
    pub(super) fn names(&self) -> Box<dyn Iterator<Item = &'a String> + 'a> {
        match *self {
            Self::Csv { names, row } => Box::new(names.iter().take(row.cells.len())),
            Self::Json(object) => Box::new(object.0.iter().map(|(name, _)| name)),
        }
    }

    fn find(&self, name: &str, read: impl Fn(&str) -> Result<String, String>) -> Result<Option<Cow<'a, str>>, String> {
        let text = self.find_unchecked(name, read)?;
        text.iter().try_for_each(|text| require_decoded(name, text))?;
        Ok(text)
    }

    fn find_unchecked(
        &self,
        name: &str,
        read: impl Fn(&str) -> Result<String, String>,
    ) -> Result<Option<Cow<'a, str>>, String> {
        let json = match *self {
            Self::Json(object) => object.at(name)?,
            Self::Csv { names, row } => {
                let cell = |wanted: &str| names.iter().position(|known| known == wanted).map(|at| row.cell(Some(at)));
                if let Some(text) = cell(name) {
                    return Ok(Some(text.into()));
                }
                let Some((column, path)) = name.split_once('.') else { return Ok(None) };
                descend(column, cell(column), path)?
            }
        };
        json.map(|json| Ok(rows::trim(&read(&json)?).to_owned().into())).transpose()
    }
}

impl Members {
    /// The JSON at a name or a path.
    fn at(&self, path: &str) -> Result<Option<String>, String> {
        match (self.get(path)?, path.split_once('.')) {
            (None, Some((name, rest))) => descend(name, self.get(name)?, rest),
            (json, _) => Ok(json.map(str::to_owned)),
        }
    }

    fn get(&self, name: &str) -> Result<Option<&str>, String> {
        let mut found = self.0.iter().filter(|(given, _)| given == name).map(|(_, value)| value.get());
        match (found.next(), found.next()) {
            (json, None) => Ok(json),
            (_, Some(_)) => Err(format!("the object repeats `{name}`: write one effect on each line")),
        }
    }
}

impl<'de> Deserialize<'de> for Members {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_map(Self::default())
    }
}

impl<'de> Visitor<'de> for Members {
    type Value = Self;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("an object")
    }

    fn visit_map<A: MapAccess<'de>>(mut self, mut map: A) -> Result<Self, A::Error> {
        while let Some((name, value)) = map.next_entry::<String, _>()? {
            self.0.push((rows::column_name(&name), value));
        }
        Ok(self)
    }
}

/// Refuses a cell in which bytes of the file could not be decoded.
pub(super) fn require_decoded(column: &str, text: &str) -> Result<(), String> {
    match text.contains(char::REPLACEMENT_CHARACTER) {
        true => Err(format!("`{column}` is {}, which is not UTF-8: save the file as UTF-8", excerpt(text))),
        false => Ok(()),
    }
}

/// The JSON at a path in the value of `name`. A damaged value is an error, or its row would pass for one without a key.
fn descend(name: &str, json: Option<&str>, path: &str) -> Result<Option<String>, String> {
    // PHP writes an empty object as `[]`.
    let Some(json) = json.filter(|json| !matches!(*json, "" | "null" | "[]")) else { return Ok(None) };
    let object: Members = serde_json::from_str(&json_text(json)?).map_err(|_| {
        format!("`{name}` is no JSON object, so it has no `{path}`: check that name, or correct the row")
    })?;
    object.at(path)
}

/// The content of a JSON string. Any other value is kept as it was written, so that no number is rounded.
fn json_text(json: &str) -> Result<String, String> {
    match json {
        "null" => Ok(String::new()),
        _ if json.starts_with('"') => {
            serde_json::from_str(json).map_err(|_| format!("{} is no Unicode text: correct its escapes", excerpt(json)))
        }
        _ => Ok(json.to_owned()),
    }
}
