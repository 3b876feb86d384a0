//! The entry point of the `holdfast` binary. `processor_check.c` runs before it.

#![forbid(unsafe_code)]

use std::io::Write as _;

use git_version::git_version;

/// The git commit that is built. A package that is built outside its repository sets `HOLDFAST_COMMIT`.
const COMMIT: &str = match option_env!("HOLDFAST_COMMIT") {
    Some(commit) => commit,
    None => git_version!(args = ["--always", "--abbrev=40", "--exclude=*"], fallback = "unknown"),
};

/// The system's allocator takes a fifth of a busy node's CPU time: many small values are allocated on one thread and
/// freed on another.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

fn main() {
    holdfast::base::telemetry::set_commit(COMMIT);
    let code = holdfast::cli::main(std::env::args_os());
    let _closed = std::io::stdout().flush();
    // Exit handlers are skipped. RocksDB's would destroy its mutexes, and a thread that still opens or drops the
    // database would abort the process.
    signal_hook::low_level::exit(code.into())
}
