//! Limits of `holdfast drill` with a file of requests, each with its unit and its reason.

/// Requests that one drill sends. Each has real effects, and takes seconds.
pub(crate) const MAX_DRILL_REQUESTS: usize = 1_000;
/// Bytes of the file, and of one body. No middleware compares more of a request.
pub(crate) const MAX_DRILL_REQUEST_BYTES: usize = 1024 * 1024;
/// Bytes of a response. It is above the largest stored one, so that the drill can report a response as too large.
pub(crate) const MAX_DRILL_RESPONSE_BYTES: usize = 16 * 1024 * 1024;
/// Variables in a chain of which each refers to the next. It ends a circle.
pub(crate) const MAX_DRILL_VARIABLE_DEPTH: usize = 16;
/// Uses of variables in one request. Nested ones could otherwise take exponential time.
pub(crate) const MAX_DRILL_VARIABLE_USES: usize = 10_000;
