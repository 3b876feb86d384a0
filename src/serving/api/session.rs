//! Sessions: many calls on one stream. `codec` splits messages into calls, `event_loop` starts them, `running_calls` has
//! those in flight, and `send_queue` the answers that the connection has not sent yet.
//!
//! A session is limited in calls and in bytes, in both directions. At a limit the node stops reading, and the flow
//! control of HTTP/2 stops the client. If the client disconnects, running calls still complete.

mod codec;
mod event_loop;
mod running_calls;
mod send_queue;

use std::convert::Infallible;
use std::future::Ready;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use http::Request as HttpRequest;
use tokio::sync::{Semaphore, watch};
use tokio::task::JoinSet;
use tonic::codegen::BoxFuture;
use tonic::server::{Grpc, StreamingService};
use tonic::{Request, Response, Status, Streaming};

use self::codec::{Calls, SessionCodec};
use self::event_loop::Session;
use self::send_queue::{SendQueue, SendStream};
use super::access::Caller;
use super::error::ApiError;
use super::grpc::Services;
use super::request_body::{MessageCounter, RequestBody};
use crate::base::limits;
use crate::region::failure::{Cause, Failure};

/// Retry time when there are too many sessions, or when the node shuts down.
const RETRY_AFTER: Duration = Duration::from_secs(1);

/// The sessions of a node. Clones share them.
#[derive(Clone)]
pub(super) struct Sessions {
    services: Services,
    /// True once the node shuts down.
    shutdown: watch::Receiver<bool>,
    tasks: Arc<Mutex<JoinSet<()>>>,
    permits: Arc<Semaphore>,
}

impl Sessions {
    pub(super) fn new(services: Services, closing: watch::Receiver<bool>) -> Self {
        let places = Arc::new(Semaphore::new(limits::MAX_SESSIONS));
        Self { services, shutdown: closing, tasks: Arc::default(), permits: places }
    }

    /// Opens a session. `messages` counts the messages that are read.
    pub(super) fn open(
        &self,
        request: HttpRequest<RequestBody>,
        messages: MessageCounter,
    ) -> BoxFuture<http::Response<tonic::body::Body>, Infallible> {
        let opening = SessionHandler { sessions: self.clone(), messages };
        Box::pin(async move {
            let mut grpc = Grpc::new(SessionCodec).max_decoding_message_size(limits::MAX_GRPC_MESSAGE_BYTES);
            Ok(grpc.streaming(opening, request).await)
        })
    }

    /// Waits until every session has ended. Aborts those that are open after `timeout`. No session may be opened
    /// meanwhile.
    pub(super) async fn drain(self, timeout: Duration) {
        let mut tasks = std::mem::take(&mut *self.tasks.lock().unwrap_or_else(PoisonError::into_inner));
        let all_ended = async { while tasks.join_next().await.is_some() {} };
        if tokio::time::timeout(timeout, all_ended).await.is_err() {
            tracing::warn!(open = tasks.len(), "ending sessions whose calls are still running");
            tasks.shutdown().await;
        }
    }

    fn start(
        &self,
        caller: Caller,
        incoming: Streaming<Calls>,
        messages: MessageCounter,
    ) -> Result<SendStream, ApiError> {
        if *self.shutdown.borrow() {
            let reason = "the node is shutting down: open the session on another one";
            return Err(ApiError::from(Cause::other(reason, RETRY_AFTER).definite()));
        }
        let place = Arc::clone(&self.permits).try_acquire_owned();
        let place = place.map_err(|_| ApiError::from(Failure::Overloaded { retry_after: RETRY_AFTER }))?;
        let (queue, answers) = SendQueue::new();
        answers.send_hello();
        let (services, shutdown) = (self.services.clone(), self.shutdown.clone());
        let mut tasks = self.tasks.lock().unwrap_or_else(PoisonError::into_inner);
        while let Some(ended) = tasks.try_join_next() {
            if let Err(error) = ended {
                tracing::error!(%error, "a session's task panicked");
            }
        }
        tasks.spawn(async move {
            Session::new(&services, caller, incoming, messages, queue).run(shutdown).await;
            drop(place);
        });
        Ok(answers)
    }
}

/// A session that is being opened.
struct SessionHandler {
    sessions: Sessions,
    messages: MessageCounter,
}

impl StreamingService<Calls> for SessionHandler {
    type Response = bytes::BytesMut;
    type ResponseStream = SendStream;
    type Future = Ready<Result<Response<SendStream>, Status>>;

    fn call(&mut self, request: Request<Streaming<Calls>>) -> Self::Future {
        let answers =
            self.sessions.start(Caller::of(request.extensions()), request.into_inner(), self.messages.clone());
        std::future::ready(answers.map(Response::new).map_err(Status::from))
    }
}
