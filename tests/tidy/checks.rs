//! The checks: pure functions from source texts to findings. Each finding is `file:line: what: what to do`.

use std::collections::{BTreeMap, BTreeSet};

use crate::layers::Module;
use crate::source::{
    absolute, children_folder, code, declared_modules, is_root, module_of, paths, starts, test_modules, tokens,
    without_tests,
};
use crate::tables::{FOLDERS, FOREIGN, IMPURE_PATHS, IMPURE_WORDS, MACHINE_PATHS, MARKS, MAX_LINES, PURE_ELSEWHERE};
use crate::text::{addresses, contains_word, has_anchor, lines_with, links, resolve, without_urls};

/// The texts of the repository's files, by relative path.
pub(crate) type Tree = BTreeMap<String, String>;

pub(crate) fn imports(path: &str, text: &str) -> Vec<String> {
    let Some((module, from)) = module_of(path).zip(Module::of_file(path)) else { return Vec::new() };
    let finding = |(line, used): (usize, Vec<String>)| {
        let used = absolute(&used, &module)?;
        let Some(to) = Module::at(&used) else {
            let first = used.first()?;
            let Module { folder, name, .. } = Module::all().find(|module| module.name == first)?;
            return Some(format!("{path}:{line}: `crate::{name}` is a former path: write `crate::{folder}::{name}`"));
        };
        (!from.may_import(to)).then(|| {
            format!(
                "{path}:{line}: `{}` uses `{}`, which is not below it or not pure: move the code to the folder it belongs \
                 to, or hand the value in (docs/ARCHITECTURE.md, the module map)",
                from.name, to.name
            )
        })
    };
    // In the tests at the end of a file, this path is the file itself.
    paths(&tokens(&code(text))).into_iter().filter(|(_, used)| used != &["super", "*"]).filter_map(finding).collect()
}

pub(crate) fn unknown_module(path: &str) -> Vec<String> {
    let is_root = path == "src/main.rs" || FOLDERS.iter().any(|(folder, _)| path == format!("src/{folder}/mod.rs"));
    match !is_root && module_of(path).is_some_and(|module| Module::at(&module).is_none()) {
        true => vec![format!(
            "{path}:1: its module has no layer: give it one in tests/tidy/tables.rs and docs/ARCHITECTURE.md"
        )],
        false => Vec::new(),
    }
}

pub(crate) fn purity(path: &str, text: &str) -> Vec<String> {
    let inside = Module::of_file(path).filter(|module| module.is_pure()).map(|module| module.name);
    let Some(pure) = inside.or_else(|| PURE_ELSEWHERE.iter().copied().find(|place| path.starts_with(place))) else {
        return Vec::new();
    };
    let tokens = tokens(&code(without_tests(text)));
    let words = tokens.iter().filter(|(_, token)| IMPURE_WORDS.contains(&token.as_str())).cloned();
    let named = paths(&tokens).into_iter().filter(|(_, used)| IMPURE_PATHS.iter().any(|impure| starts(used, impure)));
    words
        .chain(named.map(|(line, used)| (line, used.join("::"))))
        .map(|(line, what)| {
            format!(
                "{path}:{line}: `{what}` in `{pure}`, which is pure: let the caller hand the value in, in a fixed order"
            )
        })
        .collect()
}

pub(crate) fn foreign(path: &str, text: &str) -> Vec<String> {
    let Some(Module { name: from, .. }) = Module::of_file(path) else { return Vec::new() };
    let mut found = Vec::new();
    for (line, used) in paths(&tokens(&code(text))).into_iter().filter(|(_, used)| used.len() > 1) {
        for (name, modules) in FOREIGN {
            if starts(&used, name) && !modules.contains(&from) {
                found.push(format!("{path}:{line}: `{name}` in `{from}`; only {} may use it", modules.join(", ")));
            }
        }
    }
    found
}

pub(crate) fn marks(path: &str, text: &str) -> Vec<String> {
    let mut found = Vec::new();
    for mark in MARKS {
        for (number, _) in lines_with(text, mark).filter(|(_, line)| contains_word(line, mark)) {
            found.push(format!("{path}:{number}: \"{mark}\": finish it, or file an issue and take the mark out"));
        }
    }
    found
}

pub(crate) fn machine_paths(path: &str, text: &str, ours: &[String]) -> Vec<String> {
    let mut found = Vec::new();
    for place in MACHINE_PATHS.iter().copied().chain(ours.iter().map(String::as_str)) {
        for (number, _) in lines_with(text, place).filter(|(_, line)| contains_word(&without_urls(line), place)) {
            found.push(format!(
                "{path}:{number}: \"{place}\" exists on one machine only: make the path relative, or a setting"
            ));
        }
    }
    found
}

pub(crate) fn too_long(path: &str, text: &str) -> Vec<String> {
    let lines = text.lines().count();
    match lines > MAX_LINES {
        true => vec![format!("{path}:{lines}: {lines} lines, over {MAX_LINES}: split it by what its parts are for")],
        false => Vec::new(),
    }
}

pub(crate) fn undocumented(path: &str, text: &str) -> Vec<String> {
    match text.lines().next().is_some_and(|line| line.starts_with("//! ")) {
        true => Vec::new(),
        false => vec![format!("{path}:1: no `//!` on the first line: say what the file is for")],
    }
}

pub(crate) fn dead_files(tree: &Tree) -> Vec<String> {
    let roots = tree.keys().filter(|path| path.ends_with(".rs") && is_root(path)).cloned().collect();
    let reached = reachable(tree, roots);
    let dead = tree.keys().filter(|path| path.ends_with(".rs") && !reached.contains(*path));
    dead.map(|path| format!("{path}:1: no `mod` line leads here, so it is not compiled: add one, or delete the file"))
        .collect()
}

/// Files that are compiled for unit tests only, with the modules that they declare.
pub(crate) fn test_only(tree: &Tree) -> BTreeSet<String> {
    let declare = |(path, text): (&String, &String)| children(tree, path, &test_modules(text));
    let roots = tree.iter().filter(|(path, _)| path.ends_with(".rs")).flat_map(declare).collect();
    reachable(tree, roots)
}

fn reachable(tree: &Tree, mut open: Vec<String>) -> BTreeSet<String> {
    let mut reached = BTreeSet::new();
    while let Some(path) = open.pop() {
        let declared = tree.get(&path).map(|text| declared_modules(text)).unwrap_or_default();
        open.extend(children(tree, &path, &declared));
        reached.insert(path);
    }
    reached
}

/// The files of the modules that a file declares.
fn children(tree: &Tree, path: &str, names: &[String]) -> Vec<String> {
    let folder = children_folder(path);
    let places = names.iter().flat_map(|name| [format!("{folder}{name}.rs"), format!("{folder}{name}/mod.rs")]);
    places.filter(|place| tree.contains_key(place)).collect()
}

pub(crate) fn broken_links(path: &str, text: &str, tree: &Tree) -> Vec<String> {
    let mut found = Vec::new();
    for (number, target) in links(text) {
        let (file, anchor) = target.split_once('#').unwrap_or((&target, ""));
        let Some(resolved) = resolve(path, file) else {
            found.push(format!("{path}:{number}: the link {target} leaves the repository"));
            continue;
        };
        let folder = format!("{}/", resolved.trim_end_matches('/'));
        match tree.get(&resolved) {
            Some(page) if !anchor.is_empty() && !has_anchor(page, anchor) => {
                found.push(format!("{path}:{number}: {resolved} has no heading #{anchor}"));
            }
            Some(_) => {}
            None if tree.keys().any(|known| known.starts_with(&folder)) => {}
            None => found.push(format!("{path}:{number}: the link {target} leads nowhere ({resolved} does not exist)")),
        }
    }
    found
}

/// Finds addresses in the manual whose page or heading does not exist.
pub(crate) fn broken_mentions(path: &str, text: &str, tree: &Tree) -> Vec<String> {
    let broken = addresses(text).filter(|(_, address)| !exists(address, tree));
    broken.map(|(number, address)| format!("{path}:{number}: names {address}, which does not exist")).collect()
}

/// Whether the page of an address exists, and its anchor if it has one.
fn exists(address: &str, tree: &Tree) -> bool {
    let (page, anchor) = address.split_once('#').unwrap_or((address, ""));
    tree.get(page).is_some_and(|page| anchor.is_empty() || has_anchor(page, anchor))
}
