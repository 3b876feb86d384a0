//! The cluster configuration on this node: `service` answers queries, `client` proposes changes to the group that `owner`
//! names, `policy_cache` has the parsed policies, `policy_tracker` their use, and `home_resolver` the fixed home of a key.

pub(super) mod client;
pub(super) mod home_resolver;
pub(super) mod owner;
pub(super) mod policy_cache;
mod policy_tracker;
pub(crate) mod service;
pub(super) mod vault_cache;
pub(super) mod version;
