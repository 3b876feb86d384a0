//! Names of earlier versions for items that have a better name now. Programs that use them still compile.

use super::{BeginResponse, Builder, Checkpoint, Client, Error, Grant, Reserve, ReserveResponse};

/// Renamed to [`ReserveResponse`].
#[deprecated(note = "renamed to `ReserveResponse`")]
pub type Asked = ReserveResponse;
/// Renamed to [`BeginResponse`].
#[deprecated(note = "renamed to `BeginResponse`")]
pub type Begun = BeginResponse;
// A type alias does not name the value of a unit struct, and `use` finds no variants through it.
pub use super::{GrantExpired as TooLate, ParseFencingTokenError as NoFencingToken, UpdateOutcome as Held};

impl Client {
    /// Renamed to [`Client::reserve_with_details`].
    ///
    /// # Errors
    /// As there.
    #[deprecated(note = "renamed to `reserve_with_details`")]
    pub async fn ask(&self, reserve: Reserve) -> Result<ReserveResponse, Error> {
        self.reserve_with_details(reserve).await
    }
}

impl Grant {
    /// Renamed to [`Grant::previous_checkpoint`].
    #[must_use]
    #[deprecated(note = "renamed to `previous_checkpoint`")]
    pub fn left_checkpoint(&self) -> Option<&Checkpoint> {
        self.previous_checkpoint()
    }
}

impl Builder {
    /// Renamed to [`Builder::fallback_nodes`].
    #[deprecated(note = "renamed to `fallback_nodes`")]
    pub fn elsewhere(self, nodes: impl IntoIterator<Item = impl Into<String>>) -> Self {
        self.fallback_nodes(nodes)
    }
}
