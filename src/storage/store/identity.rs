//! The identity of a data directory. It is stored in a file and in the database, each synced, so that a directory that
//! lost one of them is reported as damaged and never taken for a new one. The file also has the initial voters of this
//! node's groups, until the groups exist.

use std::fs::Permissions;
use std::io;
use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;
use std::sync::{Mutex, PoisonError};
use std::time::Duration;

use super::{Database, StoreError, checked_file};
use crate::base::clock::{self, Monotonic};
use crate::rules::cluster_config::state::AllowedTenants;
use crate::rules::cluster_config::version::ClusterVersion;
use crate::storage::codec::{self, keys, pb};

/// The database's directory inside the data directory.
pub(super) const DATABASE: &str = "db";
const FILE: &str = "identity";
/// The file that permits a node to create its cluster. It has the wall time at which it was written.
const PERMISSION: &str = "create-cluster";
/// Enough to start a node after `holdfast init`. A node that waits already takes the permission at once.
const PERMISSION_LIFETIME: Duration = Duration::from_mins(10);
/// The format byte of the file. The content is that of the first format, and so is that of those in between: each only kept
/// the programs before it from opening the directory.
const FORMAT: u8 = 5;

/// The content of the file, read before the database is opened.
pub(super) struct IdentityFile(pb::Identity);

impl IdentityFile {
    /// Whether the directory was created completely.
    pub(super) fn is_complete(&self) -> bool {
        self.0.made
    }
}

fn disk_error(path: &Path, error: &io::Error) -> StoreError {
    StoreError::Disk(format!("{}: {error}", path.display()))
}

/// Reads the identity of a data directory, if it has one. Does not compare it with the settings.
///
/// # Errors
/// If the disk fails, or the file is damaged.
pub fn read_identity(path: &Path) -> Result<Option<pb::Identity>, StoreError> {
    let Some(mut body) = checked_file::read(path, FILE)? else { return Ok(None) };
    if let Some(format) = body.first_mut().filter(|format| (codec::FORMAT..=FORMAT).contains(format)) {
        *format = codec::FORMAT;
    }
    Ok(Some(codec::decode_message("the identity file", body)?))
}

/// Sets the initial voters of this node's groups. An empty list means that the groups exist.
///
/// # Errors
/// If the disk fails, or the file is damaged or missing.
pub(crate) fn set_founders(path: &Path, founders: Vec<pb::NodeAddress>) -> Result<(), StoreError> {
    update(path, |identity| pb::Identity { founders, ..identity })
}

/// Sets the regions of the cluster in the directory of a single-region cluster. From the next start on, the node has
/// global groups.
///
/// # Errors
/// If the disk fails, or the file is damaged or missing.
pub(crate) fn set_regions(path: &Path, regions: Vec<String>) -> Result<(), StoreError> {
    update(path, |identity| pb::Identity { regions, ..identity })
}

/// Records the cluster's active version, unless a later one is recorded.
///
/// # Errors
/// If the disk fails, or the file is damaged or missing.
pub fn set_version(path: &Path, version: ClusterVersion) -> Result<(), StoreError> {
    update(path, |identity| pb::Identity { version: version.0.max(identity.version), ..identity })
}

/// Records that the log is in segments.
pub(super) fn set_log_segments(path: &Path) -> Result<(), StoreError> {
    update(path, |identity| pb::Identity { log_segments: true, ..identity })
}

/// Begins the restore of a region from this directory, and gives the directory a new id, so that nodes that know the
/// old one refuse this node. The node does not start before `finish_restore` was called.
///
/// # Errors
/// If the disk fails, or the file is damaged or missing.
pub fn begin_restore(path: &Path, disk: String) -> Result<(), StoreError> {
    update(path, |identity| pb::Identity { disk, restored: true, restoring: true, ..identity })
}

/// Marks the restore as complete: the first entries of the restored groups are in the logs.
///
/// # Errors
/// If the disk fails, or the file is damaged or missing.
pub(crate) fn finish_restore(path: &Path) -> Result<(), StoreError> {
    update(path, |identity| pb::Identity { restoring: false, ..identity })
}

/// Writes the identity of a data directory into a copy of it. No node starts from the copy before a restore.
pub(super) fn copy_for_restore(path: &Path, copy: &Path) -> Result<(), StoreError> {
    let missing = || StoreError::Damaged(format!("{} has no identity file", path.display()));
    write(copy, &pb::Identity { restored: true, restoring: true, ..read_identity(path)?.ok_or_else(missing)? })
}

pub(super) fn update(path: &Path, change: impl FnOnce(pb::Identity) -> pb::Identity) -> Result<(), StoreError> {
    // Two concurrent writers of the same temporary file could install half of one. A stopping node may still be writing
    // it.
    static ONE_AT_A_TIME: Mutex<()> = Mutex::new(());
    let _turn = ONE_AT_A_TIME.lock().unwrap_or_else(PoisonError::into_inner);
    let missing = || StoreError::Damaged(format!("{} has no identity file", path.display()));
    write(path, &change(read_identity(path)?.ok_or_else(missing)?))
}

/// Whether a node has begun to use the directory. If that cannot be told, the start reports why.
pub(crate) fn has_store(path: &Path) -> bool {
    [FILE, DATABASE].iter().any(|name| path.join(name).try_exists().unwrap_or(true))
}

/// Whether the node of this directory may create its cluster. Until the node has begun, the permission ends soon, and with
/// a reboot: one that was written before the volume was mounted stays below it, and shows whenever the volume is missing.
pub(crate) fn may_create_cluster(path: &Path) -> bool {
    let Ok(Some(written)) = checked_file::read(path, PERMISSION) else { return false };
    let oldest = clock::monotonic().since(Monotonic::at(Duration::ZERO)).min(PERMISSION_LIFETIME);
    // The kernel's id of a boot would not do: in a container, a shell and a unit of systemd can see different ones.
    let is_valid =
        |written| Duration::from_millis(clock::wall_unix_ms().abs_diff(u64::from_be_bytes(written))) <= oldest;
    has_store(path) || <[u8; 8]>::try_from(written).is_ok_and(is_valid)
}

/// Permits the node of this directory to create its cluster. Creates the directory if it is missing.
///
/// # Errors
/// If the disk fails.
pub(crate) fn permit_creation(path: &Path) -> Result<(), StoreError> {
    std::fs::create_dir_all(path).map_err(|error| disk_error(path, &error))?;
    checked_file::write(path, PERMISSION, &clock::wall_unix_ms().to_be_bytes())?;
    // Root may have written it for the user of the node.
    std::fs::set_permissions(path.join(PERMISSION), Permissions::from_mode(0o644))
        .map_err(|error| disk_error(path, &error))
}

/// Removes the permission to create a cluster.
///
/// # Errors
/// If the disk fails.
pub(crate) fn end_creation(path: &Path) -> Result<(), StoreError> {
    std::fs::remove_file(path.join(PERMISSION)).map_err(|error| disk_error(path, &error))
}

/// Refuses a folder that has files and is no data directory, such as the parent of one. Hidden files do not count.
///
/// # Errors
/// If it is such a folder.
pub(crate) fn require_no_foreign_files(path: &Path) -> Result<(), String> {
    // The start reports a folder that cannot be read.
    let entries = std::fs::read_dir(path).into_iter().flatten().flatten();
    let names = Vec::from_iter(entries.map(|entry| entry.file_name().to_string_lossy().into_owned()));
    if names.iter().any(|name| name.starts_with(FILE) || name.starts_with(PERMISSION) || name == DATABASE) {
        return Ok(());
    }
    match names.iter().filter(|name| !name.starts_with('.') && *name != "lost+found").min() {
        None => Ok(()),
        Some(name) => Err(format!(
            "{} has other files, such as {name:?}, and no store: name the data directory itself, or an empty folder for a \
             new store",
            path.display()
        )),
    }
}

/// Reads the identity file, or creates the directory and its file for `expected`. A directory without an id gets
/// that of `expected`.
pub(super) fn read_or_create(path: &Path, expected: pb::Identity) -> Result<IdentityFile, StoreError> {
    std::fs::create_dir_all(path).map_err(|error| disk_error(path, &error))?;
    restrict_access(path)?;
    let has_database = path.join(DATABASE).exists();
    match read_identity(path)? {
        Some(mut found) => {
            check_settings(path, &found, &expected)?;
            if found.made && !has_database {
                return Err(StoreError::Damaged(format!("{} has an identity but no database", path.display())));
            }
            if found.disk.is_empty() {
                found.disk = expected.disk;
                write(path, &found)?;
            }
            Ok(IdentityFile(found))
        }
        None if has_database => {
            Err(StoreError::Damaged(format!("{} has a database but no identity file", path.display())))
        }
        None => {
            write(path, &expected)?;
            Ok(IdentityFile(expected))
        }
    }
}

/// Lets only the owner of the directory read it, because it contains the cluster keys. If another user owns it, as with
/// the `fsGroup` of Kubernetes, its mode is that user's decision, and this process only has to be able to write there.
fn restrict_access(path: &Path) -> Result<(), StoreError> {
    match std::fs::set_permissions(path, Permissions::from_mode(0o700)) {
        Err(error) if error.kind() == io::ErrorKind::PermissionDenied => {
            tracing::info!(path = %path.display(), "another user owns the data directory and decides who can read it");
            Ok(())
        }
        changed => changed.map_err(|error| disk_error(path, &error)),
    }
}

/// Compares the database's identity with the file's. A new database gets the identity of the file. A directory
/// from before the last release gets the newest version.
pub(super) fn check_database(path: &Path, db: &Database, claim: IdentityFile) -> Result<pb::Identity, StoreError> {
    // Read again: until this process locked the database, another one could change the file, and the format of the log.
    let mut identity = read_identity(path)?.unwrap_or(claim.0);
    match db.get(keys::IDENTITY)? {
        Some(bytes) => {
            let stored: pb::Identity = codec::decode_message("the database's identity", bytes)?;
            if stored.cluster_id != identity.cluster_id {
                return Err(StoreError::Damaged(format!(
                    "{} belongs to cluster {}, its database to {}",
                    path.display(),
                    identity.cluster_id,
                    stored.cluster_id
                )));
            }
        }
        None if identity.made => {
            let lost = format!("the database in {} has lost its identity and possibly other data", path.display());
            return Err(StoreError::Damaged(lost));
        }
        None => {
            let mut options = rocksdb::WriteOptions::default();
            options.set_sync(true);
            db.put_opt(keys::IDENTITY, codec::encode_message(&identity), &options)?;
        }
    }
    // Recorded before anything is written that an older program would misread.
    let is_old = identity.version < ClusterVersion::LAST_RELEASE.0;
    if is_old {
        identity.version = ClusterVersion::NEWEST.0;
    }
    if is_old || !identity.made {
        identity.made = true;
        write(path, &identity)?;
    }
    Ok(identity)
}

/// Replaces the file atomically and syncs it.
fn write(path: &Path, identity: &pb::Identity) -> Result<(), StoreError> {
    let mut body = codec::encode_message(identity);
    if let Some(format) = body.first_mut() {
        *format = FORMAT;
    }
    checked_file::write(path, FILE, &body)
}

/// Formats the tenant mode as the setting does.
fn tenants(identity: &pb::Identity) -> String {
    AllowedTenants::of(identity.registered_tenants).to_string()
}

/// Returns an error if a setting differs from the one that the directory was created with.
fn check_settings(path: &Path, found: &pb::Identity, expected: &pb::Identity) -> Result<(), StoreError> {
    let pairs = [
        ("partitions", found.partitions.to_string(), expected.partitions.to_string()),
        ("region", found.region.clone(), expected.region.clone()),
        ("node_id", found.node_id.to_string(), expected.node_id.to_string()),
        ("homes", found.homes.join(","), expected.homes.join(",")),
        ("regions", found.regions.join(","), expected.regions.join(",")),
        ("tenants", tenants(found), tenants(expected)),
        ("cluster_id", found.cluster_id.clone(), expected.cluster_id.clone()),
    ];
    match pairs.into_iter().find(|(_, found, expected)| found != expected) {
        None => Ok(()),
        Some((what, found, asked)) => Err(StoreError::Identity { path: path.to_owned(), what, found, asked }),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn identity(disk: &str) -> pb::Identity {
        pb::Identity { cluster_id: "c".to_owned(), node_id: 1, disk: disk.to_owned(), ..pb::Identity::default() }
    }

    fn file(path: &Path) -> pb::Identity {
        read_identity(path).ok().flatten().unwrap_or_default()
    }

    #[test]
    fn a_directory_keeps_its_id() {
        let dir = tempfile::tempdir().expect("a temporary directory");
        assert_eq!(read_identity(dir.path()), Ok(None));
        read_or_create(dir.path(), identity("first")).expect("the directory is created");
        read_or_create(dir.path(), identity("second")).expect("the directory exists");
        assert_eq!(file(dir.path()).disk, "first");
    }

    #[test]
    fn a_directory_without_an_id_gets_one() {
        let dir = tempfile::tempdir().expect("a temporary directory");
        write(dir.path(), &identity("")).expect("the file is written");
        let IdentityFile(claimed) = read_or_create(dir.path(), identity("new")).expect("the directory is claimed");
        assert_eq!((claimed.disk.as_str(), file(dir.path()).disk.as_str()), ("new", "new"));
    }

    #[test]
    fn another_cluster_is_refused_with_both_names() {
        let dir = tempfile::tempdir().expect("a temporary directory");
        read_or_create(dir.path(), identity("d")).expect("the directory is created");
        let other = pb::Identity { cluster_id: "other".to_owned(), ..identity("d") };
        let refused = read_or_create(dir.path(), other).err().map(|error| error.to_string()).unwrap_or_default();
        assert!(refused.contains("cluster_id = c") && refused.contains("cluster_id = other"), "{refused}");
    }

    #[test]
    fn founders_are_in_the_file_until_the_groups_exist() {
        let dir = tempfile::tempdir().expect("a temporary directory");
        assert!(set_founders(dir.path(), Vec::new()).is_err(), "the file does not exist");
        read_or_create(dir.path(), identity("d")).expect("the directory is created");
        let founder = pb::NodeAddress { node_id: 2, disk: "e".to_owned(), ..pb::NodeAddress::default() };
        set_founders(dir.path(), vec![founder.clone()]).expect("the file is written");
        assert_eq!(file(dir.path()), pb::Identity { founders: vec![founder], ..identity("d") });
        set_founders(dir.path(), Vec::new()).expect("the file is written");
        assert_eq!(file(dir.path()), identity("d"));
    }

    #[test]
    fn a_restore_is_in_the_file_until_it_is_finished() {
        let dir = tempfile::tempdir().expect("a temporary directory");
        read_or_create(dir.path(), identity("d")).expect("the directory is created");
        begin_restore(dir.path(), "f".to_owned()).expect("the file is written");
        assert_eq!(file(dir.path()), pb::Identity { restored: true, restoring: true, ..identity("f") });
        finish_restore(dir.path()).expect("the file is written");
        assert_eq!(file(dir.path()), pb::Identity { restored: true, ..identity("f") });
    }

    #[test]
    fn concurrent_changes_keep_the_regions() {
        let dir = tempfile::tempdir().expect("a temporary directory");
        read_or_create(dir.path(), identity("d")).expect("the directory is created");
        let regions = vec!["eu".to_owned()];
        std::thread::scope(|scope| {
            for _ in 0..8 {
                scope.spawn(|| set_regions(dir.path(), regions.clone()).expect("the file is written"));
            }
        });
        assert_eq!(file(dir.path()), pb::Identity { regions, ..identity("d") });
    }
}
