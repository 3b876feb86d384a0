//! Finds the OpenAPI template of a request, such as `PUT /users/{name}` for `PUT /users/ann`.
//!
//! The gateway's router is not used: it refuses templates that documents have, such as `/compare/{base}...{head}`.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::str::Split;

/// Names of endpoints, as a tree of their segments. The method is the first segment.
#[derive(Debug, Default)]
pub(super) struct Templates {
    /// The name that ends here.
    name: Option<String>,
    /// What follows a segment without parameters.
    literal: BTreeMap<String, Templates>,
    /// What follows a segment with parameters, by the texts around them. The one with the most text is first.
    variable: BTreeMap<(Reverse<usize>, Vec<String>), Templates>,
}

impl Templates {
    /// Adds a name. Of two that differ only in the names of parameters, the first is kept.
    pub(super) fn insert(&mut self, name: &str) {
        let last = segments(name).fold(self, |tree, segment| {
            let texts: Vec<String> = segment.split(['{', '}']).step_by(2).map(str::to_owned).collect();
            match texts.len() {
                1 => tree.literal.entry(segment.to_owned()).or_default(),
                _ => tree.variable.entry((Reverse(texts.concat().len()), texts)).or_default(),
            }
        });
        last.name.get_or_insert_with(|| name.to_owned());
    }

    /// The name that matches a method and a path. From left to right, a literal segment precedes one with parameters.
    pub(super) fn find(&self, request: &str) -> Option<&str> {
        self.find_rest(segments(request))
    }

    fn find_rest(&self, mut rest: Split<'_, char>) -> Option<&str> {
        let Some(segment) = rest.next() else { return self.name.as_deref() };
        let variable = self.variable.iter().filter(|((_, texts), _)| has_texts(segment, texts)).map(|(_, tree)| tree);
        self.literal.get(segment).into_iter().chain(variable).find_map(|tree| tree.find_rest(rest.clone()))
    }
}

/// A final slash has no effect, as in policies.
fn segments(name: &str) -> Split<'_, char> {
    name.strip_suffix('/').unwrap_or(name).split('/')
}

/// Whether a segment consists of these texts, with at least one character between any two.
fn has_texts(segment: &str, texts: &[String]) -> bool {
    let [first, middle @ .., last] = texts else { return false };
    let inner = segment.strip_prefix(first.as_str()).and_then(|rest| rest.strip_suffix(last.as_str()));
    let rest = inner.and_then(|inner| {
        middle
            .iter()
            .try_fold(inner, |rest, text| Some(rest.strip_prefix(|_: char| true)?.split_once(text.as_str())?.1))
    });
    rest.is_some_and(|rest| !rest.is_empty())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_most_literal_template_names_a_request() {
        let mut templates = Templates::default();
        let names = ["PUT /", "PUT /{a}", "PUT /{b}", "PUT /me", "PUT /{a}:undo", "PUT /{a}/x/", "PUT /me/{a}...{b}"];
        names.iter().for_each(|name| templates.insert(name));
        for (request, expected) in [
            ("PUT /", Some("PUT /")),
            ("PUT /ann", Some("PUT /{a}")),
            ("PUT /me/", Some("PUT /me")),
            ("PUT /ann:undo", Some("PUT /{a}:undo")),
            ("PUT /:undo", Some("PUT /{a}")),
            ("PUT /me/x", Some("PUT /{a}/x/")),
            ("PUT /me/ä...b", Some("PUT /me/{a}...{b}")),
            ("PUT /me/...b", None),
            ("PUT /me/a...", None),
            ("PUT //x", None),
            ("POST /me", None),
        ] {
            assert_eq!(templates.find(request), expected, "{request}");
        }
    }
}
