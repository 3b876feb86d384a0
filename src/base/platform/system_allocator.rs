//! Tunes the allocator of the C library. Only RocksDB uses it: the Rust code has its own.

/// Has large buffers go back to the system when they are freed.
///
/// glibc maps them separately at first, but raises its threshold for that to the largest one that was freed. Write buffers
/// then come from its heaps, between small blocks that live long, and a node keeps its peak memory for good. Setting the
/// threshold turns that off.
#[cfg(target_env = "gnu")]
#[expect(unsafe_code, reason = "no dependency wraps this function of the C library")]
pub(crate) fn return_freed_buffers() {
    use std::ffi::c_int;

    const M_MMAP_THRESHOLD: c_int = -3;
    /// The threshold with which glibc begins.
    const THRESHOLD_BYTES: c_int = 128 * 1024;
    unsafe extern "C" {
        safe fn mallopt(parameter: c_int, value: c_int) -> c_int;
    }
    // If the call fails, the node only keeps more memory.
    mallopt(M_MMAP_THRESHOLD, THRESHOLD_BYTES);
}

/// Other C libraries have no such threshold.
#[cfg(not(target_env = "gnu"))]
pub(crate) fn return_freed_buffers() {}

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
        return_freed_buffers();
        drop(std::hint::black_box(vec![1_u8; 8 * MIB]));
        let (buffers, blocks): (Vec<_>, Vec<_>) = (0..256).map(|_| (vec![1_u8; MIB], vec![1_u8; 8 * 1024])).unzip();
        let peak = resident_bytes();
        drop(std::hint::black_box(buffers));
        assert!(resident_bytes() < peak - 128 * MIB, "{} blocks keep the buffers resident", blocks.len());
    }
}
