//! Finds the patterns that may overlap with another one. A set has thousands, and comparing all pairs would take seconds
//! on every node that parses it.

use std::collections::BTreeMap;

use crate::rules::policy::pattern::Pattern;

/// Positions of patterns in a list, by their segments before any `*`.
#[derive(Debug, Default)]
pub(super) struct PathTree<'a> {
    ending_here: Vec<usize>,
    /// By the next segment; `None` if that has a parameter.
    longer: BTreeMap<Option<&'a str>, Self>,
}

impl<'a> PathTree<'a> {
    pub(super) fn build(patterns: impl Iterator<Item = &'a Pattern>) -> Self {
        let mut root = Self::default();
        for (place, pattern) in patterns.enumerate() {
            let node = pattern.leading_segments().fold(&mut root, |node, next| node.longer.entry(next).or_default());
            node.ending_here.push(place);
        }
        root
    }

    /// Returns the positions of the patterns that have no other text than this one in any segment, in their order.
    pub(super) fn candidates(&self, pattern: &'a Pattern) -> Vec<usize> {
        let (mut level, mut found) = (vec![self], Vec::new());
        let mut segments = pattern.leading_segments().fuse();
        while !level.is_empty() {
            found.extend(level.iter().flat_map(|node| &node.ending_here));
            let branches = level.iter().map(|&node| &node.longer);
            level = match segments.next().flatten() {
                Some(text) => branches.flat_map(|by| [by.get(&Some(text)), by.get(&None)]).flatten().collect(),
                None => branches.flat_map(BTreeMap::values).collect(),
            };
        }
        found.sort_unstable();
        found
    }
}
