//! Names that programs and operators rely on: commands, flags, settings, policy fields, metrics with their labels,
//! error codes, and the gRPC API. They are read from the reference pages, which are generated, and from `proto/`.

use std::collections::BTreeSet;

use crate::checks::Tree;

/// The names of all released versions, in the form of [`names`]. A release only adds to them.
pub(crate) const RELEASED: &str = "tests/released/names.txt";

/// Columns of the reference tables that hold names. The others hold texts and defaults, which may change.
const NAME_COLUMNS: &[&str] = &["setting", "field", "metric", "labels", "code", "flag", "environment", "values"];

/// Reference pages that list names for users.
const PAGES: &[&str] = &["cli", "configuration", "errors/README", "gateway", "metrics", "policies"];

fn is_source(path: &str) -> bool {
    let page = path.strip_prefix("docs/reference/").and_then(|path| path.strip_suffix(".md"));
    path.starts_with("proto/holdfast/") || page.is_some_and(|page| PAGES.contains(&page))
}

/// Returns the names that the repository defines, one a line: file, command or section, and name.
pub(crate) fn names(tree: &Tree) -> BTreeSet<String> {
    let sources = tree.iter().filter(|(path, _)| is_source(path));
    sources
        .flat_map(|(path, text)| {
            let found = if path.ends_with(".proto") { declarations(text) } else { documented(text) };
            found.into_iter().map(move |name| format!("{path} {name}"))
        })
        .collect()
}

/// Returns a line for each released name that is gone.
pub(crate) fn missing(tree: &Tree) -> Vec<String> {
    let now = names(tree);
    let gone = released(tree).filter(|name| !now.contains(*name));
    gone.map(|name| format!("{name}: is in {RELEASED}, so programs may use it. Keep it beside the new name")).collect()
}

/// Returns the file of released names with those of this version.
pub(crate) fn with_this_release(tree: &Tree) -> String {
    let mut all = names(tree);
    all.extend(released(tree).map(str::to_owned));
    all.into_iter().map(|name| name + "\n").collect()
}

fn released(tree: &Tree) -> impl Iterator<Item = &str> {
    tree.get(RELEASED).into_iter().flat_map(|text| text.lines())
}

/// Parts of a line in backticks.
fn quoted(line: &str) -> impl Iterator<Item = &str> {
    line.split('`').skip(1).step_by(2)
}

fn in_section(section: &str, name: &str) -> String {
    format!("{section} {name}").trim_start().to_owned()
}

/// Names of a reference page: cells of its tables, and flags of the commands.
fn documented(page: &str) -> Vec<String> {
    let (mut section, mut columns, mut found) = (String::new(), Vec::new(), Vec::new());
    for line in page.lines() {
        let words = line.trim_start();
        if line.starts_with('#') {
            section = quoted(line).collect::<Vec<_>>().join(" ");
            if section.starts_with("holdfast") {
                found.push(section.clone());
            }
        } else if line.starts_with('|') {
            let cells: Vec<&str> = line.trim_matches('|').split(" | ").map(str::trim).collect();
            if columns.is_empty() {
                columns = cells;
                continue;
            }
            let named = columns.iter().zip(&cells).filter(|(column, _)| NAME_COLUMNS.contains(*column));
            for (_, cell) in named {
                let code = cell.strip_prefix('[').and_then(|link| link.split(']').next());
                found.extend(quoted(cell).chain(code).map(|name| in_section(&section, name)));
            }
            continue;
        } else if line.starts_with("[Common flags]") {
            found.extend(quoted(line).map(|flag| in_section(&section, flag)));
        } else if section.starts_with("holdfast") && words.starts_with('-') {
            let is_name = |word: &&str| word.chars().all(|c| c == '-' || c.is_ascii_alphanumeric());
            let flags = words.split([',', ' ', '=', '[']).take_while(|word| word.starts_with('-') || word.is_empty());
            let flags = flags.filter(|word| word.len() > 1).filter(is_name);
            found.extend(flags.map(|flag| in_section(&section, flag)));
        }
        columns.clear();
    }
    found
}

/// Declarations of a protobuf file: methods, and fields with type and number.
fn declarations(file: &str) -> Vec<String> {
    let (mut scopes, mut found) = (Vec::new(), Vec::new());
    let code: String = file.lines().filter_map(|line| line.split("//").next()).collect::<Vec<_>>().join(" ");
    for statement in code.split_inclusive([';', '{', '}']) {
        let words = statement.trim_end_matches([';', '{', '}']).split_whitespace().collect::<Vec<_>>().join(" ");
        if statement.ends_with('{') {
            // Members of a oneof belong to the message.
            scopes.push(words.split(' ').next_back().filter(|_| !words.starts_with("oneof")).map(str::to_owned));
        } else if statement.ends_with('}') {
            scopes.pop();
        }
        let is_declaration = words.starts_with("rpc ") || words.contains(" = ");
        if is_declaration && !scopes.is_empty() && !words.starts_with("option ") {
            let scope: Vec<&str> = scopes.iter().flatten().map(String::as_str).collect();
            found.push(format!("{}: {words}", scope.join(".")));
        }
    }
    found
}
