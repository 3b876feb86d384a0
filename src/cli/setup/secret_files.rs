//! Reads and writes the files of `holdfast setup`. No reader sees a file half written, or with wider permissions than
//! its final ones.

use std::fs::{File, Permissions};
use std::io::Write as _;
use std::os::unix::fs::{PermissionsExt as _, fchown};
use std::path::Path;

use anyhow::{Context as _, bail};
use serde::de::DeserializeOwned;

use crate::base::files::{self, lenient_toml};
use crate::base::limits;

/// Who may read a file besides its owner.
#[derive(Clone, Copy)]
pub(super) enum Readers {
    None,
    /// The group with this id.
    Group(u32),
    All,
}

pub(super) fn read(path: &Path) -> anyhow::Result<String> {
    Ok(files::read_text(path, limits::MAX_SETUP_FILE_BYTES)?)
}

pub(super) fn read_toml<T: DeserializeOwned>(path: &Path) -> anyhow::Result<T> {
    let parsed = lenient_toml::parse(&read(path)?);
    if let Some((line, why)) = parsed.errors.first() {
        bail!("{}:{line}: {why}", path.display());
    }
    parsed.value.with_context(|| format!("{} is not valid TOML", path.display()))
}

/// Creates or replaces a file that only its owner may read.
pub(super) fn write(folder: &Path, name: &str, text: &str) -> anyhow::Result<()> {
    write_for(Readers::None, folder, name, text)
}

/// Creates or replaces a file, whatever the umask is.
pub(super) fn write_for(readers: Readers, folder: &Path, name: &str, text: &str) -> anyhow::Result<()> {
    let path = folder.join(name);
    let replace = || {
        let mut file = tempfile::NamedTempFile::new_in(folder)?;
        file.write_all(text.as_bytes())?;
        let mode = match readers {
            Readers::None => 0o600,
            Readers::Group(id) => {
                fchown(&file, None, Some(id))?;
                0o640
            }
            Readers::All => 0o644,
        };
        file.as_file().set_permissions(Permissions::from_mode(mode))?;
        file.as_file().sync_all()?;
        file.persist(&path)?;
        File::open(folder)?.sync_all()
    };
    replace().with_context(|| format!("cannot write {}", path.display()))
}

/// Creates a folder that only its owner may enter. It gets its name once `fill` has succeeded, and never replaces a
/// folder that has files.
pub(super) fn create_folder(
    parent: &Path,
    name: &str,
    fill: impl FnOnce(&Path) -> anyhow::Result<()>,
) -> anyhow::Result<()> {
    let path = parent.join(name);
    let failure = || format!("cannot create {}", path.display());
    let private = Permissions::from_mode(0o700);
    let mut unfinished = tempfile::Builder::new().permissions(private).tempdir_in(parent).with_context(failure)?;
    fill(unfinished.path())?;
    std::fs::rename(unfinished.path(), &path).with_context(failure)?;
    unfinished.disable_cleanup(true);
    File::open(parent).and_then(|parent| parent.sync_all()).with_context(failure)
}
