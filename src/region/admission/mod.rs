//! Whether a new grant may be made: `free_disk`, `quotas`, `rate_limit`, and `fair_share` for capacity that tenants
//! share. `client_anomalies` reports clients that misuse keys, and refuses nothing.

pub(super) mod client_anomalies;
pub(super) mod fair_share;
pub(super) mod quotas;
pub(super) mod rate_limit;
