//! The move of a tenant between two clusters (ADR 0040): to which callers each of them grants.
//!
//! At most one of the two is the primary, and only the primary grants to a caller that asks no other cluster. So any two
//! callers that get grants have a cluster in common.

use std::fmt;

use holdfast_client::keys::BOTH_CLUSTERS_NONCE;

use crate::base::ids::Nonce;

/// The part of this cluster in the last move of a tenant.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TenantMove {
    /// Names the pair of clusters. Callers send it, so that those of an earlier move are refused.
    pub id: u32,
    /// Whether this cluster has all keys of the tenant. Otherwise it is the secondary.
    pub is_primary: bool,
    /// The id of the other cluster.
    pub other_cluster: String,
    /// Counts the changes in this cluster, from 1, so that a command cannot act on a role that it read before another
    /// command ran.
    pub revision: u64,
}

/// Why a caller gets no grant. The text follows the name of the tenant.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum MoveRefusal {
    /// The caller asks only the secondary, which may lack the key.
    #[error("is being moved, or has moved, and this cluster may lack its keys: call cluster {primary}")]
    Secondary {
        /// The id of the other cluster.
        primary: String,
    },
    /// The caller asks two clusters that are not those of the move, so neither may be the primary.
    #[error("has no move with the caller's move_id: use the one that `holdfast ctl tenant move` prints")]
    OtherMove,
}

/// Checks whether the caller with this nonce may get a grant.
///
/// # Errors
/// If another caller could get the same key from another cluster.
pub(crate) fn check_caller(last_move: Option<&TenantMove>, nonce: Option<&Nonce>) -> Result<(), MoveRefusal> {
    let after_prefix = nonce.and_then(|nonce| nonce.as_bytes().strip_prefix(BOTH_CLUSTERS_NONCE));
    match (last_move, after_prefix) {
        (Some(part), Some(rest)) if rest.starts_with(&part.id.to_be_bytes()) => Ok(()),
        (_, Some(_)) => Err(MoveRefusal::OtherMove),
        (Some(part), None) if !part.is_primary => Err(MoveRefusal::Secondary { primary: part.other_cluster.clone() }),
        (_, None) => Ok(()),
    }
}

impl fmt::Display for TenantMove {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let role = if self.is_primary { "primary" } else { "secondary" };
        write!(f, "{role}, with cluster {}", self.other_cluster)
    }
}
