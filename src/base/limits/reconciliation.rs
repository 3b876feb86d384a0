//! Limits of `holdfast reconcile`, each with its unit and its reason.

/// Changed keys, and skipped ones, that the report of `--apply` names. Also the unfinished keys up to which `--seal` writes
/// an audit entry for each.
pub(crate) const MAX_REPORTED_CHANGES: usize = 1_000;
/// Bytes of a row in an effects file or a plan: a response whose every character is escaped, and other columns.
pub(crate) const MAX_RECONCILED_ROW_BYTES: usize = 256 * 1024;
/// Bytes of a response in an effects file or a plan. Spreadsheets cut longer cells.
pub(crate) const MAX_RECONCILED_BODY_BYTES: usize = 32_000;
/// Bytes of the id of an effect.
pub(crate) const MAX_EFFECT_BYTES: usize = 255;
/// Effects of one key that its line in a plan names. Further ones are counted.
pub(crate) const MAX_NAMED_EFFECTS: usize = super::MAX_ATTEMPTS;
/// Lines up to the header of a CSV file, for titles.
pub(crate) const MAX_TITLE_LINES: u64 = 100;
/// Keys of an effects file that the store does not list and that are looked up, and keys that are kept in memory to
/// find changed spellings. With more, it is probably the wrong file.
pub(crate) const MAX_DIFFERING_KEYS: usize = 100_000;
/// Lines of each action in the report on a plan.
pub(crate) const MAX_SHOWN_PLAN_LINES: usize = 100;
/// Calls that a reconciliation has in flight. Each may return the largest response.
pub(crate) const RECONCILE_CALLS: usize = 64;
/// Bytes that a reconciliation sorts in memory before it writes them to a temporary file.
pub(crate) const SORTED_RUN_BYTES: usize = 30 * 1024 * 1024;
/// Temporary files of one sort: about 100 million effects, and two sorts stay below the usual 1,024 open files.
pub(crate) const MAX_SORTED_RUNS: usize = 400;
/// Lease of the grant that seals a key, in milliseconds: longer than a round trip between regions, and short, because
/// the run waits for its end.
pub(crate) const SEAL_LEASE_MS: u32 = 1_000;
/// Keys that `--seal` changes at a time. They share the syncs of the log, and their responses are small.
pub(crate) const SEAL_CALLS: usize = 256;
/// Lease of a grant that `--seal` completes at once, in milliseconds. After a kill, the next run may wait for its end.
pub(crate) const BULK_SEAL_LEASE_MS: u32 = 10_000;
/// The longest lease of a request for whose end `--seal` waits, in milliseconds: twice the default.
pub(crate) const MAX_AWAITED_LEASE_MS: u32 = 60_000;
/// Milliseconds without a finished key after which a reconciliation gives up: more than that lease and an election.
pub(crate) const RECONCILE_PATIENCE_MS: u64 = 75_000;
/// Unprotected keys that the report of `--seal` names. Further ones are printed on stderr.
pub(crate) const MAX_SHOWN_UNPROTECTED: usize = 1_000;
/// Milliseconds by which the clock of a bank or warehouse may be behind log time.
pub(crate) const TARGET_CLOCK_SKEW_MS: u64 = 300_000;
/// Values of a column, kinds of bad lines, and lines of each kind that a message names. Further ones are counted.
pub(crate) const MAX_SHOWN_VALUES: usize = 30;
/// Columns of an export that a message names. The widest exports have about 100.
pub(crate) const MAX_SURVEYED_COLUMNS: usize = 200;
/// Mean intervals between its rows by which an export may end before a loss. Of complete exports of requests that
/// arrive at random, one in 22,000 ends earlier.
pub(crate) const MAX_QUIET_INTERVALS: u64 = 10;
