//! The allocator of the C library. Only RocksDB uses it: the Rust code has its own.

/// Gives the free pages of its heaps back to the system. Blocks.
///
/// By itself glibc returns only the end of a heap. Write buffers lie between small blocks that live long, so a node would
/// keep its peak memory for good. Mapping each buffer separately would return them too, but doubles a busy node's page faults.
#[cfg(target_env = "gnu")]
#[expect(unsafe_code, reason = "no dependency wraps this function of the C library")]
pub(crate) fn return_freed_memory() {
    unsafe extern "C" {
        safe fn malloc_trim(kept_bytes: usize) -> std::ffi::c_int;
    }
    // The result says only whether there was anything to return.
    malloc_trim(0);
}

/// Other C libraries do that by themselves.
#[cfg(not(target_env = "gnu"))]
pub(crate) fn return_freed_memory() {}

#[cfg(test)]
mod tests {
    use super::*;

    const MIB: usize = 1 << 20;

    fn resident_bytes() -> usize {
        let status = std::fs::read_to_string("/proc/self/status").unwrap();
        let kib = status.lines().find_map(|line| line.strip_prefix("RssAnon:")?.trim().strip_suffix(" kB"));
        kib.unwrap().parse::<usize>().unwrap() * 1024
    }

    /// Unit tests use the allocator of the C library for everything.
    #[test]
    fn buffers_between_blocks_that_live_on_return_to_the_system() {
        // From now on glibc takes smaller buffers than this from its heaps.
        drop(std::hint::black_box(vec![1_u8; 8 * MIB]));
        let (buffers, blocks): (Vec<_>, Vec<_>) = (0..256).map(|_| (vec![1_u8; MIB], vec![1_u8; 8 * 1024])).unzip();
        let peak = resident_bytes();
        drop(std::hint::black_box(buffers));
        return_freed_memory();
        assert!(resident_bytes() < peak - 128 * MIB, "{} blocks keep the buffers resident", blocks.len());
    }
}
