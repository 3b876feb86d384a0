//! A simulated region: nodes on threads of their own share one set of keys in memory. Each can have a fault, and all
//! calls are recorded.

mod decisions;
mod endings;
mod queries;
#[expect(dead_code, unreachable_pub, reason = "the store's own rule, of which this region needs only a part")]
#[path = "../../../../src/rules/ending/mod.rs"]
mod rule;

use std::collections::{BTreeMap, VecDeque};
use std::net::SocketAddr;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use bytes::Bytes;
use futures_util::{Stream, StreamExt as _, stream};
use holdfast_client::proto::v1;
use holdfast_client::proto::v1::reservations_server::{Reservations, ReservationsServer};
use holdfast_client::proto::v1::session_answer::Answer;
use holdfast_client::proto::v1::session_call::Call;
use tonic::transport::server::TcpIncoming;
use tonic::{Code, Request, Response, Status, Streaming};
use tonic_types::{ErrorDetails, StatusExt as _};

/// When records expire: Sun, 06 Nov 1994 08:49:37 GMT.
const EXPIRES_UNIX_MS: u64 = 784_111_777_000;
/// Maximum number of calls in flight on one session.
pub(crate) const MAX_IN_FLIGHT: u32 = 8;

/// The fault of a node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Fault {
    /// No fault.
    None,
    /// Executes calls after this time.
    Slow(Duration),
    /// Executes calls, and answers neither them nor requests for the topology.
    Silent,
    /// Executes calls, and never answers.
    LosesResponses,
    /// Executes calls, and breaks the connection.
    ResetsConnection,
    /// Refuses calls, and names the leader.
    NotLeader(u64),
    /// Refuses calls because of invalid input.
    Refuses,
    /// Refuses calls because the tenant is unknown.
    TenantUnknown,
    /// Refuses calls because of the role of the caller.
    Forbidden,
    /// Refuses calls because of overload.
    Overloaded,
    /// Passes on the overload of this leader, which requests a pause of a minute.
    LeaderOverloaded(u64),
    /// Refuses sessions because it is shutting down.
    Closes,
    /// Refuses calls because no partition is available, and says in its topology that it is unhealthy.
    Unavailable,
    /// Refuses requests for the topology in that way too, as only the mock in an application's test does.
    FakesOutage,
    /// Refuses only Complete and End.
    RefusesCompletions,
    /// Refuses envelopes with a body.
    RefusesBodies,
    /// Refuses digests, because every key was granted for a fingerprint that the node computed itself.
    ComparesRequestsOnly,
}

/// A call that a node received.
#[derive(Clone, Debug, PartialEq)]
pub(crate) struct ReceivedCall {
    pub(crate) node: u64,
    pub(crate) call: Call,
}

/// The state that the nodes share.
#[derive(Debug, Default)]
struct World {
    releases: usize,
    faults: BTreeMap<u64, Fault>,
    /// The faults of the next calls on any node. They come before `faults`.
    next_faults: VecDeque<Fault>,
    keys: BTreeMap<String, Key>,
    received: Vec<ReceivedCall>,
    /// The only access token that is accepted, if one is required.
    required_token: Option<String>,
    /// The token that a proxy adds to requests without one.
    proxy_token: String,
    /// The unary methods that a proxy refuses.
    blocked: &'static [&'static str],
    /// The access token of each call, and of each session that was opened.
    tokens: Vec<String>,
    /// Calls in flight on sessions now, and their maximum so far.
    in_flight: u32,
    most_in_flight: u32,
    topology: v1::TopologyResponse,
    topology_requests: usize,
    position: u64,
    start_within_ms: u32,
    /// Remaining lease in a grant, if it is not the whole lease.
    finish_within_ms: Option<u32>,
    lease_ms: u32,
    /// Whether keys of earlier epochs are in doubt.
    doubts: bool,
    /// How many attempts a key has had before a grant.
    earlier_attempts: u32,
    /// Fixed outcomes of Reserve calls, by key.
    forced_outcomes: BTreeMap<String, v1::reserve_response::Outcome>,
    /// How many more checkpoints are stored. Later ones get a stale token.
    checkpoints_left: usize,
    queries: queries::Data,
}

#[derive(Debug, Default)]
struct Key {
    nonce: Vec<u8>,
    sequence: u64,
    held: bool,
    envelope: Option<v1::Envelope>,
    /// The fingerprint of the request; `None` matches every request.
    fingerprint: Option<Bytes>,
    checkpoint: Option<v1::CheckpointData>,
    /// What the last Reserve has said.
    is_repeatable: bool,
}

/// A simulated region.
#[derive(Clone, Debug)]
pub(crate) struct Region(Arc<Mutex<World>>);

/// A node. Dropping it closes its connections.
#[derive(Debug)]
pub(crate) struct Node {
    pub(crate) address: SocketAddr,
    runtime: Option<tokio::runtime::Runtime>,
}

impl Drop for Node {
    fn drop(&mut self) {
        if let Some(runtime) = self.runtime.take() {
            runtime.shutdown_background();
        }
    }
}

#[derive(Clone, Debug)]
struct Server {
    region: Region,
    node: u64,
    /// The access token of the request that is served.
    token: String,
}

impl Region {
    /// Starts nodes numbered from 1. Node 1 is the leader.
    pub(crate) fn start(count: u64) -> anyhow::Result<(Self, Vec<Node>)> {
        let region = Self(Arc::default());
        let mut nodes = Vec::new();
        for node in 1..=count {
            let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(1).enable_all().build()?;
            let incoming = {
                let _inside = runtime.enter();
                TcpIncoming::bind(SocketAddr::from(([127, 0, 0, 1], 0)))?.with_nodelay(Some(true))
            };
            let address = incoming.local_addr()?;
            let server = Server { region: region.clone(), node, token: String::new() };
            let routes = queries::routes(&server).add_service(ReservationsServer::new(server));
            let serving = tonic::transport::Server::builder().add_routes(routes);
            drop(runtime.spawn(serving.serve_with_incoming(incoming)));
            nodes.push(Node { address, runtime: Some(runtime) });
        }
        let mut world = region.world();
        (world.start_within_ms, world.lease_ms) = (10_000, 30_000);
        world.topology = v1::TopologyResponse {
            healthy: Some(true),
            partitions: 1,
            nodes: (1..)
                .zip(&nodes)
                .map(|(node_id, node)| v1::TopologyNode { node_id, address: node.address.to_string() })
                .collect(),
            leaders: vec![1],
        };
        drop(world);
        Ok((region, nodes))
    }

    fn world(&self) -> MutexGuard<'_, World> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(crate) fn fault(&self, node: u64, fault: Fault) {
        self.world().faults.insert(node, fault);
    }

    pub(crate) fn next_faults(&self, faults: impl IntoIterator<Item = Fault>) {
        self.world().next_faults.extend(faults);
    }

    pub(crate) fn require_token(&self, token: &str) {
        self.world().required_token = Some(token.to_owned());
    }

    pub(crate) fn add_token_in_proxy(&self, token: &str) {
        token.clone_into(&mut self.world().proxy_token);
    }

    pub(crate) fn block_in_proxy(&self, methods: &'static [&'static str]) {
        self.world().blocked = methods;
    }

    pub(crate) fn tokens(&self) -> Vec<String> {
        self.world().tokens.clone()
    }

    /// Sets the addresses of the nodes in the topology.
    pub(crate) fn advertise(&self, addresses: impl IntoIterator<Item = String>) {
        self.world().topology.nodes.iter_mut().zip(addresses).for_each(|(node, address)| node.address = address);
    }

    pub(crate) fn leader(&self, node: u64) {
        self.world().topology.leaders = vec![node];
    }

    /// Stores this many checkpoints. Later ones get a stale token.
    pub(crate) fn store_checkpoints(&self, count: usize) {
        self.world().checkpoints_left = count;
    }

    /// Returns the data of a key's checkpoint.
    pub(crate) fn checkpoint(&self, key: &str) -> Option<String> {
        Some(String::from_utf8_lossy(&self.world().keys.get(key)?.checkpoint.as_ref()?.data).into_owned())
    }

    /// Adds a key that an earlier attempt has left with a checkpoint.
    pub(crate) fn suspend(&self, key: &str, name: &str, data: &str) {
        let checkpoint = Some(v1::CheckpointData { name: name.to_owned(), data: data.to_owned().into() });
        self.world().keys.insert(key.to_owned(), Key { sequence: 1, checkpoint, ..Key::default() });
    }

    pub(crate) fn position(&self, position: u64) {
        self.world().position = position;
    }

    pub(crate) fn start_within(&self, ms: u32) {
        self.world().start_within_ms = ms;
    }

    /// Sets the remaining lease in grants.
    pub(crate) fn remaining_lease(&self, ms: u32) {
        self.world().finish_within_ms = Some(ms);
    }

    pub(crate) fn lease(&self, ms: u32) {
        self.world().lease_ms = ms;
    }

    /// Sets the number of the attempt in new grants.
    pub(crate) fn number_attempts(&self, attempt: u32) {
        self.world().earlier_attempts = attempt - 1;
    }

    /// Sets the outcome of Reserve calls for a key.
    pub(crate) fn force_outcome(&self, key: &str, outcome: v1::reserve_response::Outcome) {
        self.world().forced_outcomes.insert(key.to_owned(), outcome);
    }

    /// Simulates an unreachable region that may have granted keys.
    pub(crate) fn put_in_doubt(&self) {
        self.world().doubts = true;
    }

    /// Returns the first envelope of a key, which retries get.
    pub(crate) fn stored(&self, key: &str) -> Option<v1::Envelope> {
        self.world().keys.get(key)?.envelope.clone()
    }

    /// Completes a key like another attempt.
    pub(crate) fn complete(&self, key: &str, envelope: v1::Envelope) {
        let mut world = self.world();
        let key = world.keys.entry(key.to_owned()).or_default();
        (key.held, key.envelope) = (false, Some(envelope));
    }

    /// Returns true if an attempt holds the key.
    pub(crate) fn holds(&self, key: &str) -> bool {
        self.world().keys.get(key).is_some_and(|key| key.held)
    }

    pub(crate) fn received(&self) -> Vec<ReceivedCall> {
        self.world().received.clone()
    }

    /// Returns the nodes that received Reserve calls, in order, with the nonces.
    pub(crate) fn reserves(&self) -> Vec<(u64, Vec<u8>)> {
        let reserve = |arrived: ReceivedCall| match arrived.call {
            Call::Reserve(reserve) => Some((arrived.node, reserve.nonce.to_vec())),
            _ => None,
        };
        self.received().into_iter().filter_map(reserve).collect()
    }

    /// Returns how often a key was released.
    pub(crate) fn releases(&self) -> usize {
        self.world().releases
    }

    pub(crate) fn topology_requests(&self) -> usize {
        self.world().topology_requests
    }

    pub(crate) fn most_in_flight(&self) -> u32 {
        self.world().most_in_flight
    }

    /// Adds a key whose lease has expired, with an unknown outcome.
    pub(crate) fn lapse(&self, key: &str) {
        let lapsed = Key { nonce: b"another".to_vec(), sequence: 1, ..Key::default() };
        self.world().keys.insert(key.to_owned(), lapsed);
    }

    /// Returns the body of a key's response.
    pub(crate) fn envelope(&self, key: &str) -> Option<Bytes> {
        Some(self.world().keys.get(key)?.envelope.as_ref()?.body.clone())
    }

    /// Adds a key that another attempt holds.
    pub(crate) fn hold(&self, key: &str) {
        let held = Key { nonce: b"another".to_vec(), sequence: 1, held: true, ..Key::default() };
        self.world().keys.insert(key.to_owned(), held);
    }
}

/// Why a call has no answer.
enum NoResponse {
    /// The answer never arrives.
    Lost,
    /// The connection breaks.
    Broken,
    Failure(v1::Failure),
}

impl Server {
    fn for_request<T>(&self, request: &Request<T>) -> Self {
        let token =
            request.metadata().get("authorization").and_then(|value| value.to_str().ok()?.strip_prefix("Bearer "));
        Self { token: token.map_or_else(|| self.region.world().proxy_token.clone(), str::to_owned), ..self.clone() }
    }

    fn authenticate(&self) -> Result<(), v1::Failure> {
        let mut world = self.region.world();
        world.tokens.push(self.token.clone());
        let is_valid = world.required_token.as_ref().is_none_or(|required| *required == self.token);
        if is_valid { Ok(()) } else { Err(failure("unauthenticated", 0, 0)) }
    }

    fn pass_proxy(&self, method: &str) -> Result<(), Status> {
        if self.region.world().blocked.contains(&method) { Err(Status::unimplemented("no route")) } else { Ok(()) }
    }

    async fn answer(&self, mut call: Call) -> Result<Answer, NoResponse> {
        self.authenticate().map_err(NoResponse::Failure)?;
        let fault = {
            let mut world = self.region.world();
            world.received.push(ReceivedCall { node: self.node, call: call.clone() });
            let next = world.next_faults.pop_front();
            next.or(world.faults.get(&self.node).copied()).unwrap_or(Fault::None)
        };
        if let (Fault::RefusesBodies, Call::End(end)) = (fault, &mut call) {
            "size-exceeded".clone_into(&mut end.unavailable);
        }
        let failure = |code, retry_after_ms, leader| Err(NoResponse::Failure(failure(code, retry_after_ms, leader)));
        match fault {
            Fault::NotLeader(leader) => return failure("store-unavailable", 100, leader),
            Fault::Refuses => return failure("key-invalid", 0, 0),
            Fault::TenantUnknown => return failure("tenant-unknown", 0, 0),
            Fault::Forbidden => return failure("forbidden", 0, 0),
            Fault::Overloaded => return failure("overloaded", 10, 0),
            Fault::LeaderOverloaded(leader) => return failure("overloaded", 60_000, leader),
            Fault::Unavailable | Fault::FakesOutage => return failure("store-unavailable", 100, 0),
            Fault::RefusesCompletions if matches!(call, Call::Complete(_) | Call::End(_)) => {
                return failure("store-unavailable", 10, 0);
            }
            Fault::RefusesBodies if has_body(&call) => return failure("envelope-too-large", 0, 0),
            Fault::ComparesRequestsOnly if has_digest(&call) => return failure("request-not-comparable", 0, 0),
            Fault::Slow(time) => tokio::time::sleep(time).await,
            Fault::None
            | Fault::LosesResponses
            | Fault::Silent
            | Fault::ResetsConnection
            | Fault::Closes
            | Fault::RefusesCompletions
            | Fault::RefusesBodies
            | Fault::ComparesRequestsOnly => {}
        }
        self.wait(&call).await;
        let answer = self.region.world().apply(call);
        match fault {
            Fault::LosesResponses | Fault::Silent => Err(NoResponse::Lost),
            Fault::ResetsConnection => Err(NoResponse::Broken),
            _ => Ok(answer),
        }
    }

    /// Waits while another attempt holds the key, up to the wait of the call.
    async fn wait(&self, call: &Call) {
        let Call::Reserve(reserve) = call else { return };
        let is_held = || {
            let world = self.region.world();
            world.keys.get(&reserve.key).is_some_and(|key| key.held && key.nonce != reserve.nonce)
        };
        let wait = Duration::from_millis(reserve.wait_ms.unwrap_or_default().into());
        let until_it_changes = async {
            while is_held() {
                tokio::time::sleep(Duration::from_millis(1)).await;
            }
        };
        let _either = tokio::time::timeout(wait, until_it_changes).await;
    }

    async fn unary<T>(&self, call: Call, take: impl FnOnce(Answer) -> Option<T>) -> Result<Response<T>, Status> {
        match self.answer(call).await {
            Ok(answer) => take(answer).map(Response::new).ok_or_else(|| Status::internal("another answer")),
            Err(NoResponse::Lost) => std::future::pending().await,
            Err(NoResponse::Broken) => Err(Status::unavailable("connection reset")),
            Err(NoResponse::Failure(failure)) => Err(status(&failure)),
        }
    }

    /// Answers one call of a session.
    async fn on_session(self, call: v1::SessionCall) -> Result<v1::SessionResponse, Status> {
        {
            let mut world = self.region.world();
            world.in_flight += 1;
            world.most_in_flight = world.most_in_flight.max(world.in_flight);
        }
        let answered = match call.call {
            Some(asked) => self.answer(asked).await,
            None => Err(NoResponse::Broken),
        };
        let answer = match answered {
            Ok(answer) => answer,
            Err(NoResponse::Lost) => std::future::pending().await,
            Err(NoResponse::Broken) => return Err(Status::unavailable("session reset")),
            Err(NoResponse::Failure(failure)) => Answer::Failure(failure),
        };
        self.region.world().in_flight -= 1;
        let answer = v1::SessionAnswer { id: call.id, answer: Some(answer) };
        Ok(v1::SessionResponse { answers: vec![answer], max_in_flight: 0 })
    }
}

/// An access token that consists of one letter.
pub(crate) fn token(letter: char) -> String {
    format!("hfat_{}", letter.to_string().repeat(43))
}

/// The status with which a node refuses a call permanently.
pub(crate) fn refusal(code: &str) -> Status {
    status(&failure(code, 0, 0))
}

fn has_body(call: &Call) -> bool {
    matches!(call, Call::Complete(complete) if complete.envelope.as_ref().is_some_and(|envelope| !envelope.body.is_empty()))
}

fn has_digest(call: &Call) -> bool {
    let Call::Reserve(reserve) = call else { return false };
    let kind = reserve.fingerprint.as_ref().and_then(|fingerprint| fingerprint.kind.as_ref());
    matches!(kind, Some(v1::fingerprint::Kind::Digest(_)))
}

fn failure(code: &str, retry_after_ms: u32, leader: u64) -> v1::Failure {
    let (code, message) = (code.to_owned(), "as the test wants it".to_owned());
    v1::Failure { code, message, definite: true, retry_after_ms, grpc_code: 14, leader }
}

/// Converts a failure into the status of a unary call.
fn status(failure: &v1::Failure) -> Status {
    let metadata =
        [("definite".to_owned(), failure.definite.to_string()), ("leader".to_owned(), failure.leader.to_string())];
    let mut details = ErrorDetails::with_error_info(failure.code.clone(), "holdfast", metadata);
    if failure.retry_after_ms > 0 {
        details.set_retry_info(Some(Duration::from_millis(failure.retry_after_ms.into())));
    }
    Status::with_error_details(Code::Unavailable, failure.message.clone(), details)
}

/// Generates the methods that differ only in their types.
macro_rules! calls {
    ($($name:ident $variant:ident $request:ident $response:ident;)*) => {
        #[tonic::async_trait]
        impl Reservations for Server {
            $(async fn $name(&self, request: Request<v1::$request>) -> Result<Response<v1::$response>, Status> {
                self.pass_proxy(stringify!($name))?;
                self.for_request(&request).unary(Call::$variant(request.into_inner().into()), |answer| match answer {
                    Answer::$variant(answer) => Some(answer),
                    _ => None,
                }).await
            })*

            async fn epochs(&self, _: Request<v1::EpochsRequest>) -> Result<Response<v1::EpochsResponse>, Status> {
                Err(Status::unimplemented("no test uses it"))
            }

            type SessionStream = std::pin::Pin<Box<dyn Stream<Item = Result<v1::SessionResponse, Status>> + Send>>;

            async fn session(
                &self,
                requests: Request<Streaming<v1::SessionRequest>>,
            ) -> Result<Response<Self::SessionStream>, Status> {
                if self.region.world().faults.get(&self.node) == Some(&Fault::Closes) {
                    return Err(status(&failure("store-unavailable", 60_000, 0)));
                }
                let server = self.for_request(&requests);
                server.authenticate().map_err(|refusal| status(&refusal))?;
                let hello = v1::SessionResponse { answers: Vec::new(), max_in_flight: MAX_IN_FLIGHT };
                let answered = requests
                    .into_inner()
                    .flat_map(|request| stream::iter(request.map(|request| request.calls).unwrap_or_default()))
                    .map(move |call| server.clone().on_session(call))
                    .buffer_unordered(1_000);
                Ok(Response::new(Box::pin(stream::once(async { Ok(hello) }).chain(answered))))
            }

            async fn topology(
                &self,
                _: Request<v1::TopologyRequest>,
            ) -> Result<Response<v1::TopologyResponse>, Status> {
                self.pass_proxy("topology")?;
                self.region.world().topology_requests += 1;
                let fault = self.region.world().faults.get(&self.node).copied();
                if fault == Some(Fault::Silent) {
                    std::future::pending::<()>().await;
                }
                if fault == Some(Fault::FakesOutage) {
                    return Err(status(&failure("store-unavailable", 100, 0)));
                }
                let healthy = Some(fault != Some(Fault::Unavailable));
                Ok(Response::new(v1::TopologyResponse { healthy, ..self.region.world().topology.clone() }))
            }
        }
    };
}

calls! {
    reserve Reserve ReserveRequest ReserveResponse;
    complete Complete CompleteRequest CompleteResponse;
    end End EndRequest EndResponse;
    withdraw Withdraw ReserveRequest WithdrawResponse;
    release Release ReleaseRequest ReleaseResponse;
    extend Extend ExtendRequest ExtendResponse;
    checkpoint Checkpoint CheckpointRequest CheckpointResponse;
    lookup Lookup LookupRequest LookupResponse;
    peek Peek ReserveRequest PeekResponse;
    claim Claim ClaimRequest ClaimResponse;
    resolve Resolve ResolveRequest ResolveResponse;
}
