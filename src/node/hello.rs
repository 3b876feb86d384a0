//! Asks other nodes who they are, which settings they have, and what they know about the cluster.

use std::collections::BTreeMap;
use std::time::Duration;

use futures_util::future::join_all;
use tokio::time::timeout;

use crate::base::peer_proto::v1::{HelloReply, HelloRequest};
use crate::consensus::peers::Client;
use crate::consensus::raft::NodeId;

/// How long a reply may take.
pub(super) const TIMEOUT: Duration = Duration::from_secs(2);

/// Asks one node. `client` is `None` if its address is invalid.
///
/// # Errors
/// Why there is no reply.
pub(super) async fn ask(client: Option<Client>) -> Result<HelloReply, String> {
    let mut client = client.ok_or("its address is invalid")?;
    match timeout(TIMEOUT, client.hello(HelloRequest::default())).await {
        Ok(Ok(reply)) => Ok(reply.into_inner()),
        Ok(Err(status)) => Err(status.message().to_owned()),
        Err(_) => Err("it did not respond in time".to_owned()),
    }
}

/// Asks several nodes at the same time. Those that do not reply are left out.
pub(super) async fn ask_all(nodes: impl Iterator<Item = (NodeId, Option<Client>)>) -> BTreeMap<NodeId, HelloReply> {
    let replies = nodes.map(async |(node_id, client)| Some((node_id, ask(client).await.ok()?)));
    join_all(replies).await.into_iter().flatten().collect()
}
