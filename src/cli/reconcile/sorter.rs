//! Sorts more values than fit into memory: sorted runs go to temporary files, and are merged when they are read.
//!
//! The files have no names, so they vanish however the process ends.

use std::cmp::Reverse;
use std::collections::BinaryHeap;
use std::fs::File;
use std::io::{BufRead as _, BufReader, BufWriter, Seek as _, Write as _};
use std::marker::PhantomData;
use std::ops::Range;

use anyhow::{Context as _, ensure};
use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::base::limits;

/// The context of a failure to write a temporary file.
pub(super) const NO_ROOM: &str = "cannot write a temporary file: set TMPDIR to a directory with more room";

/// Collects values under keys of visible ASCII. Each is kept as a line: the key, a space, and the value in JSON.
pub(super) struct Sorter<T> {
    run_bytes: usize,
    text: Vec<u8>,
    lines: Vec<Range<usize>>,
    runs: Vec<BufReader<File>>,
    values: PhantomData<T>,
}

/// Returns keys and values, ordered by key and then by the JSON of the value.
pub(super) struct Sorted<T> {
    runs: Vec<BufReader<File>>,
    /// The next line of each run that has one, with the number of the run.
    heads: BinaryHeap<Reverse<(String, usize)>>,
    values: PhantomData<T>,
}

impl<T: Serialize + DeserializeOwned> Sorter<T> {
    /// A sorter that keeps about `run_bytes` in memory.
    pub(super) const fn new(run_bytes: usize) -> Self {
        Self { run_bytes, text: Vec::new(), lines: Vec::new(), runs: Vec::new(), values: PhantomData }
    }

    /// Adds a value.
    pub(super) fn push(&mut self, key: &str, value: &T) -> anyhow::Result<()> {
        let start = self.text.len();
        write!(self.text, "{key} ")?;
        serde_json::to_writer(&mut self.text, value)?;
        self.text.push(b'\n');
        self.lines.push(start..self.text.len());
        if self.text.len() + size_of_val(self.lines.as_slice()) >= self.run_bytes {
            self.spill()?;
        }
        Ok(())
    }

    /// Frees the memory, and begins to merge.
    pub(super) fn finish(mut self) -> anyhow::Result<Sorted<T>> {
        self.spill()?;
        let mut sorted = Sorted { runs: self.runs, heads: BinaryHeap::new(), values: PhantomData };
        for run in 0..sorted.runs.len() {
            sorted.advance(run, String::new())?;
        }
        Ok(sorted)
    }

    fn spill(&mut self) -> anyhow::Result<()> {
        ensure!(self.runs.len() < limits::MAX_SORTED_RUNS, "there is too much to sort: reconcile a shorter period");
        let bytes = |line: &Range<usize>| self.text.get(line.clone()).unwrap_or_default();
        self.lines.sort_unstable_by_key(bytes);
        let mut write = || {
            let mut file = BufWriter::new(tempfile::tempfile()?);
            self.lines.drain(..).try_for_each(|line| file.write_all(bytes(&line)))?;
            let mut file = file.into_inner()?;
            file.rewind().map(|()| file)
        };
        self.runs.push(BufReader::new(write().context(NO_ROOM)?));
        self.text.clear();
        Ok(())
    }
}

impl<T: DeserializeOwned> Sorted<T> {
    /// The next key and value. `None` after the last.
    pub(super) fn pop(&mut self) -> anyhow::Result<Option<(String, T)>> {
        let Some(Reverse((line, run))) = self.heads.pop() else { return Ok(None) };
        let (key, value) = line.split_once(' ').context("a temporary file is damaged")?;
        let entry = (key.to_owned(), serde_json::from_str(value)?);
        self.advance(run, line)?;
        Ok(Some(entry))
    }

    /// The key that `pop` returns next.
    pub(super) fn next_key(&self) -> Option<&str> {
        self.heads.peek().and_then(|Reverse((line, _))| line.split(' ').next())
    }

    fn advance(&mut self, run: usize, mut line: String) -> anyhow::Result<()> {
        line.clear();
        if let Some(reader) = self.runs.get_mut(run)
            && reader.read_line(&mut line).context("cannot read a temporary file")? > 0
        {
            self.heads.push(Reverse((line, run)));
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn the_number_of_runs_is_limited() {
        let mut sorter = Sorter::new(1);
        let pushed = (0..=limits::MAX_SORTED_RUNS).try_for_each(|number| sorter.push("key", &number));
        assert!(pushed.unwrap_err().to_string().contains("too much to sort"));
    }

    proptest! {
        #![proptest_config(ProptestConfig { rng_seed: proptest::test_runner::RngSeed::Fixed(33), cases: 64, ..ProptestConfig::default() })]

        #[test]
        fn runs_of_any_size_are_merged_by_key(mut entries in prop::collection::vec(("[!a~]{1,3}", "(?s).{0,5}"), 0..60), run_bytes in 1..400_usize) {
            let mut sorter = Sorter::new(run_bytes);
            entries.iter().for_each(|(key, value)| sorter.push(key, value).unwrap());
            let mut sorted = sorter.finish().unwrap();
            let mut merged: Vec<(String, String)> = std::iter::from_fn(|| sorted.pop().unwrap()).collect();
            prop_assert!(merged.is_sorted_by_key(|(key, _)| key.clone()));
            merged.sort();
            entries.sort();
            prop_assert_eq!(merged, entries);
        }
    }
}
