//! The file `committed`: the last entry of each group that this node knows to be committed. Raft would learn that again
//! from a leader. With the file, a node that has crashed needs none to apply its log, and notices a leader that lacks
//! such an entry.
//!
//! No call waits for a sync of the file. It survives the death of the process, and a power cut may take its last
//! seconds. A mark that is old, damaged or missing only lets the node know less, so nothing here fails.

use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt as _;
use std::path::Path;
use std::sync::Once;

use bytes::{Buf as _, BufMut as _};

use crate::base::ids::GroupId;
use crate::storage::codec::pb;

const FILE: &str = "committed";
const FORMAT: u32 = 1;
/// The format, term, node and index of an entry, and a checksum. No mark lies in two sectors.
const MARK_BYTES: usize = 32;

/// The marks of all groups.
pub(crate) struct CommitMarks {
    file: Option<File>,
    warning: Once,
}

impl CommitMarks {
    pub(super) fn open(data_dir: &Path) -> Self {
        let file = File::options().read(true).write(true).create(true).truncate(false).open(data_dir.join(FILE));
        Self { file: file.inspect_err(warn).ok(), warning: Once::new() }
    }

    /// The mark of a group, if it has a valid one.
    #[must_use]
    pub(crate) fn get(&self, group: GroupId) -> Option<pb::LogId> {
        let mut mark = [0; MARK_BYTES];
        self.file.as_ref()?.read_exact_at(&mut mark, offset(group)).ok()?;
        let mut fields = mark.get(size_of_val(&FORMAT)..)?;
        let id = pb::LogId { term: fields.get_u64(), node_id: fields.get_u64(), index: fields.get_u64() };
        (encode(group, id) == mark).then_some(id)
    }

    /// Marks an entry as committed, without a sync. The entry itself has to be synced.
    pub(crate) fn set(&self, group: GroupId, id: pb::LogId) {
        self.change(|file| file.write_all_at(&encode(group, id), offset(group)));
    }

    /// Lets the present marks survive a power cut. Blocks.
    pub(in crate::storage::store) fn sync(&self) {
        self.change(File::sync_data);
    }

    fn change(&self, change: impl FnOnce(&File) -> io::Result<()>) {
        if let Some(Err(error)) = self.file.as_ref().map(change) {
            self.warning.call_once(|| warn(&error));
        }
    }
}

fn warn(error: &io::Error) {
    tracing::warn!(%error, "the file `committed` cannot be written: after a crash, replays will need a majority");
}

fn offset(group: GroupId) -> u64 {
    (2 * u64::from(group.partition().0) + u64::from(group.is_global())) * MARK_BYTES as u64
}

fn encode(group: GroupId, id: pb::LogId) -> [u8; MARK_BYTES] {
    let mut mark = [0; MARK_BYTES];
    let (body, mut checksum) = mark.split_at_mut(MARK_BYTES - size_of::<u32>());
    let mut fields = &mut *body;
    fields.put_u32(FORMAT);
    [id.term, id.node_id, id.index].into_iter().for_each(|field| fields.put_u64(field));
    checksum.put_u32(crc32c::crc32c_append(group.0.into(), body));
    mark
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;
    use crate::base::ids::PartitionId;

    #[test]
    fn a_mark_that_is_damaged_cut_or_misplaced_is_not_believed() {
        let directory = tempfile::tempdir().unwrap();
        let (regional, global) = (GroupId::regional(PartitionId(0)), GroupId::global(PartitionId(0)));
        let id = pb::LogId { term: 2, node_id: 3, index: 4 };
        CommitMarks::open(directory.path()).set(regional, id);
        let path = directory.path().join(FILE);
        let good = fs::read(&path).unwrap();
        let read = |bytes: &[u8]| {
            fs::write(&path, bytes).unwrap();
            [regional, global].map(|group| CommitMarks::open(directory.path()).get(group))
        };
        assert_eq!(read(&good.repeat(2)), [Some(id), None]);
        for bit in 0..8 * MARK_BYTES {
            let mut damaged = good.clone();
            damaged[bit / 8] ^= 1 << (bit % 8);
            assert_eq!([read(&damaged), read(&good[..bit / 8])], [[None; 2]; 2], "bit {bit}");
        }
    }
}
