//! The defaults that follow the cores and the memory of the machine.

use crate::base::limits;
use crate::base::platform::{Machine, Memory};
use crate::cli::settings::Settings;

impl Settings {
    /// The threads and caches of a node on this machine.
    pub(super) fn for_machine(machine: Machine) -> Self {
        let memory = match machine.memory {
            Memory::Limited(bytes) => bytes,
            Memory::Shared(bytes) => bytes / limits::SHARED_MEMORY_DIVISOR,
            Memory::Unknown => 0,
        };
        let spare = memory.saturating_sub(limits::BASE_MEMORY_BYTES);
        let blocks = limits::DEFAULT_BLOCK_CACHE_BYTES + spare / limits::BLOCK_CACHE_DIVISOR;
        let buffers = limits::DEFAULT_WRITE_BUFFER_BYTES + spare / limits::WRITE_BUFFER_DIVISOR;
        let threads = limits::BACKGROUND_THREADS;
        Self {
            block_cache_bytes: Some(blocks.min(*limits::BLOCK_CACHE_BYTES.end())),
            write_buffer_bytes: Some(buffers.min(limits::MAX_DEFAULT_WRITE_BUFFER_BYTES)),
            // The other half is for calls.
            background_threads: Some((machine.cores / 2).clamp(*threads.start(), *threads.end())),
            ..Self::default()
        }
    }

    /// The smallest defaults, for a node that runs beside the work of a developer or inside a gateway.
    pub(crate) fn smallest() -> Self {
        Self::for_machine(Machine { cores: 1, memory: Memory::Unknown })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Threads, and MiB of the block cache and of the write buffers.
    fn sizes(cores: u64, memory: Memory) -> [u64; 3] {
        let of = Settings::for_machine(Machine { cores, memory });
        [of.background_threads.unwrap(), of.block_cache_bytes.unwrap() >> 20, of.write_buffer_bytes.unwrap() >> 20]
    }

    #[test]
    fn defaults_grow_with_the_machine_within_their_bounds() {
        assert_eq!(sizes(1, Memory::Unknown), [2, 128, 96]);
        assert_eq!(sizes(2, Memory::Limited(1 << 29)), [2, 128, 96]);
        assert_eq!(sizes(4, Memory::Limited(2 << 30)), [2, 384, 160]);
        assert_eq!(sizes(16, Memory::Shared(8 << 30)), [8, 384, 160]);
        assert_eq!(sizes(u64::MAX, Memory::Limited(u64::MAX)), [64, 256 << 10, 512]);
    }

    #[test]
    fn the_caches_of_nine_nodes_without_limits_fit_one_machine() {
        for gib in 4..=1_024 {
            let [_, blocks, buffers] = sizes(2, Memory::Shared(gib << 30));
            assert!(9 * (blocks + buffers) < (gib << 10) * 3 / 4, "{gib} GiB");
        }
    }
}
