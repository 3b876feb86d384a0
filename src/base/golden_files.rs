//! Generated files in the repository: tests compare them with the current output, and `REWRITE=1` writes them.

use std::path::{Path, PathBuf};

use anyhow::Context as _;

/// Reads a file of the repository. With `include_str!`, every edit of a page would compile all unit tests again.
pub(crate) fn read(path: &str) -> anyhow::Result<String> {
    std::fs::read_to_string(in_repository(path)).with_context(|| format!("reading {path}"))
}

/// Compares a file of the repository with the expected text, or writes it if `REWRITE` is set.
pub(crate) fn check(path: &str, expected: &str) -> anyhow::Result<()> {
    let file = in_repository(path);
    if std::env::var_os("REWRITE").is_some() {
        return std::fs::write(&file, expected).with_context(|| format!("writing {path}"));
    }
    let found =
        std::fs::read_to_string(&file).with_context(|| format!("{path} is missing: run this test with REWRITE=1"))?;
    let different = found.lines().zip(expected.lines()).position(|(found, expected)| found != expected);
    let line = different.unwrap_or_else(|| found.lines().count().min(expected.lines().count())) + 1;
    anyhow::ensure!(
        found == expected,
        "{path} is outdated from line {line} on: run this test with REWRITE=1, and review the diff"
    );
    Ok(())
}

fn in_repository(path: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join(path)
}
