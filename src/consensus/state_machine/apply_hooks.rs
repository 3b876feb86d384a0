//! Callbacks that a group runs for the changes that it applies.

use crate::base::ids::RecordKey;
use crate::rules::reservation::pause::AttemptEvent;
use crate::rules::reservation::record::ActiveGrant;

/// The change of one key in a batch.
#[derive(Clone, Debug)]
pub struct ChangedKey {
    /// The key.
    pub key: RecordKey,
    /// The grant whose lease runs from now on, if there is one.
    pub active_grant: Option<ActiveGrant>,
    /// What the attempt of a job or a signed webhook has come to.
    pub attempt: Option<AttemptEvent>,
}

/// Callbacks for changes. They run on the task that applies entries, so they must be quick and must not wait.
pub struct ApplyHooks {
    /// Runs before the changes become visible. Starts leases.
    pub before: ChangeHook,
    /// Runs after the changes are visible. Wakes calls that wait for one of the keys.
    pub after: ChangeHook,
    /// Runs after a snapshot has replaced the whole state. Wakes all waiting calls.
    pub state_replaced: Box<dyn Fn() + Send + Sync>,
}

/// Receives the changes of a batch.
type ChangeHook = Box<dyn Fn(&[ChangedKey]) + Send + Sync>;
