//! Metrics for Prometheus. Counters and histograms belong to the process and are updated where events happen. Gauges
//! are not stored: each scrape reads them from their owners.
//!
//! [`catalog`] has every metric with its labels and meaning, `recorders` the functions that count, `label_sets` the
//! limit on labels that clients choose, and `exposition` the text format. If a test runs several nodes in one process,
//! their counts add up.
//!
//! Deliberately absent: a metrics library (docs/internals/adr/0008-dependencies.md has the reasons).

pub mod catalog;
mod exposition;
pub mod gateway;
mod hazards;
mod instruments;
pub(crate) mod label_sets;
mod process;
pub(crate) mod readings;
mod recorders;
#[cfg(test)]
mod reference_docs;
mod retries;
mod security;
mod spans;

pub(crate) use exposition::{CONTENT_TYPE, Page};
pub(crate) use gateway::{
    GatewayGauges, RouteGauges, add_gateway_in_flight, count_gateway_observed, count_gateway_refusal,
    count_gateway_request, count_gateway_retry_success, count_response_defect, count_retry_budget_exhausted,
    count_upstream_failure, count_upstream_try, write_gateway,
};
pub(crate) use hazards::{Hazard, count_hazard, is_recent_hazard};
pub(crate) use instruments::Counter;
pub(crate) use label_sets::OTHER;
pub use recorders::{Change, Limit, Method, Outcome, ReserveLabels, count_call, count_record_changes, count_reserve};
pub(crate) use recorders::{
    Direction, Forwarded, Overload, count_applied, count_batch, count_forwarded, count_key_storm, count_leader_change,
    count_limited, count_log_sync, count_modified_replays, count_overload, count_read_confirmation, count_snapshot,
    count_snapshot_bytes, leader_changes, write,
};
pub(crate) use retries::{Retry, count_retry};
pub(crate) use security::{
    PlaintextConnection, count_access_refusal, count_tls_refusal, set_certificate_expiry, set_tls_reload_failing,
};
pub(crate) use security::{count_delayed_handshake, has_handshake_storm};
pub(crate) use spans::count_spans;
