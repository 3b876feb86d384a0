//! Reads all keys in doubt from a node, for `ctl`, `reconcile` and `drill`.

use std::collections::BTreeSet;

use holdfast_client::proto::v1;
use tonic::Code;

use crate::cli::client::NodeConnection;
use crate::cli::exit::CommandError;

/// The keys in doubt of all tenants.
#[derive(Debug, Default)]
pub(super) struct DoubtList {
    pub(super) keys: Vec<v1::KeyInDoubt>,
    /// Why further keys may be in doubt.
    pub(super) gaps: BTreeSet<String>,
}

impl DoubtList {
    /// Reads all pages. If the node cannot list them now, that is a gap: the commands have more to say than the list.
    pub(super) async fn read(node: &NodeConnection) -> Result<Self, CommandError> {
        let mut list = Self::default();
        let mut after = String::new();
        loop {
            let page = match node.admin().keys_in_doubt(v1::KeysInDoubtRequest { after }).await {
                Err(status) if status.code() == Code::Unavailable => last_page(status.message()),
                answer => node.response(answer)?,
            };
            list.keys.extend(page.keys);
            list.gaps.extend(page.gaps);
            if page.next.is_empty() {
                return Ok(list);
            }
            after = page.next;
        }
    }
}

fn last_page(reason: &str) -> v1::KeysInDoubtResponse {
    let gaps = vec![format!("the node cannot list the keys in doubt: {reason}")];
    v1::KeysInDoubtResponse { gaps, ..v1::KeysInDoubtResponse::default() }
}
