//! Limits of the console, each with its unit and its reason.

/// Pages of the console that a node makes at a time. Further requests get 503.
pub(crate) const MAX_CONSOLE_PAGES: usize = 16;
/// Rows of a list in the console, and keys that one form resolves.
pub(crate) const CONSOLE_ROWS: usize = 100;
/// Bytes of a form of the console: 100 keys of the greatest length, escaped, and a response that is typed by hand.
pub(crate) const MAX_CONSOLE_FORM_BYTES: usize = 256 * 1024;
/// Duration of a session of the console: one incident, not a shift.
pub(crate) const CONSOLE_SESSION_MS: u64 = 3_600_000;
/// Sessions of the console on one node. A further login ends the oldest of the caller that has the most.
pub(crate) const MAX_CONSOLE_SESSIONS: usize = 256;
/// Client versions of endpoints that the console lists, the busiest first: at most half a MiB.
pub(crate) const MAX_CONSOLE_CLIENTS: usize = 1_000;
