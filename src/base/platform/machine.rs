//! Finds the cores and the memory that this process may use. `settings` derives defaults from them.

use std::fs;
use std::path::Path;

/// What a process may use of its machine.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Machine {
    /// The cores, within the affinity of the process and the quota of its cgroup.
    pub cores: u64,
    /// The memory.
    pub memory: Memory,
}

/// The memory of a process.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Memory {
    /// Its cgroup, or one above it, has this limit in bytes.
    Limited(u64),
    /// It has no limit, and shares this many bytes with all other processes.
    Shared(u64),
    /// The system does not say.
    Unknown,
}

impl Machine {
    /// The real machine of this process.
    #[must_use]
    pub(crate) fn detect() -> Self {
        let cores = std::thread::available_parallelism().map_or(1, |cores| cores.get() as u64);
        Self { cores, memory: read_memory(Path::new("/")).unwrap_or(Memory::Unknown) }
    }
}

/// Reads the memory from `proc` and `sys` below `root`.
fn read_memory(root: &Path) -> Option<Memory> {
    let info = fs::read_to_string(root.join("proc/meminfo")).ok()?;
    let total = info.lines().find_map(|line| line.strip_prefix("MemTotal:")?.strip_suffix("kB"))?;
    let total = total.trim().parse::<u64>().ok()?.checked_mul(1_024)?;
    let cgroups = fs::read_to_string(root.join("proc/self/cgroup")).ok()?;
    let limit = cgroups.lines().filter_map(|line| read_limit(root, line)).min();
    // Version 1 of cgroups has a huge number for "no limit".
    Some(limit.filter(|limit| *limit < total).map_or(Memory::Shared(total), Memory::Limited))
}

/// The lowest limit of the cgroup that a line of `/proc/self/cgroup` names, and of those above it. A container may have
/// its own cgroup at the mount point, whatever the line says, so missing folders are skipped.
fn read_limit(root: &Path, line: &str) -> Option<u64> {
    let (controllers, cgroup) = line.split_once(':')?.1.split_once(":/")?;
    let (mount, files): (_, &[_]) = match controllers {
        "" => ("sys/fs/cgroup", &["memory.max", "memory.high"]),
        _ if controllers.split(',').any(|name| name == "memory") => {
            ("sys/fs/cgroup/memory", &["memory.limit_in_bytes"])
        }
        _ => return None,
    };
    let folders = Path::new(cgroup).ancestors().map(|folder| root.join(mount).join(folder));
    let paths = folders.flat_map(|folder| files.iter().map(move |file| folder.join(file)));
    paths.filter_map(|path| fs::read_to_string(path).ok()?.trim().parse::<u64>().ok()).min()
}

#[cfg(test)]
mod tests {
    use rand::{RngExt as _, SeedableRng as _};

    use super::*;

    const TOTAL: u64 = 1_000 * 1_024;

    fn write(root: &Path, path: &str, text: &str) {
        fs::create_dir_all(root.join(path).parent().unwrap()).unwrap();
        fs::write(root.join(path), format!("{text}\n")).unwrap();
    }

    #[test]
    fn the_lowest_limit_of_any_hierarchy_counts() {
        let layouts = [
            ("0::", "sys/fs/cgroup", "memory.max", "max"),
            ("0::", "sys/fs/cgroup", "memory.high", "max"),
            (
                "0::/\n5:cpu,cpuacct:/other\n4:memory:",
                "sys/fs/cgroup/memory",
                "memory.limit_in_bytes",
                "9223372036854771712",
            ),
        ];
        for seed in 0..100 {
            let mut random = rand::rngs::StdRng::seed_from_u64(seed);
            let dir = tempfile::tempdir().unwrap();
            let (line, mount, file, unlimited) = layouts[random.random_range(0..layouts.len())];
            let cgroups = &["/", "/pods.slice", "/pods.slice/cri:a b"][..random.random_range(1..=3)];
            let mut lowest = TOTAL;
            for cgroup in cgroups {
                let path = format!("{mount}{cgroup}/{file}");
                match random.random_range(0..3) {
                    0 => {}
                    1 => write(dir.path(), &path, unlimited),
                    _ => {
                        let limit = random.random_range(1..2 * TOTAL);
                        write(dir.path(), &path, &limit.to_string());
                        lowest = lowest.min(limit);
                    }
                }
            }
            write(dir.path(), &format!("{mount}/other/{file}"), "0");
            write(dir.path(), "proc/meminfo", "MemTotal:    1000 kB\nMemFree:  7 kB");
            assert_eq!(read_memory(dir.path()), None, "an unknown cgroup may have a limit");
            write(dir.path(), "proc/self/cgroup", &format!("{line}{}", cgroups.last().unwrap()));
            let expected = if lowest < TOTAL { Memory::Limited(lowest) } else { Memory::Shared(TOTAL) };
            assert_eq!(read_memory(dir.path()), Some(expected), "seed {seed}");
        }
    }
}
