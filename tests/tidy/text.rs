//! A minimal reader of Markdown: lines, words, links and headings.

use crate::source::is_word;

pub(crate) fn numbered(text: &str) -> impl Iterator<Item = (usize, &str)> {
    text.lines().enumerate().map(|(at, line)| (at + 1, line))
}

/// The lines that contain the needle. Most files have none, and one search of the whole text is much faster than a
/// search of each line.
pub(crate) fn lines_with<'a>(text: &'a str, needle: &'a str) -> impl Iterator<Item = (usize, &'a str)> {
    numbered(if text.contains(needle) { text } else { "" }).filter(move |(_, line)| line.contains(needle))
}

/// The pages of the manual that a text names by their path from the root, each with its anchor and line number.
pub(crate) fn addresses(text: &str) -> impl Iterator<Item = (usize, &str)> {
    lines_with(text, "docs/").flat_map(|(number, line)| {
        line.split(|c: char| !(c.is_ascii_alphanumeric() || "/_-.#".contains(c)))
            // Alerts have this placeholder for the host of the manual.
            .map(|part| part.trim_start_matches("//holdfast.example/").trim_end_matches('.'))
            .filter(|part| part.starts_with("docs/") && (part.ends_with(".md") || part.contains(".md#")))
            .map(move |address| (number, address))
    })
}

pub(crate) fn without_urls(line: &str) -> String {
    let urls = |part: &&str| !part.contains("://");
    line.split_whitespace().filter(urls).collect::<Vec<_>>().join(" ")
}

/// Whether the line contains the needle as a whole word.
pub(crate) fn contains_word(line: &str, needle: &str) -> bool {
    line.match_indices(needle).any(|(at, _)| {
        let (before, rest) = line.split_at(at);
        let after = rest.split_at(needle.len()).1;
        let joined = |c: char| is_word(c) || c == '.' || c == '}';
        let ends_in_word = needle.ends_with(is_word);
        let joined_after = ends_in_word && after.starts_with(is_word);
        !before.ends_with(joined) && !joined_after
    })
}

/// Targets of a page's links within the repository, with their line numbers. Ignores code.
pub(crate) fn links(text: &str) -> Vec<(usize, String)> {
    let mut out = Vec::new();
    let mut fenced = false;
    for (number, line) in numbered(text) {
        fenced ^= line.trim_start().starts_with("```");
        let prose: String = line.split('`').step_by(2).collect::<Vec<_>>().join("``");
        for target in prose.split("](").skip(1).filter(|_| !fenced).filter_map(|rest| rest.split([')', ' ']).next()) {
            if !target.contains("://") && !target.starts_with("mailto:") {
                out.push((number, target.to_owned()));
            }
        }
    }
    out
}

/// Whether a heading has this anchor, or an `<a id>` that was left for a section that has moved.
pub(crate) fn has_anchor(page: &str, anchor: &str) -> bool {
    let title = |line: &str| line.starts_with('#').then(|| line.trim_start_matches('#').trim().to_lowercase());
    let slug = |title: String| {
        title.chars().filter(|c| is_word(*c) || " -".contains(*c)).collect::<String>().replace(' ', "-")
    };
    page.lines().filter_map(title).any(|title| slug(title) == anchor) || page.contains(&format!("<a id=\"{anchor}\">"))
}

/// The target of a link as a path from the repository's root; `None` if it is outside.
pub(crate) fn resolve(page: &str, target: &str) -> Option<String> {
    if target.is_empty() {
        return Some(page.to_owned());
    }
    let mut parts: Vec<&str> = page.split('/').collect();
    parts.pop();
    for part in target.split('/') {
        match part {
            "" | "." => {}
            ".." => {
                parts.pop()?;
            }
            name => parts.push(name),
        }
    }
    Some(parts.join("/"))
}
