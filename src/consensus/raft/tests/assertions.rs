//! The build for tests has the assertions and the validators of openraft (`[profile.dev]` in Cargo.toml).

use std::error::Error;

use openraft::errors::{Fatal, RaftError};
use openraft::raft::AppendEntriesRequest;
use openraft::vote::RaftLeaderId as _;
use validit::{Valid, Validate};

use super::cluster::Cluster;
use crate::consensus::raft::types::{EntryId, Leader, Vote};

/// No leader has another entry in place of a committed one. Without assertions, openraft accepts the claim.
#[test]
fn assertions_of_openraft_are_on() {
    let cluster = Cluster::create(1);
    cluster.write(&[1], 1);
    let request = AppendEntriesRequest {
        vote: Vote::new_committed(99, 2),
        prev_log_id: Some(EntryId::new(Leader::new(99, 2).to_committed(), 1)),
        entries: Vec::new(),
        leader_commit: None,
    };
    let reply = cluster.wait("a reply", cluster.group(1).raft.append_entries(request));
    assert!(matches!(reply, Err(RaftError::Fatal(Fatal::Panicked))), "{reply:?}");
}

#[test]
#[should_panic(expected = "invalid state: planted")]
fn assertions_of_validit_are_on() {
    struct Invalid(u8);
    impl Validate for Invalid {
        fn validate(&self) -> Result<(), Box<dyn Error>> {
            Err("planted".into())
        }
    }
    assert_eq!(Valid::new(Invalid(1)).0, 1);
}
