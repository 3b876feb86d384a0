//! Reads all keys of a tenant from a node, for commands that need them in no order.

use holdfast_client::proto::v1;
use tonic::{Status, Streaming};

use crate::base::limits;
use crate::cli::client::{NodeConnection, RESPONSE_TIMEOUT};
use crate::cli::exit::CommandError;
use crate::cli::output;

/// A scan begins its partition again after its stream has broken. After this number of breaks in one partition, the keys
/// are listed instead: behind a proxy that ends long streams, the scan would never finish.
const MAX_BREAKS: u32 = 3;

/// The keys of a tenant. Each that exists all the time is returned at least once.
pub(crate) struct TenantKeys<'a> {
    node: &'a NodeConnection,
    partitions: u32,
    request: v1::ScanKeysRequest,
    stream: Option<Streaming<v1::ScanKeysResponse>>,
    breaks: u32,
    /// Where the list continues, if the keys cannot be scanned.
    list_after: Option<String>,
}

impl<'a> TenantKeys<'a> {
    /// The keys of an endpoint, or of all if its name is empty, in a cluster with that number of partitions.
    pub(crate) fn new(node: &'a NodeConnection, partitions: u32, tenant: &str, endpoint: &str) -> Self {
        let request = v1::ScanKeysRequest { tenant: tenant.to_owned(), endpoint: endpoint.to_owned(), partition: 0 };
        Self { node, partitions, request, stream: None, breaks: 0, list_after: None }
    }

    /// The next keys, which may be none. `None` at the end.
    ///
    /// # Errors
    /// If a call fails. No key is lost if this is then called again.
    pub(crate) async fn next_page(&mut self) -> Result<Option<Vec<v1::KeySummary>>, CommandError> {
        if self.request.partition == self.partitions {
            return Ok(None);
        }
        if let Some(after) = self.list_after.clone() {
            return self.list(after).await.map(Some);
        }
        let mut stream = match self.stream.take() {
            Some(stream) => stream,
            None => self.node.response(self.node.admin().scan_keys(self.request.clone()).await)?,
        };
        let page = match tokio::time::timeout(RESPONSE_TIMEOUT, stream.message()).await {
            Ok(Ok(Some(page))) => page,
            broken => {
                let status = broken.ok().and_then(Result::err);
                let why = status.as_ref().map_or("no response", Status::message);
                output::emit_stderr(&format!("the scan of partition {} begins again: {why}", self.request.partition));
                self.breaks += 1;
                self.list_after = (self.breaks == MAX_BREAKS).then(String::new);
                return Ok(Some(Vec::new()));
            }
        };
        match page.last {
            true => (self.request.partition, self.breaks) = (self.request.partition + 1, 0),
            false => self.stream = Some(stream),
        }
        Ok(Some(page.keys))
    }

    async fn list(&mut self, after: String) -> Result<Vec<v1::KeySummary>, CommandError> {
        let (is_first, limit) = (after.is_empty(), Some(*limits::LIST_KEYS.end()));
        let v1::ScanKeysRequest { tenant, endpoint, .. } = self.request.clone();
        let request = v1::ListKeysRequest { tenant, endpoint, after, limit, ..v1::ListKeysRequest::default() };
        let page = self.node.response(self.node.queries().list_keys(request).await)?;
        if page.next.is_empty() {
            self.request.partition = self.partitions;
        } else if is_first {
            output::emit_stderr("listing the keys, which is slow in a large store: the streams of the node break");
        }
        self.list_after = Some(page.next);
        Ok(page.keys)
    }
}
