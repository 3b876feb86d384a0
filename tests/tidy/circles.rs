//! Finds files of one module that import each other in a circle.

use std::collections::{BTreeMap, BTreeSet};

use crate::checks::Tree;
use crate::source::{code, module_of, paths, tokens, without_tests};

/// The files that each file imports, by module path.
type Imports = BTreeMap<Vec<String>, BTreeSet<Vec<String>>>;

/// Returns one circle of each of these top-level modules that has any.
pub(crate) fn find(tree: &Tree, modules: &[&str]) -> Vec<String> {
    modules.iter().filter_map(|module| circle_in(&imports(tree, module))).collect()
}

fn imports(tree: &Tree, top: &str) -> Imports {
    let of_module = |path: &str| module_of(path).filter(|module| module.first().is_some_and(|first| first == top));
    let files: BTreeMap<Vec<String>, &str> =
        tree.iter().filter_map(|(path, text)| Some((of_module(path)?, text.as_str()))).collect();
    let target = |used: &[String], from: &Vec<String>| {
        let full = match used.first().map(String::as_str) {
            Some("crate") => used.get(1..)?.to_vec(),
            Some("self") => [from, used.get(1..)?].concat(),
            // Alone, the word is the visibility `pub(super)`, which imports nothing.
            Some("super") if used.len() > 1 => {
                let up = used.iter().take_while(|part| *part == "super").count();
                [from.get(..from.len().checked_sub(up)?)?, used.get(up..)?].concat()
            }
            Some(_) | None => return None,
        };
        // The longest part that is a file: the rest names an item in it.
        let named = (1..=full.len()).rev().find_map(|length| files.get_key_value(full.get(..length)?));
        named.map(|(module, _)| module.clone()).filter(|module| module != from)
    };
    let imports_of = |(module, text): (&Vec<String>, &&str)| {
        let used = paths(&tokens(&code(without_tests(text))));
        (module.clone(), used.iter().filter_map(|(_, used)| target(used, module)).collect())
    };
    files.iter().map(imports_of).collect()
}

/// Removes files that import no remaining one until none is left, or only circles and what leads to them.
fn circle_in(imports: &Imports) -> Option<String> {
    let mut left = imports.clone();
    loop {
        let names: BTreeSet<Vec<String>> = left.keys().cloned().collect();
        left.retain(|_, used| used.iter().any(|one| names.contains(one)));
        if left.len() == names.len() {
            break;
        }
    }
    let mut path = vec![left.keys().next()?.clone()];
    loop {
        let next = left.get(path.last()?)?.iter().find(|one| left.contains_key(*one))?.clone();
        let start = path.iter().position(|one| *one == next);
        path.push(next);
        if let Some(start) = start {
            let names: Vec<String> = path.get(start..)?.iter().map(|module| module.join("::")).collect();
            return Some(format!(
                "src: {}: these files import each other in a circle: move what they share into one below them",
                names.join(" -> ")
            ));
        }
    }
}
