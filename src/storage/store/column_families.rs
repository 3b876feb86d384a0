//! Creates and drops the column families of groups, and switches a group from one to the next.
//!
//! A group's state is in the family of its current generation. A snapshot is installed into the next one, beside it.
//! The pointer in the default family ([`keys::generation`]) selects the current one, so a single synced write switches
//! a group. A family that no pointer selects was never installed or is outdated, and is dropped at the next start.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::sync::atomic::AtomicU64;
use std::sync::{Arc, Mutex, PoisonError, RwLock, RwLockReadGuard, RwLockWriteGuard};

use rocksdb::{BoundColumnFamily, ColumnFamilyDescriptor, DEFAULT_COLUMN_FAMILY_NAME};
use tokio::sync::Notify;

use super::{Database, LogStore, StoreError, options, wal_check};
use crate::base::ids::GroupId;
use crate::storage::codec::{self, keys, pb};
use crate::storage::store::SyncedLogEnd;
use crate::storage::store::recent_rows::RecentRows;
use crate::storage::store::record_scan::RunningScans;

/// Returns the family with that name. An error means that the database is damaged.
pub(super) fn family<'a>(db: &'a Database, name: &str) -> Result<Arc<BoundColumnFamily<'a>>, StoreError> {
    db.cf_handle(name).ok_or_else(|| StoreError::Damaged(format!("the column family {name} is missing")))
}

/// Opens the database with all of its families. A new one is created with those of generation 0.
pub(super) fn open(path: &Path, shared: &options::SharedOptions, groups: &[GroupId]) -> Result<Database, StoreError> {
    wal_check::check(path)?;
    let first = groups.iter().map(|id| keys::family(*id, 0));
    // If the list cannot be read, the database does not open either, and that error has the reason.
    let listed = match path.join("CURRENT").exists() {
        true => Database::list_cf(&shared.database(), path).ok(),
        false => None,
    };
    let mut names: BTreeSet<String> = listed.unwrap_or_else(|| first.collect()).into_iter().collect();
    names.remove(DEFAULT_COLUMN_FAMILY_NAME);
    names.remove(keys::LOG_FAMILY);
    let mut families = vec![
        ColumnFamilyDescriptor::new(DEFAULT_COLUMN_FAMILY_NAME, shared.default_family()),
        ColumnFamilyDescriptor::new(keys::LOG_FAMILY, shared.default_family()),
    ];
    families.extend(names.into_iter().map(|name| ColumnFamilyDescriptor::new(name, shared.state())));
    Database::open_cf_descriptors(&shared.database(), path, families).map_err(|error| super::open_error(path, &error))
}

/// Finds the current family of every group, and drops outdated ones. A family may be missing if `is_new` is set,
/// because the database was not created completely. So may that of a global group without a log: the cluster was
/// single-region until now.
pub(super) fn resolve_generations(
    db: &Database,
    log: &LogStore,
    path: &Path,
    shared: &options::SharedOptions,
    groups: &[GroupId],
    is_new: bool,
) -> Result<BTreeMap<GroupId, u64>, StoreError> {
    let mut generations = BTreeMap::new();
    for group in groups.iter().copied() {
        let generation = read_pointer(db, group)?.map_or(0, |pointer| pointer.number);
        let name = keys::family(group, generation);
        if db.cf_handle(&name).is_none() {
            let begins = is_new || (group.is_global() && !has_log(log, group)?);
            if !begins || generation > 0 {
                let text = format!("{} has no column family {name}, which stores group {group}", path.display());
                return Err(StoreError::Damaged(text));
            }
            db.create_cf(&name, &shared.state())?;
        }
        generations.insert(group, generation);
    }
    for name in Database::list_cf(&shared.database(), path)? {
        if name == DEFAULT_COLUMN_FAMILY_NAME || name == keys::LOG_FAMILY {
            continue;
        }
        match keys::parse_family(&name) {
            Some((group, generation)) if generations.get(&group) == Some(&generation) => {}
            Some((group, _)) if generations.contains_key(&group) => {
                tracing::info!(family = name, "an outdated column family is dropped");
                db.drop_cf(&name)?;
            }
            Some(_) | None => {
                let text = format!("{} has a column family {name}: was it written by a newer version?", path.display());
                return Err(StoreError::Damaged(text));
            }
        }
    }
    Ok(generations)
}

/// Whether a group ever voted or purged its log.
fn has_log(log: &LogStore, group: GroupId) -> Result<bool, StoreError> {
    Ok(log.vote(group)?.is_some() || log.purged(group)?.is_some())
}

/// Reads the generation of a group from the default family.
pub(super) fn read_pointer(db: &Database, group: GroupId) -> Result<Option<pb::Generation>, StoreError> {
    let Some(bytes) = db.get(keys::generation(group))? else { return Ok(None) };
    let pointer: pb::Generation = codec::decode_message("a generation", bytes)?;
    match pointer.number {
        0 => Err(StoreError::Damaged(format!("the generation of group {group} is 0, which is never written"))),
        _ => Ok(Some(pointer)),
    }
}

/// The column family that has a group's current state, with the rows that are not written to it yet.
pub(super) struct CurrentFamily {
    pub(super) group: GroupId,
    selected: RwLock<SelectedFamily>,
    recent: RwLock<RecentRows>,
    /// Notified when a table of recent rows is sealed.
    pub(super) sealed_notify: Notify,
    pub(super) synced_log_end: SyncedLogEnd,
    /// Held during a write-back, which RocksDB may stall, and during a switch. Taken before the other locks.
    pub(super) write_back: Mutex<()>,
    /// Held while rows are changed, and during a switch. Taken second.
    pub(super) writer: Mutex<()>,
    /// How many batches of this process have left bytes for a scrub to remove.
    pub(super) outdating_writes: AtomicU64,
    pub(super) scans: RunningScans,
}

struct SelectedFamily {
    generation: u64,
    name: String,
}

impl CurrentFamily {
    pub(super) fn new(group: GroupId, generation: u64) -> Self {
        let selected = SelectedFamily { generation, name: keys::family(group, generation) };
        Self {
            group,
            selected: RwLock::new(selected),
            recent: RwLock::default(),
            sealed_notify: Notify::new(),
            synced_log_end: SyncedLogEnd::default(),
            write_back: Mutex::default(),
            writer: Mutex::default(),
            outdating_writes: AtomicU64::new(0),
            scans: RunningScans::default(),
        }
    }

    pub(super) fn recent(&self) -> RwLockReadGuard<'_, RecentRows> {
        self.recent.read().unwrap_or_else(PoisonError::into_inner)
    }

    pub(super) fn recent_mut(&self) -> RwLockWriteGuard<'_, RecentRows> {
        self.recent.write().unwrap_or_else(PoisonError::into_inner)
    }

    /// `None` if another thread uses the rows.
    pub(super) fn try_recent_mut(&self) -> Option<RwLockWriteGuard<'_, RecentRows>> {
        self.recent.try_write().ok()
    }

    /// Returns the family. The handle remains readable after a switch, and after the family was dropped.
    pub(super) fn family<'a>(&self, db: &'a Database) -> Result<Arc<BoundColumnFamily<'a>>, StoreError> {
        // Under the lock, because a family is dropped only after the switch to the next.
        let selected = self.selected.read().unwrap_or_else(PoisonError::into_inner);
        family(db, &selected.name)
    }

    pub(super) fn generation(&self) -> u64 {
        self.selected.read().unwrap_or_else(PoisonError::into_inner).generation
    }

    /// Switches the group to another generation. No reader sees it with the recent rows of the previous one.
    pub(super) fn switch(&self, generation: u64) {
        let next = SelectedFamily { generation, name: keys::family(self.group, generation) };
        let _write_back = self.write_back.lock().unwrap_or_else(PoisonError::into_inner);
        let _writer = self.writer.lock().unwrap_or_else(PoisonError::into_inner);
        let mut recent = self.recent_mut();
        recent.clear();
        *self.selected.write().unwrap_or_else(PoisonError::into_inner) = next;
    }
}
