//! Cluster configuration, as pure functions over values: policy revisions, fingerprint selections, tenants, regions and
//! common limits. One group decides on it, and every node applies its log.
//!
//! | module | contents |
//! |---|---|
//! | [`state`], [`command`], [`decide`](mod@decide) | the configuration, its commands, and the decisions |
//! | [`regions`], [`replication_limits`] | regions of a multi-region cluster; limits for home leases and replication lag |
//! | [`fingerprint_selection`] | which parts of a request a fingerprint covers |
//! | [`credentials`], [`access`] | who may call; roles and their permissions |
//! | [`protection`], [`erasures`] | wrapped keys, and erasures; their list, for restores |
//! | [`losses`], [`positions`] | lost keys that wait for an operator; the positions by which clients show them |
//! | [`tenant_move`] | who gets grants while a tenant is in two clusters |
//! | [`version`] | which operations and rules the nodes use |
//! | [`usage`] | stored keys and bytes of each endpoint |
//! | [`audit`] | who decided what |
//!
//! This module has no storage and no clock. The meaning of policies is in `policy`.

pub mod access;
pub mod audit;
pub mod command;
pub mod credentials;
pub mod decide;
pub mod erasures;
pub mod fingerprint_selection;
pub mod losses;
pub mod positions;
pub mod protection;
pub mod regions;
pub mod registration;
pub mod replication_limits;
pub mod state;
pub mod tenant_move;
pub mod usage;
pub mod version;

pub use command::{ConfigChange, ConfigCommand, Signature};
pub(crate) use decide::{ConfigDecision, ConfigWrite};
pub use decide::{ConfigReply, decide};
pub use state::ClusterConfig;
