//! A fake node for tests: it keeps keys in memory, and can be set to break the guarantees of a real one.

mod admin;

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use futures_util::{StreamExt as _, stream};
use holdfast_client::proto::v1;
use holdfast_client::proto::v1::admin_server::AdminServer;
use holdfast_client::proto::v1::reservations_server::{Reservations, ReservationsServer};
use tonic::transport::server::TcpIncoming;
use tonic::{Code, Request, Response, Status, Streaming};
use tonic_types::{ErrorDetails, StatusExt as _};

use self::admin::FakeAdmin;

/// The fault of a fake node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Fault {
    /// None.
    None,
    /// Changes a byte in every replayed body.
    WrongByte,
    /// Grants a completed key again.
    DoubleGrant,
    /// Replies that another attempt is running.
    InProgress,
    /// Records every completion as late.
    Late,
    /// Fails every Complete.
    Overloaded,
    /// Never responds.
    Silent,
}

/// A fake node that runs on its own threads until it is dropped.
pub(crate) struct FakeNode {
    /// The address that it listens on.
    pub(crate) address: SocketAddr,
    _runtime: tokio::runtime::Runtime,
}

impl FakeNode {
    /// Starts a fake node.
    pub(crate) fn start(fault: Fault) -> anyhow::Result<Self> {
        let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(1).enable_all().build()?;
        let incoming = runtime.block_on(async { TcpIncoming::bind(SocketAddr::from(([127, 0, 0, 1], 0))) })?;
        let incoming = incoming.with_nodelay(Some(true));
        let address = incoming.local_addr()?;
        let serving = tonic::transport::Server::builder()
            .add_service(ReservationsServer::new(FakeReservations { fault, envelopes: Arc::default() }))
            .add_service(AdminServer::new(FakeAdmin { fault }))
            .serve_with_incoming(incoming);
        drop(runtime.spawn(serving));
        Ok(Self { address, _runtime: runtime })
    }
}

#[derive(Clone)]
struct FakeReservations {
    fault: Fault,
    envelopes: Arc<Mutex<BTreeMap<String, v1::Envelope>>>,
}

const TOKEN: v1::FencingToken = v1::FencingToken { epoch: 1, sequence: 7 };

impl FakeReservations {
    fn envelope(&self, key: &str) -> Option<v1::Envelope> {
        self.envelopes.lock().unwrap_or_else(PoisonError::into_inner).get(key).cloned()
    }

    fn replay(&self, mut envelope: v1::Envelope) -> v1::reserve_response::Outcome {
        match self.fault {
            Fault::DoubleGrant => return grant(),
            Fault::InProgress => {
                return v1::reserve_response::Outcome::InProgress(v1::InProgress { retry_after_ms: 1 });
            }
            Fault::WrongByte => {
                let mut body = envelope.body.to_vec();
                if let Some(byte) = body.last_mut() {
                    *byte ^= 1;
                }
                envelope.body = body.into();
            }
            Fault::None | Fault::Late | Fault::Overloaded | Fault::Silent => {}
        }
        v1::reserve_response::Outcome::Replay(v1::Replay { envelope: Some(envelope), ..v1::Replay::default() })
    }
}

fn grant() -> v1::reserve_response::Outcome {
    v1::reserve_response::Outcome::Granted(v1::Granted {
        token: "1.7.x".to_owned(),
        fencing: Some(TOKEN),
        start_within_ms: 1_000,
        finish_within_ms: 30_000,
        lease_ms: 30_000,
        attempt: 1,
        ..v1::Granted::default()
    })
}

type RpcResult<T> = Result<Response<T>, Status>;

#[tonic::async_trait]
impl Reservations for FakeReservations {
    async fn reserve(&self, request: Request<v1::ReserveRequest>) -> RpcResult<v1::ReserveResponse> {
        if self.fault == Fault::Silent {
            std::future::pending::<()>().await;
        }
        let request = request.into_inner();
        let outcome = match self.envelope(&request.key) {
            Some(envelope) => self.replay(envelope),
            None => grant(),
        };
        Ok(Response::new(v1::ReserveResponse { outcome: Some(outcome), epoch: None }))
    }

    async fn complete(&self, request: Request<v1::CompleteRequest>) -> RpcResult<v1::CompleteResponse> {
        if self.fault == Fault::Overloaded {
            let definite = [("definite".to_owned(), "true".to_owned())];
            let mut details = ErrorDetails::with_error_info("overloaded", "holdfast", definite);
            details.set_retry_info(Some(Duration::from_millis(10)));
            return Err(Status::with_error_details(Code::ResourceExhausted, "too many calls are waiting", details));
        }
        let request = request.into_inner();
        let envelope = request.envelope.unwrap_or_default();
        self.envelopes.lock().unwrap_or_else(PoisonError::into_inner).insert(request.key, envelope);
        let recorded = if self.fault == Fault::Late { v1::Recorded::Late } else { v1::Recorded::Answer };
        let completed = v1::Completed { recorded: recorded.into(), expires_at_unix_ms: 0 };
        let outcome = Some(v1::complete_response::Outcome::Completed(completed));
        Ok(Response::new(v1::CompleteResponse { outcome, epoch: None }))
    }

    async fn lookup(&self, request: Request<v1::LookupRequest>) -> RpcResult<v1::LookupResponse> {
        let record = match request.into_inner().key.as_str() {
            "unknown" => Some(v1::Record {
                state: v1::KeyState::OutcomeUnknown.into(),
                fencing: Some(TOKEN),
                attempt: 1,
                ..v1::Record::default()
            }),
            _ => None,
        };
        let epoch = v1::Epoch { home: "local".to_owned(), partition: 0, epoch: 1, position: 0, leader: 0 };
        Ok(Response::new(v1::LookupResponse { record, epoch: Some(epoch) }))
    }

    async fn resolve(&self, request: Request<v1::ResolveRequest>) -> RpcResult<v1::ResolveResponse> {
        let request = request.into_inner();
        if request.actor.is_empty() {
            return Err(Status::invalid_argument("actor is empty"));
        }
        let outcome = match request.fencing == Some(TOKEN) {
            true => v1::resolve_response::Outcome::Resolved(v1::Resolved { state: v1::KeyState::Completed.into() }),
            false => v1::resolve_response::Outcome::StaleToken(v1::StaleToken { state: v1::KeyState::Held.into() }),
        };
        Ok(Response::new(v1::ResolveResponse { outcome: Some(outcome), epoch: None }))
    }

    async fn release(&self, _: Request<v1::ReleaseRequest>) -> RpcResult<v1::ReleaseResponse> {
        Err(Status::unimplemented("no test needs it"))
    }

    async fn extend(&self, _: Request<v1::ExtendRequest>) -> RpcResult<v1::ExtendResponse> {
        Err(Status::unimplemented("no test needs it"))
    }

    async fn checkpoint(&self, _: Request<v1::CheckpointRequest>) -> RpcResult<v1::CheckpointResponse> {
        Err(Status::unimplemented("no test needs it"))
    }

    async fn claim(&self, _: Request<v1::ClaimRequest>) -> RpcResult<v1::ClaimResponse> {
        Err(Status::unimplemented("no test needs it"))
    }

    async fn epochs(&self, _: Request<v1::EpochsRequest>) -> RpcResult<v1::EpochsResponse> {
        Err(Status::unimplemented("no test needs it"))
    }

    type SessionStream = tonic::codegen::BoxStream<v1::SessionResponse>;

    async fn session(&self, calls: Request<Streaming<v1::SessionRequest>>) -> RpcResult<Self::SessionStream> {
        let keys = self.clone();
        let hello = v1::SessionResponse { answers: Vec::new(), max_in_flight: 64 };
        let answered = calls.into_inner().then(move |request| {
            let keys = keys.clone();
            async move {
                let mut answers = Vec::new();
                for call in request?.calls {
                    answers.push(keys.call(call).await);
                }
                Ok(v1::SessionResponse { answers, max_in_flight: 0 })
            }
        });
        Ok(Response::new(Box::pin(stream::once(async { Ok(hello) }).chain(answered))))
    }

    async fn topology(&self, _: Request<v1::TopologyRequest>) -> RpcResult<v1::TopologyResponse> {
        Ok(Response::new(v1::TopologyResponse { partitions: 1, leaders: vec![0], ..Default::default() }))
    }
}

impl FakeReservations {
    async fn call(&self, call: v1::SessionCall) -> v1::SessionAnswer {
        use v1::session_answer::Answer;
        let result = match call.call {
            Some(v1::session_call::Call::Reserve(request)) => {
                self.reserve(Request::new(request)).await.map(|answer| Answer::Reserve(answer.into_inner()))
            }
            Some(v1::session_call::Call::Complete(request)) => {
                self.complete(Request::new(request)).await.map(|answer| Answer::Complete(answer.into_inner()))
            }
            _ => Err(Status::unimplemented("no test needs it")),
        };
        let answer = result.unwrap_or_else(|status| {
            Answer::Failure(v1::Failure {
                code: "overloaded".to_owned(),
                message: status.to_string(),
                ..v1::Failure::default()
            })
        });
        v1::SessionAnswer { id: call.id, answer: Some(answer) }
    }
}
