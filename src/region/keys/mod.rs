//! Serves calls on keys.
//!
//! | files | subject |
//! |---|---|
//! | `reserve` | the steps of a Reserve, in their order |
//! | `granted_keys` | all other calls |
//! | `placement`, `routing`, `local_grants` | the home of a call, and the node that serves it |
//! | `leader_call`, `replays` | reads and proposals on the leader; responses of completed keys |
//! | `registration`, `voter` | collects the votes of the regions; votes |
//! | `revalidation`, `token_signer` | the last checks of a grant, and its token |

pub(super) mod granted_keys;
pub(super) mod leader_call;
pub(super) mod local_grants;
pub(super) mod placement;
pub(super) mod registration;
pub(super) mod replays;
pub(super) mod reserve;
pub(super) mod revalidation;
pub(super) mod routing;
pub(super) mod token_signer;
pub(super) mod voter;
