//! The allocator of the C library. Only RocksDB uses it: the Rust code has its own.

/// Keeps to one heap for each core, unless `MALLOC_ARENA_MAX` is set. Call it before threads are started.
///
/// By itself glibc gives each thread its own, up to eight for each core of the host. Any thread of the blocking pool may
/// fill a write buffer, and what a flush frees in one heap does not serve the next buffer in another.
#[cfg(target_env = "gnu")]
#[expect(unsafe_code, reason = "no dependency wraps this function of the C library")]
pub(crate) fn limit_heaps() {
    use std::ffi::c_int;
    const M_ARENA_MAX: c_int = -8;
    unsafe extern "C" {
        safe fn mallopt(parameter: c_int, value: c_int) -> c_int;
    }
    if std::env::var_os("MALLOC_ARENA_MAX").is_none() {
        let cores = std::thread::available_parallelism().map_or(1, usize::from);
        // It fails only for an invalid value.
        mallopt(M_ARENA_MAX, c_int::try_from(cores).unwrap_or(c_int::MAX));
    }
}

/// Other C libraries have no heap for each thread.
#[cfg(not(target_env = "gnu"))]
pub(crate) fn limit_heaps() {}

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

    /// glibc aligns each further heap to 64 MiB, so an address tells its heap.
    #[test]
    fn threads_share_the_heaps() {
        limit_heaps();
        let cores = std::thread::available_parallelism().unwrap().get();
        let all_run = std::sync::Barrier::new(8 * cores);
        let heap_of_a_thread = || {
            let block = std::hint::black_box(vec![1_u8; 4_096]);
            all_run.wait();
            block.as_ptr().addr() / (64 * MIB)
        };
        let heaps: std::collections::BTreeSet<_> = std::thread::scope(|scope| {
            let threads: Vec<_> = (0..8 * cores).map(|_| scope.spawn(heap_of_a_thread)).collect();
            threads.into_iter().map(|thread| thread.join().unwrap()).collect()
        });
        // The test's own thread had a heap before the limit, and the first heap is not aligned.
        assert!(heaps.len() <= cores + 2, "{} heaps for {cores} cores", heaps.len());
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
