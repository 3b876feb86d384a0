//! Normalises the spelling of endpoints, from the text in a policy to the form that names are compared in.
//!
//! Does not decode percent-encoding: a path is compared as it was sent.

use std::borrow::Cow;

/// Stands for one segment of a path in a normalised pattern. No endpoint name contains it.
pub(super) const SEGMENT: char = '\0';

/// Normalises a name of the form "method path": upper-case method, no blanks around the two. Other names only lose
/// blanks at their ends.
pub(super) fn normalize_name(name: &str) -> Cow<'_, str> {
    let name = name.trim_matches(' ');
    match name.split_once(' ') {
        Some((method, path)) if path.contains('/') => {
            let is_plain = !path.starts_with(' ') && !method.bytes().any(|byte| byte.is_ascii_lowercase());
            match is_plain {
                true => Cow::Borrowed(name),
                false => Cow::Owned(format!("{} {}", method.to_ascii_uppercase(), path.trim_start_matches(' '))),
            }
        }
        Some(_) | None => Cow::Borrowed(name),
    }
}

/// Returns the normalised form of a policy's endpoint: that of a name, with a zero byte for each parameter in the path.
/// Two spellings of one endpoint have the same form.
#[must_use]
pub fn normalize_pattern(text: &str) -> String {
    let plain = normalize_name(text);
    let mut compared = String::with_capacity(plain.len());
    for (at, segment) in plain.split('/').enumerate() {
        if at > 0 {
            compared.push('/');
        }
        match segment_kind(segment) {
            SegmentKind::Any if at > 0 => compared.push(SEGMENT),
            SegmentKind::Rest if at > 0 => compared.push('*'),
            SegmentKind::Any | SegmentKind::Rest | SegmentKind::Text => compared.push_str(segment),
        }
    }
    if !compared.contains('*') && compared.ends_with('/') {
        compared.pop();
    }
    compared
}

/// What a segment of a pattern matches.
enum SegmentKind {
    /// Any one segment.
    Any,
    /// The rest of the path.
    Rest,
    /// Only itself.
    Text,
}

/// Parses a segment in the syntax of OpenAPI (`{id}`), the gateway (`{id}`, `{*rest}`), Express and Rails (`:id`), or
/// Flask and Django (`<id>`, `<int:id>`).
fn segment_kind(segment: &str) -> SegmentKind {
    let within = |open: char, close: char| segment.strip_prefix(open)?.strip_suffix(close);
    let is_word = |text: &str| {
        text.starts_with(|first: char| first.is_ascii_alphabetic() || first == '_')
            && text.bytes().all(|byte| byte.is_ascii_alphanumeric() || matches!(byte, b'_' | b'-'))
    };
    if let Some(inner) = within('{', '}') {
        return match inner.strip_prefix('*') {
            Some(name) if is_word(name) => SegmentKind::Rest,
            None if !inner.contains(['{', '}', '*']) => SegmentKind::Any,
            Some(_) | None => SegmentKind::Text,
        };
    }
    // `<path:name>` matches the rest of a path with its slashes, for which a policy has `*`.
    let converted = within('<', '>').filter(|inner| !inner.starts_with("path:"));
    let name = segment.strip_prefix(':').or_else(|| converted?.rsplit(':').next());
    match name.is_some_and(is_word) {
        true => SegmentKind::Any,
        false => SegmentKind::Text,
    }
}

/// Splits a text before the first of some characters.
pub(super) fn split_before<'a>(text: &'a str, ends: &[char]) -> (&'a str, &'a str) {
    text.split_at(text.find(ends).unwrap_or(text.len()))
}
