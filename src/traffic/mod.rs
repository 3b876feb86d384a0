//! The requests that gateways and middleware report, added up by day. Pure: `store` keeps the sums, and `governance`
//! interprets them.

mod counts;
mod summary;

pub use counts::{ClientCounts, Counts, OTHER, REPLAY_AGE_BOUNDS_MS};
pub use summary::{Day, EndpointId, Gap, TrafficSummary};
