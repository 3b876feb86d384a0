//! Sessions: many calls on one stream. `event_loop` starts them, `running_calls` has those in flight, `new_calls` the
//! limit that the client is told, `send_queue` the answers that the connection has not sent yet, and `deferred` the reads
//! that wait for room there. The `framing` is that of gRPC (`codec`), or JSON on an upgraded connection (`json_lines`).
//!
//! A session is limited in calls and in bytes, in both directions. At a limit the node stops reading, and the flow
//! control of HTTP/2 or TCP stops the client. If the client disconnects, running calls still complete.

mod codec;
mod deferred;
mod event_loop;
mod framing;
mod json_lines;
mod new_calls;
mod running_calls;
mod send_queue;

use std::convert::Infallible;
use std::future::Ready;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use axum::response::IntoResponse as _;
use http::{Method, Request as HttpRequest, StatusCode, header};
use hyper::upgrade::OnUpgrade;
use hyper_util::rt::TokioIo;
use tokio::sync::{Semaphore, watch};
use tokio::task::JoinSet;
use tonic::codegen::BoxFuture;
use tonic::server::{Grpc, StreamingService};
use tonic::{Request, Response, Status, Streaming};

use self::codec::{Calls, GrpcFraming, SessionCodec};
use self::event_loop::Session;
pub(super) use self::framing::Malformed;
use self::send_queue::{SendQueue, SendStream};
use super::access::Caller;
use super::error::{ApiError, Code};
use super::grpc::Services;
use super::request_body::{BufferedBytes, MessageCounter, RequestBody};
use crate::base::limits;
use crate::region::failure::{Cause, Failure};

/// Retry time when there are too many sessions, or when the node shuts down.
const RETRY_AFTER: Duration = Duration::from_secs(1);

/// The value of `Upgrade` for a session in JSON.
const JSON_PROTOCOL: &str = "holdfast-session";

/// The sessions of a node. Clones share them.
#[derive(Clone)]
pub(super) struct Sessions {
    services: Services,
    /// True once the node shuts down.
    shutdown: watch::Receiver<bool>,
    tasks: Arc<Mutex<JoinSet<()>>>,
    grpc_places: Arc<Semaphore>,
    /// Counted apart: many workers could otherwise lock out the clients over gRPC, which cannot do without a session.
    json_places: Arc<Semaphore>,
}

impl Sessions {
    pub(super) fn new(services: Services, shutdown: watch::Receiver<bool>) -> Self {
        let places = || Arc::new(Semaphore::new(limits::MAX_SESSIONS));
        Self { services, shutdown, tasks: Arc::default(), grpc_places: places(), json_places: places() }
    }

    /// Opens a session over gRPC. `messages` counts the messages that are read.
    pub(super) fn open_grpc(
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

    /// Opens a session in JSON. It begins when the connection has sent the response.
    pub(super) fn open_json<B>(
        &self,
        request: &mut HttpRequest<B>,
        buffered: BufferedBytes,
    ) -> Result<axum::response::Response, ApiError> {
        let upgrade = take_upgrade(request)?;
        let caller = Caller::of(request.extensions());
        let (services, shutdown) = (self.services.clone(), self.shutdown.clone());
        self.start(&self.json_places, async move {
            let Ok(connection) = upgrade.await else { return };
            let (queue, answers) = SendQueue::new();
            let (framing, writing) =
                json_lines::open(TokioIo::new(connection), answers, services.router.clone(), buffered);
            tokio::join!(Session::new(&services, caller, framing, queue).run(shutdown), writing);
        })?;
        let headers = [(header::CONNECTION, "upgrade"), (header::UPGRADE, JSON_PROTOCOL)];
        Ok((StatusCode::SWITCHING_PROTOCOLS, headers).into_response())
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

    /// Runs a session in one of these places, unless none is free or the node shuts down.
    fn start(
        &self,
        places: &Arc<Semaphore>,
        session: impl Future<Output = ()> + Send + 'static,
    ) -> Result<(), ApiError> {
        if *self.shutdown.borrow() {
            let reason = "the node is shutting down: open the session on another one";
            return Err(ApiError::from(Cause::other(reason, RETRY_AFTER).definite()));
        }
        let place = Arc::clone(places).try_acquire_owned();
        let place = place.map_err(|_| ApiError::from(Failure::Overloaded { retry_after: RETRY_AFTER }))?;
        let mut tasks = self.tasks.lock().unwrap_or_else(PoisonError::into_inner);
        while let Some(ended) = tasks.try_join_next() {
            if let Err(error) = ended {
                tracing::error!(%error, "a session's task panicked");
            }
        }
        tasks.spawn(async move {
            session.await;
            drop(place);
        });
        Ok(())
    }
}

/// A session over gRPC that is being opened.
struct SessionHandler {
    sessions: Sessions,
    messages: MessageCounter,
}

impl StreamingService<Calls> for SessionHandler {
    type Response = bytes::BytesMut;
    type ResponseStream = SendStream;
    type Future = Ready<Result<Response<SendStream>, Status>>;

    fn call(&mut self, request: Request<Streaming<Calls>>) -> Self::Future {
        let Self { sessions, messages } = self;
        let caller = Caller::of(request.extensions());
        let framing = GrpcFraming::new(request, messages.clone());
        let (services, shutdown) = (sessions.services.clone(), sessions.shutdown.clone());
        let (queue, answers) = SendQueue::new();
        let session = async move { Session::new(&services, caller, framing, queue).run(shutdown).await };
        let started = sessions.start(&sessions.grpc_places, session);
        std::future::ready(started.map(|()| Response::new(answers)).map_err(Status::from))
    }
}

/// Returns the connection of a request that asks for a session in JSON, once it is upgraded.
fn take_upgrade<B>(request: &mut HttpRequest<B>) -> Result<OnUpgrade, ApiError> {
    if request.method() != Method::GET {
        return Err(ApiError::MethodNotAllowed { method: request.method().to_string() });
    }
    let lists = request.headers().get_all(header::UPGRADE).iter();
    let mut protocols = lists.flat_map(|list| list.as_bytes().split(|byte| *byte == b','));
    let is_asked = protocols.any(|protocol| protocol.trim_ascii().eq_ignore_ascii_case(JSON_PROTOCOL.as_bytes()));
    request.extensions_mut().remove::<OnUpgrade>().filter(|_| is_asked).ok_or_else(|| ApiError::Input {
        code: Code::InputInvalid,
        field: "upgrade",
        detail: format!(
            "a session needs HTTP/1.1 and the header `Upgrade: {JSON_PROTOCOL}`: send single requests if a proxy removes it"
        ),
    })
}
