//! The requests that gateways and middleware report, added up by day. Pure: `store` keeps the sums, and `governance`
//! interprets them.
//!
//! | file | subject |
//! |---|---|
//! | `counts` | the counts of an endpoint |
//! | `report` | a report, and its reporter |
//! | `decide` | what a report changes: sums, limits, expiry |
//! | `summary` | the sums of a period |

mod counts;
mod decide;
mod report;
mod summary;
#[cfg(test)]
mod tests;

pub use counts::{ClientCounts, Counts};
pub(crate) use counts::{OTHER, REPLAY_AGE_BOUNDS_MS};
pub(crate) use decide::{TrafficRows, TrafficWrite};
pub use decide::{TrafficState, decide};
pub use report::{Report, Reporter};
pub use summary::{Day, EndpointId};
pub(crate) use summary::{Gap, TrafficSummary};
