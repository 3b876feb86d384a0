//! Finds out at the start whether a node can serve its region without other nodes.

use std::time::Duration;

use tokio::sync::watch;
use tokio::time::timeout;

use crate::consensus::raft::{Membership, NodeId};
use crate::region::Region;

/// How long to wait for a group's members, which it reads from the disk.
const MEMBERS_TIMEOUT: Duration = Duration::from_secs(1);

/// Whether this node is the only voter of all the region's groups.
pub(super) async fn votes_alone(region: &Region, me: NodeId) -> bool {
    for group in region.groups() {
        if !votes_alone_in(group.membership(), me).await {
            return false;
        }
    }
    true
}

async fn votes_alone_in(mut membership: watch::Receiver<Membership>, me: NodeId) -> bool {
    // The result holds the channel's read lock. A second read, such as `Group::members`, would wait behind a writer that
    // waits for this lock, and the node would never start.
    let known = timeout(MEMBERS_TIMEOUT, membership.wait_for(|members| !members.nodes.is_empty())).await;
    matches!(known, Ok(Ok(members)) if members.voters.iter().eq([&me]))
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc::sync_channel;
    use std::thread::Builder;

    use super::*;
    use crate::consensus::raft::Address;

    #[test]
    fn the_check_ends_while_the_members_change() {
        let members = Membership { voters: [1].into(), nodes: [(1, Address::default())].into(), ..Default::default() };
        let (publisher, membership) = watch::channel(members);
        let (done, ended) = sync_channel(1);
        let change = move || {
            while !publisher.is_closed() {
                publisher.send_modify(|members| members.changing = !members.changing);
            }
        };
        let check = move || {
            let runtime = tokio::runtime::Builder::new_current_thread().enable_time().build().unwrap();
            for me in [1, 2].repeat(20_000) {
                assert_eq!(runtime.block_on(votes_alone_in(membership.clone(), me)), me == 1);
            }
            done.send(()).unwrap();
        };
        let threads = [Builder::new().spawn(change).unwrap(), Builder::new().spawn(check).unwrap()];
        ended.recv_timeout(Duration::from_secs(60)).expect("the check and the publisher wait for each other");
        for thread in threads {
            thread.join().unwrap();
        }
    }
}
