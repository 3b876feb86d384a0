//! Serves the calls that another node forwards on one stream. They run concurrently and are answered in any order;
//! answers that are ready together share a message. While the maximum number of calls is running, the stream is not
//! read.

#[cfg(test)]
mod tests;

use std::collections::HashMap;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};

use futures_util::Stream;
use prost::Message as _;
use tokio::task::{AbortHandle, JoinSet};
use tonic::Status;

use super::call_runner;
use crate::base::clock;
use crate::base::limits;
use crate::base::peer_proto::v1::{ForwardAnswer, ForwardReply, ForwardRequest};
use crate::region::Region;

/// Answers the calls of a stream on this node. Ends after the last answer once `requests` has ended.
pub(super) fn serve_forwarded_calls<S>(
    region: Arc<Region>,
    requests: S,
) -> impl Stream<Item = Result<ForwardReply, Status>> + Send
where
    S: Stream<Item = Result<ForwardRequest, Status>> + Send + Unpin,
{
    ForwardedCalls { region, requests: Some(requests), running: JoinSet::new(), reserves: HashMap::new() }
}

struct ForwardedCalls<S> {
    region: Arc<Region>,
    /// `None` once the stream has ended.
    requests: Option<S>,
    /// Aborted when the stream ends: the forwarding node receives no more answers.
    running: JoinSet<ForwardAnswer>,
    /// The running Reserves by id, for those whose clients leave.
    reserves: HashMap<u64, AbortHandle>,
}

impl<S: Stream<Item = Result<ForwardRequest, Status>> + Unpin> ForwardedCalls<S> {
    fn start_calls(&mut self, context: &mut Context<'_>) {
        while self.running.len() < limits::MAX_FORWARDED_CALLS {
            let Some(requests) = &mut self.requests else { return };
            match Pin::new(requests).poll_next(context) {
                Poll::Pending => return,
                Poll::Ready(Some(Ok(request))) => {
                    let received = clock::monotonic();
                    for call in request.calls {
                        let region = Arc::clone(&self.region);
                        let id = call.reserve_id();
                        let task = self
                            .running
                            .spawn(async move { call_runner::run_forwarded_call(&region, call, received).await });
                        self.reserves.extend(id.map(|id| (id, task)));
                    }
                    request.abandoned.iter().filter_map(|id| self.reserves.remove(id)).for_each(|task| task.abort());
                }
                // A broken stream is treated like one that has ended.
                Poll::Ready(None | Some(Err(_))) => self.requests = None,
            }
        }
    }

    /// Returns the answers that are ready.
    fn take_answers(&mut self, context: &mut Context<'_>) -> Result<Vec<ForwardAnswer>, Status> {
        let (mut answers, mut bytes) = (Vec::new(), 0_usize);
        while answers.len() < limits::MAX_CALLS_PER_FORWARD_MESSAGE && bytes < limits::MAX_FORWARD_MESSAGE_BYTES {
            match self.running.poll_join_next(context) {
                Poll::Pending | Poll::Ready(None) => break,
                Poll::Ready(Some(Ok(answer))) => {
                    bytes = bytes.saturating_add(answer.encoded_len());
                    self.reserves.remove(&answer.answer.as_ref().map_or(0, |answer| answer.id));
                    answers.push(answer);
                }
                // Its place is free, and no answer will cause the poll that reads further calls.
                Poll::Ready(Some(Err(error))) if error.is_cancelled() => context.waker().wake_by_ref(),
                Poll::Ready(Some(Err(error))) => {
                    // The panicked call has no answer. Ending the stream makes all of its calls fail as indefinite, so
                    // that no caller waits forever.
                    tracing::error!(%error, "a call's task panicked");
                    return Err(Status::internal("a call failed unexpectedly"));
                }
            }
        }
        Ok(answers)
    }
}

impl<S: Stream<Item = Result<ForwardRequest, Status>> + Unpin> Stream for ForwardedCalls<S> {
    type Item = Result<ForwardReply, Status>;

    fn poll_next(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        let this = self.get_mut();
        this.start_calls(context);
        let answers = match this.take_answers(context) {
            Ok(answers) => answers,
            Err(status) => return Poll::Ready(Some(Err(status))),
        };
        if !answers.is_empty() {
            return Poll::Ready(Some(Ok(ForwardReply { answers, mark: None })));
        }
        if this.requests.is_none() && this.running.is_empty() {
            return Poll::Ready(None);
        }
        Poll::Pending
    }
}
