//! Normalises the spelling of endpoints, from the text in a policy to the form that names are compared in.
//!
//! Does not decode percent-encoding: a path is compared as it was sent.

use std::borrow::Cow;

/// Stands for a parameter in a normalised pattern: one segment of a path, or the part of one that is not written out.
/// No endpoint name contains it.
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
pub(crate) fn normalize_pattern(text: &str) -> String {
    let plain = normalize_name(text);
    let mut compared = String::with_capacity(plain.len());
    for (at, segment) in plain.split('/').enumerate() {
        if at > 0 {
            compared.push('/');
        }
        match segment_kind(segment) {
            SegmentKind::Any if at > 0 => compared.push(SEGMENT),
            SegmentKind::Rest if at > 0 => compared.push('*'),
            SegmentKind::Part { before, after } if at > 0 => {
                compared.extend([before, SEGMENT.encode_utf8(&mut [0; 4]), after])
            }
            SegmentKind::Any | SegmentKind::Rest | SegmentKind::Part { .. } | SegmentKind::Text => {
                compared.push_str(segment)
            }
        }
    }
    if !compared.contains('*') && compared.ends_with('/') {
        compared.pop();
    }
    compared
}

/// What a segment of a pattern matches.
enum SegmentKind<'a> {
    /// Any one segment.
    Any,
    /// The rest of the path.
    Rest,
    /// A segment that begins and ends with these texts, and has more between them.
    Part { before: &'a str, after: &'a str },
    /// Only itself.
    Text,
}

/// Parses a segment in the syntax of OpenAPI (`{id}`, `{id}.json`), the gateway (`{id}`, `{*rest}`), Express and Rails (`:id`), or
/// Flask and Django (`<id>`, `<int:id>`).
fn segment_kind(segment: &str) -> SegmentKind<'_> {
    let within = |open: char, close: char| segment.strip_prefix(open)?.strip_suffix(close);
    let is_word = |text: &str| {
        text.starts_with(|first: char| first.is_ascii_alphabetic() || first == '_')
            && text.bytes().all(|byte| byte.is_ascii_alphanumeric() || matches!(byte, b'_' | b'-'))
    };
    if within('{', '}').and_then(|inner| inner.strip_prefix('*')).is_some_and(is_word) {
        return SegmentKind::Rest;
    }
    // Several parameters in one segment, as in `{owner}-{name}`, count as one.
    if let Some((before, rest)) = segment.split_once('{')
        && let Some((_, after)) = rest.rsplit_once('}')
    {
        return if segment.contains('*') { SegmentKind::Text } else { SegmentKind::Part { before, after } };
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
