//! The place of each module in the order of [`FOLDERS`].

use crate::source::module_of;
use crate::tables::{BASE, FOLDERS, PURE};

/// A module of the table.
#[derive(Clone, Copy, PartialEq)]
pub(crate) struct Module {
    pub(crate) folder: &'static str,
    pub(crate) name: &'static str,
    /// Counted from the top, through all folders.
    layer: usize,
}

impl Module {
    pub(crate) fn all() -> impl Iterator<Item = Self> {
        let layers = FOLDERS.iter().flat_map(|(folder, layers)| layers.iter().map(move |names| (*folder, *names)));
        layers
            .enumerate()
            .flat_map(|(layer, (folder, names))| names.iter().map(move |name| Self { folder, name, layer }))
    }

    /// The module that a path from the root of the crate leads into.
    pub(crate) fn at(path: &[String]) -> Option<Self> {
        let folder = path.first()?;
        let named = |name: &String| Self::all().find(|module| module.folder == folder && module.name == name);
        path.get(1).and_then(named).or_else(|| named(folder))
    }

    pub(crate) fn of_file(file: &str) -> Option<Self> {
        Self::at(&module_of(file)?)
    }

    pub(crate) fn is_pure(self) -> bool {
        PURE.contains(&self.folder) || PURE.contains(&self.name)
    }

    pub(crate) fn may_import(self, other: Self) -> bool {
        let is_beside = self.layer == other.layer && (self == other || self.folder == BASE);
        (self.layer < other.layer || is_beside) && (other.is_pure() || !self.is_pure())
    }
}
