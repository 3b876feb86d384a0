//! Checks the sources and the docs: imports between modules, purity, length of files, dead files, broken links, and
//! the names and addresses of released versions.
//!
//! [`tables`] has the rules, [`checks`] finds violations, and [`planted`] proves that each check can fail. The test
//! reads the repository that it was built in, and uses nothing of the library.

mod checks;
mod circles;
mod layers;
mod planted;
mod released;
mod source;
mod tables;
mod text;

use std::fs;
use std::path::Path;

use checks::Tree;
use tables::ACYCLIC;

/// Folders that are not part of the project.
const SKIPPED_FOLDERS: &[&str] = &[".git", "target", "node_modules"];
/// Folders with generated data.
const DATA_FOLDERS: &[&str] = &["golden", "vectors", "proptest-regressions"];
const PROSE_AND_CODE: &[&str] = &["rs", "md", "proto", "ts", "py", "go", "java", "sh", "toml", "yml", "yaml", "html"];

fn read_tree(root: &Path) -> Tree {
    let mut tree = Tree::new();
    let mut open = vec![root.to_owned()];
    while let Some(folder) = open.pop() {
        for entry in fs::read_dir(&folder).into_iter().flatten().flatten() {
            let (path, name) = (entry.path(), entry.file_name().to_string_lossy().into_owned());
            let Ok(inside) = path.strip_prefix(root) else { continue };
            let inside = inside.to_string_lossy().into_owned();
            if !path.is_dir() {
                // A binary file counts as empty: only its name matters.
                tree.insert(inside, fs::read_to_string(&path).unwrap_or_default());
            } else if !SKIPPED_FOLDERS.contains(&name.as_str()) {
                open.push(path);
            }
        }
    }
    tree
}

fn repository() -> Tree {
    let tree = read_tree(Path::new(env!("CARGO_MANIFEST_DIR")));
    assert!(tree.contains_key("src/lib.rs"), "no src/lib.rs: run it in the checkout that it was built in");
    tree
}

/// Written by scripts/rocksdb and not committed: it has a path of this machine.
const LOCAL: &str = ".cargo/rocksdb.toml";

/// Whether a file is written by hand, unlike generated data and `Cargo.lock`.
fn is_written(path: &str) -> bool {
    let in_data_folder = path.split('/').any(|part| DATA_FOLDERS.contains(&part));
    let extension = path.rsplit_once('.').map(|(_, extension)| extension);
    let by_name = matches!(path, "Makefile" | ".ci/run") || path.starts_with("scripts/");
    path != LOCAL
        && !in_data_folder
        && !path.ends_with(".pb.go")
        && (by_name || extension.is_some_and(|extension| PROSE_AND_CODE.contains(&extension)))
}

/// Runs a check on every file that `is_for` selects, and fails with its findings.
#[track_caller]
fn hold(is_for: fn(&str) -> bool, check: impl Fn(&str, &str) -> Vec<String>) {
    hold_on(&repository(), is_for, check);
}

/// Like [`hold`], for all Rust files except those that are compiled for unit tests only.
#[track_caller]
fn hold_in_production(check: impl Fn(&str, &str) -> Vec<String>) {
    let mut tree = repository();
    let test_only = checks::test_only(&tree);
    tree.retain(|path, _| !test_only.contains(path));
    hold_on(&tree, is_rust, check);
}

#[track_caller]
fn hold_on(tree: &Tree, is_for: fn(&str) -> bool, check: impl Fn(&str, &str) -> Vec<String>) {
    let files = tree.iter().filter(|(path, _)| is_written(path) && is_for(path));
    report(files.flat_map(|(path, text)| check(path, text)).collect());
}

#[track_caller]
fn report(found: Vec<String>) {
    assert!(found.is_empty(), "{} found:\n{}", found.len(), found.join("\n"));
}

fn is_rust(path: &str) -> bool {
    path.ends_with(".rs")
}

fn is_page(path: &str) -> bool {
    path.ends_with(".md")
}

fn any(_: &str) -> bool {
    true
}

#[test]
fn imports_run_one_way() {
    hold_in_production(|path, text| [checks::imports(path, text), checks::unknown_module(path)].concat());
}

#[test]
fn files_do_not_import_each_other_in_a_circle() {
    let mut tree = repository();
    let test_only = checks::test_only(&tree);
    tree.retain(|path, _| !test_only.contains(path));
    report(circles::find(&tree, ACYCLIC));
}

#[test]
fn pure_modules_are_pure() {
    hold_in_production(checks::purity);
}

#[test]
fn foreign_crates_stay_where_they_belong() {
    hold_in_production(checks::foreign);
}

#[test]
fn nothing_is_marked_unfinished() {
    hold(any, checks::marks);
}

#[test]
fn no_path_of_one_machine() {
    let deep = |path: &String| path.matches('/').count() > 1;
    let ours: Vec<String> = [Some(env!("CARGO_MANIFEST_DIR").to_owned()), std::env::var("HOME").ok()]
        .into_iter()
        .flatten()
        .filter(deep)
        .collect();
    hold(any, |path, text| checks::machine_paths(path, text, &ours));
}

#[test]
fn files_are_short() {
    hold(|path| is_rust(path) || path.ends_with(".go") || path.ends_with(".java"), checks::too_long);
}

#[test]
fn files_say_what_they_are_for() {
    // The names of test files say what they are for.
    let is_for = |path: &str| is_rust(path) && !path.ends_with("/tests.rs") && !path.contains("tests/it/");
    hold(is_for, checks::undocumented);
}

#[test]
fn no_file_is_dead() {
    report(checks::dead_files(&repository()));
}

#[test]
fn links_and_mentions_lead_somewhere() {
    let tree = repository();
    hold_on(&tree, is_page, |path, text| checks::broken_links(path, text, &tree));
    // The planted violations name pages that do not exist.
    hold_on(&tree, |path| path != "tests/tidy/planted.rs", |path, text| checks::broken_mentions(path, text, &tree));
}

#[test]
fn released_names_are_kept() {
    let tree = repository();
    assert!(tree.contains_key(released::RELEASED));
    report(released::missing(&tree));
    if std::env::var_os("RELEASE").is_some() {
        let file = Path::new(env!("CARGO_MANIFEST_DIR")).join(released::RELEASED);
        fs::write(file, released::with_this_release(&tree)).unwrap();
    }
}
