//! Sends heartbeats to one follower on a stream that stays open between them.
//!
//! openraft sends no heartbeat while it waits for the reply to the last one, and a leader without recent replies refuses
//! writes. So the wait ends after one interval, and on a slower link a reply answers the next heartbeat. That extends
//! openraft's lease of a leader by one round trip, which is safe: no read relies on heartbeats
//! ([`linearizable_reads`](super::linearizable_reads)).

use futures_util::{StreamExt as _, stream};
use openraft::raft::{AppendEntriesRequest, AppendError};
use tokio::sync::mpsc;
use tokio::task::JoinSet;

use crate::base::limits;
use crate::consensus::raft::network::start_pipeline;
use crate::consensus::raft::pipeline::{AppendResult, Target};
use crate::consensus::raft::types::Types;

/// The heartbeats of one group to one follower.
#[derive(Default)]
pub(super) struct Heartbeats {
    stream: Option<HeartbeatStream>,
}

/// A stream to the follower. It ends with its first error.
struct HeartbeatStream {
    requests: mpsc::Sender<AppendEntriesRequest<Types>>,
    replies: mpsc::Receiver<AppendResult>,
    /// Reads replies when they arrive, since each has a reading of the follower's clock.
    _task: JoinSet<()>,
}

impl HeartbeatStream {
    fn open(target: Target) -> Self {
        // One heartbeat waits while the stream opens or is full. More would add nothing.
        let (requests, mut queued) = mpsc::channel(1);
        let (sender, replies) = mpsc::channel(limits::MAX_APPENDS_IN_FLIGHT);
        let mut task = JoinSet::new();
        task.spawn(async move {
            let opened = start_pipeline(&target, stream::poll_fn(move |context| queued.poll_recv(context))).await;
            let mut replies = opened.unwrap_or_else(|error| Box::pin(stream::iter([Err(error)])));
            while let Some(reply) = replies.next().await
                && sender.send(reply).await.is_ok()
            {}
        });
        Self { requests, replies, _task: task }
    }

    /// The last of the replies that arrived after openraft had stopped waiting.
    fn late_reply(&mut self) -> Option<AppendResult> {
        std::iter::from_fn(|| self.replies.try_recv().ok()).last()
    }
}

impl Heartbeats {
    /// Sends a heartbeat, and returns the next reply, which may be that to an earlier one. May be cancelled.
    pub(super) async fn send(
        &mut self,
        target: &Target,
        heartbeat: AppendEntriesRequest<Types>,
    ) -> Option<AppendResult> {
        // An earlier error says nothing about now: the peer may have restarted.
        let late = self.stream.as_mut().and_then(HeartbeatStream::late_reply).filter(Result::is_ok);
        let open = self.stream.take().filter(|stream| !stream.requests.is_closed());
        let stream = self.stream.insert(open.unwrap_or_else(|| HeartbeatStream::open(target.clone())));
        let matching = heartbeat.prev_log_id;
        let _sent = stream.requests.try_send(heartbeat);
        let reply = if late.is_some() { late } else { stream.replies.recv().await };
        // openraft takes any conflict for one at this heartbeat's entry.
        reply.filter(
            |reply| !matches!(reply, Ok(Err(AppendError::Conflict { log_id, .. })) if Some(*log_id) != matching),
        )
    }
}
