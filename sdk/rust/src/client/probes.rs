//! Asks suspect and new nodes in the background whether they respond, so that no call has to find that out. The view
//! decides when a probe is due.

use std::sync::{Arc, PoisonError, Weak};
use std::time::Duration;

use tokio::sync::oneshot;

use super::clock::Moment;
use super::cluster_view::Picked;
use super::{Client, Inner};

pub(super) const PROBE_TIMEOUT: Duration = Duration::from_secs(3);

impl Client {
    /// Starts the probes that are due. Each receiver resolves when its probe has ended, and may be dropped.
    pub(super) fn start_probes(&self) -> Vec<oneshot::Receiver<()>> {
        let due = self.0.view().begin_probes(Moment::now());
        let start = |picked| {
            let (running, ended) = oneshot::channel();
            self.spawn_upkeep(probe(Arc::downgrade(&self.0), picked, running));
            ended
        };
        due.into_iter().map(start).collect()
    }

    /// Starts a task that ends with the client, and for which `settle` does not wait.
    pub(super) fn spawn_upkeep(&self, task: impl Future<Output = ()> + Send + 'static) {
        let mut tasks = self.0.refresh_tasks.lock().unwrap_or_else(PoisonError::into_inner);
        while tasks.try_join_next().is_some() {}
        tasks.spawn_on(task, &self.0.runtime);
    }
}

async fn probe(client: Weak<Inner>, picked: Picked, _running: oneshot::Sender<()>) {
    let has_passed = match picked.node.topology(PROBE_TIMEOUT).await {
        Ok(_) => true,
        // A proxy at a configured address may refuse this method, and pass calls.
        Err(failed) => picked.configured && failed.retry_after.is_none(),
    };
    if has_passed && let Some(client) = client.upgrade() {
        client.view().pass_probe(picked.serial);
    }
}
