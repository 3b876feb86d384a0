//! A minimal reader of Rust: blanks comments and literals, and finds paths and `mod` lines. It does not support macros,
//! `#[path]`, and other syntax that this project does not use.

use crate::text::{lines_with, numbered};

/// The module path of a file in `src/`: `src/region/calls.rs` is `["region", "calls"]`.
pub(crate) fn module_of(path: &str) -> Option<Vec<String>> {
    let inside = path.strip_prefix("src/")?.strip_suffix(".rs")?;
    let inside = inside.strip_suffix("/mod").unwrap_or(inside);
    (inside != "lib").then(|| inside.split('/').map(str::to_owned).collect())
}

/// The path from the root of this crate, for a path that is used in `module` and may lead out of it.
pub(crate) fn absolute(used: &[String], module: &[String]) -> Option<Vec<String>> {
    match used.first().map(String::as_str) {
        Some("crate" | "holdfast") => Some(used.get(1..)?.to_vec()),
        Some("super") => {
            let up = used.iter().take_while(|part| *part == "super").count();
            Some([module.get(..module.len().checked_sub(up)?)?, used.get(up..)?].concat())
        }
        Some(_) | None => None,
    }
}

/// Whether a path begins with another. A single name does not count: it may be a variable.
pub(crate) fn starts(used: &[String], prefix: &str) -> bool {
    used.len() > 1 && prefix.split("::").enumerate().all(|(at, part)| used.get(at).is_some_and(|used| used == part))
}

/// The text before its unit tests.
pub(crate) fn without_tests(text: &str) -> &str {
    text.split_once("\n#[cfg(test)]\nmod tests").map_or(text, |(code, _)| code)
}

/// The text with comments and literals replaced by spaces. Line numbers stay the same.
pub(crate) fn code(text: &str) -> String {
    let chars: Vec<char> = text.chars().collect();
    let mut out = String::with_capacity(text.len());
    let mut at = 0;
    while let Some(here) = chars.get(at) {
        let end = literal_end(&chars, at).unwrap_or(at);
        if end == at {
            out.push(*here);
            at += 1;
            continue;
        }
        out.extend(chars.iter().take(end).skip(at).map(|c| if *c == '\n' { '\n' } else { ' ' }));
        at = end;
    }
    out
}

/// The end of the comment or literal that begins at `at`, if there is one.
fn literal_end(chars: &[char], at: usize) -> Option<usize> {
    let peek = |offset: usize| chars.get(at + offset).copied().unwrap_or('\0');
    let after_word = at.checked_sub(1).and_then(|before| chars.get(before)).is_some_and(|c| is_word(*c));
    match (peek(0), peek(1)) {
        ('/', '/') => Some((at..chars.len()).find(|i| chars.get(*i) == Some(&'\n')).unwrap_or(chars.len())),
        ('/', '*') => Some(block_end(chars, at)),
        ('"', _) => Some(quoted_end(chars, at + 1, '"')),
        ('r', '"' | '#') if !after_word || chars.get(at - 1) == Some(&'b') => raw_end(chars, at + 1),
        ('\'', '\\') => Some(quoted_end(chars, at + 1, '\'')),
        ('\'', _) if peek(2) == '\'' => Some(at + 3),
        (_, _) => None,
    }
}

fn block_end(chars: &[char], start: usize) -> usize {
    let (mut depth, mut at) = (0, start);
    while at < chars.len() {
        match (chars.get(at), chars.get(at + 1)) {
            (Some('/'), Some('*')) => (depth, at) = (depth + 1, at + 2),
            (Some('*'), Some('/')) if depth == 1 => return at + 2,
            (Some('*'), Some('/')) => (depth, at) = (depth - 1, at + 2),
            (_, _) => at += 1,
        }
    }
    chars.len()
}

fn quoted_end(chars: &[char], start: usize, quote: char) -> usize {
    let mut at = start;
    while let Some(c) = chars.get(at) {
        match c {
            '\\' => at += 2,
            c if *c == quote => return at + 1,
            _ => at += 1,
        }
    }
    chars.len()
}

fn raw_end(chars: &[char], start: usize) -> Option<usize> {
    let hashes = chars.iter().skip(start).take_while(|c| **c == '#').count();
    if chars.get(start + hashes) != Some(&'"') {
        return None;
    }
    let closes = |at: usize| chars.get(at) == Some(&'"') && (1..=hashes).all(|i| chars.get(at + i) == Some(&'#'));
    Some((start + hashes + 1..chars.len()).find(|at| closes(*at)).map_or(chars.len(), |at| at + hashes + 1))
}

pub(crate) fn is_word(c: char) -> bool {
    c.is_alphanumeric() || c == '_'
}

/// Splits code into words, `::` and single other characters, each with its line number.
pub(crate) fn tokens(code: &str) -> Vec<(usize, String)> {
    let mut out: Vec<(usize, String)> = Vec::new();
    for (number, line) in numbered(code) {
        let mut rest = line.trim_start();
        while let Some(first) = rest.chars().next() {
            let length = match first {
                c if is_word(c) => rest.find(|c| !is_word(c)).unwrap_or(rest.len()),
                ':' if rest.starts_with("::") => 2,
                c => c.len_utf8(),
            };
            let (token, after) = rest.split_at(length);
            out.push((number, token.to_owned()));
            rest = after.trim_start();
        }
    }
    out
}

/// All paths in the tokens, with groups (`a::{b, c::d}`) expanded.
pub(crate) fn paths(tokens: &[(usize, String)]) -> Vec<(usize, Vec<String>)> {
    let mut out = Vec::new();
    let mut at = 0;
    while at < tokens.len() {
        at = path_at(tokens, at, &[], &mut out).max(at + 1);
    }
    out
}

fn path_at(tokens: &[(usize, String)], start: usize, prefix: &[String], out: &mut Vec<(usize, Vec<String>)>) -> usize {
    let token = |at: usize| tokens.get(at).map_or("", |(_, token)| token.as_str());
    let (mut at, mut path) = (start, prefix.to_vec());
    while token(at).starts_with(is_word) || token(at) == "*" {
        path.push(token(at).to_owned());
        at += 1;
        if token(at) != "::" {
            break;
        }
        at += 1;
    }
    if token(at) == "{" && at > start && token(at - 1) == "::" {
        at += 1;
        while at < tokens.len() && token(at) != "}" {
            at = path_at(tokens, at, &path, out).max(at + 1);
        }
        return at + 1;
    }
    if path.len() == 1 && prefix.is_empty() && start.checked_sub(1).is_some_and(|before| token(before) == "use") {
        path.push("self".to_owned());
    }
    if path.len() > prefix.len() {
        out.push((tokens.get(start).map_or(0, |(line, _)| *line), path));
    }
    at
}

/// Modules that are declared by `mod name;`.
pub(crate) fn declared_modules(text: &str) -> Vec<String> {
    let tokens = tokens(&code(until_last_module(text)));
    let names = tokens.windows(3).filter_map(|three| match three {
        [(_, keyword), (_, name), (_, end)] if keyword == "mod" && end == ";" => Some(name.clone()),
        _ => None,
    });
    names.collect()
}

/// Modules that are declared by `#[cfg(test)] mod name;`, also with `pub(crate)`.
pub(crate) fn test_modules(text: &str) -> Vec<String> {
    let code: String = code(until_last_module(text)).split_whitespace().collect();
    let name = |item: &str| {
        let (name, _) = item.trim_start_matches("pub(crate)").strip_prefix("mod")?.split_once(';')?;
        name.chars().all(is_word).then(|| name.to_owned())
    };
    code.split("#[cfg(test)]").skip(1).filter_map(name).collect()
}

/// The text up to the last line that may declare a module. Most files have none, and need not be parsed.
fn until_last_module(text: &str) -> &str {
    let last = lines_with(text, "mod ").filter(|(_, line)| line.contains(';')).last();
    let lines = text.split_inclusive('\n').take(last.map_or(0, |(number, _)| number));
    text.split_at(lines.map(str::len).sum()).0
}

/// Whether cargo compiles the file as the root of a crate, without a `mod` line.
pub(crate) fn is_root(path: &str) -> bool {
    let (folder, file) = path.rsplit_once('/').unwrap_or(("", path));
    let target_folder = match folder.rsplit('/').next() {
        Some("tests" | "benches" | "examples") => !folder.split('/').any(|part| part == "src"),
        Some("bin") => folder.ends_with("src/bin"),
        Some(_) | None => false,
    };
    target_folder || matches!(file, "lib.rs" | "main.rs" | "build.rs")
}

/// The folder of a file's child modules.
pub(crate) fn children_folder(path: &str) -> String {
    let stem = path.strip_suffix(".rs").unwrap_or(path);
    let (folder, file) = stem.rsplit_once('/').map_or(("", stem), |(folder, file)| (folder, file));
    let folder = if folder.is_empty() { String::new() } else { format!("{folder}/") };
    match is_root(path) || file == "mod" {
        true => folder,
        false => format!("{folder}{file}/"),
    }
}
