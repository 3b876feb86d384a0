//! Follows a `$ref` within the document, or into another file. Other files are only read, and no URL is fetched.

use std::collections::btree_map::{BTreeMap, Entry};
use std::path::{Path, PathBuf};

use anyhow::{Context as _, bail, ensure};
use percent_encoding::percent_decode_str;
use serde_json::Value;

use super::additions::with;
use super::pointers;
use super::source::Source;
use crate::base::{files, limits};

/// Finds what references stand for.
pub(super) struct Resolver<'a> {
    document: &'a Value,
    /// The folder that the document's references are relative to.
    folder: &'a Path,
    files: BTreeMap<PathBuf, Value>,
}

/// The end of a chain of references.
pub(super) struct Resolved {
    pub(super) value: Value,
    /// The description beside the first reference that has one. It takes the place of the target's own.
    pub(super) description: Option<Value>,
    /// The reference that leads into another file.
    external: Option<String>,
}

/// The text of a value's `$ref`.
pub(super) fn reference_of(value: &Value) -> Option<&str> {
    value.get("$ref")?.as_str()
}

/// How to get rid of a reference that cannot stay.
pub(super) fn how_to_bundle(reference: &str) -> &'static str {
    match reference.starts_with('#') {
        true => "write its target in its place",
        false => {
            "bundle the document into one file, as with `npx @redocly/cli bundle FILE -o bundled.yaml`, and pass that"
        }
    }
}

impl<'a> Resolver<'a> {
    pub(super) const fn new(document: &'a Value, folder: &'a Path) -> Self {
        Self { document, folder, files: BTreeMap::new() }
    }

    /// Returns the value itself if it is no reference.
    ///
    /// # Errors
    /// If a target cannot be read, or the references form a circle.
    pub(super) fn resolve(&mut self, value: &Value) -> anyhow::Result<Resolved> {
        let mut found = Resolved { value: value.clone(), description: None, external: None };
        let mut file: Option<PathBuf> = None;
        for _ in 0..=limits::MAX_OPENAPI_REFERENCES {
            let Some(reference) = reference_of(&found.value).map(str::to_owned) else { return Ok(found) };
            found.description = found.description.or_else(|| found.value.get("description").cloned());
            let (name, fragment) = reference.split_once('#').unwrap_or((&reference, ""));
            if !name.is_empty() {
                ensure!(!name.contains("://"), "{reference:?} is a URL: {}", how_to_bundle(&reference));
                let folder = file.as_deref().and_then(Path::parent).unwrap_or(self.folder);
                file = Some(folder.join(&*percent_decode_str(name).decode_utf8_lossy()));
                found.external.get_or_insert_with(|| reference.clone());
            }
            let root = match &file {
                Some(path) => self.read(path).with_context(|| {
                    format!("cannot follow {reference:?}: correct it, or {}", how_to_bundle(&reference))
                })?,
                None => self.document,
            };
            let target = root.pointer(&percent_decode_str(fragment).decode_utf8_lossy());
            found.value = target.with_context(|| format!("{reference:?} leads nowhere: correct it"))?.clone();
        }
        bail!("its references form a circle: remove one")
    }

    fn read(&mut self, path: &Path) -> anyhow::Result<&Value> {
        Ok(match self.files.entry(path.to_owned()) {
            Entry::Occupied(known) => known.into_mut(),
            Entry::Vacant(new) => {
                // Reading a pipe or a terminal would wait for ever.
                ensure!(path.is_file(), "{} is no file", path.display());
                let text = files::read_text(path, limits::MAX_REWRITTEN_OPENAPI_BYTES)?;
                new.insert(Source::parse(&text)?.value().clone())
            }
        })
    }
}

impl Resolved {
    /// The value that can stand in the document in place of the reference.
    ///
    /// # Errors
    /// If it is from another file and has references: in the document they would lead elsewhere.
    pub(super) fn into_copy(self) -> anyhow::Result<Value> {
        if let Some(reference) = self.external.filter(|_| !pointers::references(&self.value).is_empty()) {
            bail!("{reference:?} has to change, and is in another file: {}", how_to_bundle(&reference));
        }
        Ok(match self.description {
            Some(description) => with(self.value, "description", description),
            None => self.value,
        })
    }
}
