//! One node and its connections. A connection is opened on first use and after a failure. A call that could not connect
//! was not sent, so its failure is definite.

use std::pin::pin;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use tonic::service::interceptor::InterceptedService;
use tonic::transport::{Channel, Endpoint};

use super::clock::Moment;
use super::connect_errors::{is_own_error, is_refusal};
use super::error::{Certainty, SendError, codes};
use super::load::Patience;
use super::look::{Heard, Looks};
use super::session::{GrpcClient, Session};
use super::verdict::Finding;
use super::{BearerAuth, Settings, Transport};
use crate::proto::v1;
use crate::proto::v1::reservations_client::ReservationsClient;
use crate::proto::v1::session_answer::Answer;
use crate::proto::v1::session_call::Call;
use crate::trace::{TRACEPARENT, TraceContext};

/// Maximum bytes of a response: a record with its envelope, in a session frame.
pub(super) const MAX_MESSAGE_BYTES: usize = 8 * 1024 * 1024;
/// HTTP/2 window of a stream in bytes: the largest body arrives without a round trip.
const STREAM_WINDOW_BYTES: u32 = 2 * 1024 * 1024;
/// HTTP/2 window of a connection in bytes.
const CONNECTION_WINDOW_BYTES: u32 = 32 * 1024 * 1024;
/// Keepalive of idle connections, so that a node that lost power is detected before the next call.
const PING_PERIOD: Duration = Duration::from_secs(10);
const PING_TIMEOUT: Duration = Duration::from_secs(5);
/// Unary calls that may wait for one connection.
const BUFFERED_CALLS: usize = 1_024;

/// A connection that adds the access token to each request.
pub(super) type GrpcChannel = InterceptedService<Channel, BearerAuth>;

/// One node of the store.
#[derive(Debug)]
pub(super) struct Node {
    address: String,
    endpoint: Endpoint,
    #[cfg(feature = "tls")]
    connector: crate::tls::GrpcConnector,
    auth: BearerAuth,
    transport: Transport,
    slots: Vec<ConnectionSlot>,
    next: AtomicUsize,
    pub(super) heard: Heard,
    pub(super) looks: Looks,
}

/// A slot for one connection.
#[derive(Debug, Default)]
struct ConnectionSlot {
    open: Mutex<Option<Arc<Connection>>>,
    /// Held while connecting; other calls wait for it.
    connecting: tokio::sync::Mutex<Option<RefusedSession>>,
}

/// The last session that the node refused for its credentials. The calls that waited for it share the refusal: if each
/// connected in turn, the last ones would time out, and report an outage.
#[derive(Debug)]
struct RefusedSession {
    error: SendError,
    at: Moment,
    token_generation: u64,
}

#[derive(Debug)]
struct Connection {
    channel: GrpcChannel,
    client: GrpcClient,
    /// `None` with [`Transport::Unary`].
    session: Option<Session>,
    /// Of the token that opened the session.
    token_generation: u64,
    /// Counts the responses to calls on keys, and refusals.
    received: AtomicUsize,
}

/// Whether the address is that of a Unix socket, as a gateway has for its embedded store.
pub(super) fn is_socket(address: &str) -> bool {
    address.starts_with("unix://")
}

impl Node {
    /// Creates a node without connecting. `address` is `SCHEME://HOST:PORT`, or `unix://PATH`.
    ///
    /// # Errors
    /// Why the address is invalid.
    pub(super) fn new(address: &str, settings: &Settings) -> Result<Self, String> {
        let wrong = |why: &dyn std::fmt::Display| format!("{address:?} is not a valid node address: {why}");
        let endpoint = Endpoint::from_shared(address.to_owned()).map_err(|error| wrong(&error))?;
        match endpoint.uri().scheme_str() {
            Some(scheme) if scheme == settings.scheme() => {}
            Some("http") => return Err(wrong(&"the client uses TLS: write https://HOST:PORT")),
            Some("https") if cfg!(not(feature = "tls")) => {
                return Err(wrong(&"enable the feature `tls` of holdfast-client"));
            }
            Some(_) | None => return Err(wrong(&"write http://HOST:PORT or https://HOST:PORT")),
        }
        let endpoint =
            if is_socket(address) { endpoint.origin(http::Uri::from_static("http://localhost")) } else { endpoint };
        let endpoint = endpoint
            .connect_timeout(settings.connect_timeout)
            .tcp_nodelay(true)
            .initial_stream_window_size(STREAM_WINDOW_BYTES)
            .initial_connection_window_size(CONNECTION_WINDOW_BYTES)
            .http2_keep_alive_interval(PING_PERIOD)
            .keep_alive_timeout(PING_TIMEOUT)
            .keep_alive_while_idle(true)
            .buffer_size(BUFFERED_CALLS);
        let lines = (0..settings.connections.max(1)).map(|_| ConnectionSlot::default()).collect();
        let transport = settings.transport;
        Ok(Self {
            address: address.to_owned(),
            endpoint,
            #[cfg(feature = "tls")]
            connector: crate::tls::GrpcConnector::new(settings.tls.clone()).tcp_timeout(settings.connect_timeout),
            auth: settings.auth.clone(),
            transport,
            slots: lines,
            next: AtomicUsize::new(0),
            heard: Heard::default(),
            looks: Looks::default(),
        })
    }

    pub(super) fn address(&self) -> &str {
        &self.address
    }

    /// Sends a call, and returns its response and when it was sent. Connects first if necessary.
    pub(super) async fn call(&self, call: Call, patience: Patience) -> Result<(Answer, Moment), SendError> {
        let line = self.next_slot()?;
        let (connection, limit) = self.connection(line, patience.limit).await?;
        let received = connection.received.load(Ordering::Relaxed);
        let mut response = match &connection.session {
            Some(session) => session.call(call, Patience { limit, ..patience }).await,
            // Boxed, like connecting: both are many times larger than a call in a session.
            None => {
                let sent = Moment::now();
                let response = Box::pin(with_timeout(limit, unary_call(connection.client.clone(), call))).await;
                self.note_heard(&response, None);
                response.map(|answer| (answer, sent))
            }
        };
        line.note_result(&connection, received, response.as_mut().err());
        if let Err(refusal) = &mut response
            && refusal.code == codes::UNAUTHENTICATED
            && connection.session.is_some()
            && self.auth.0.is_none()
        {
            refusal.has_ended_session = true;
            line.discard(&connection);
        }
        response
    }

    /// Calls a method that sessions do not carry, within `limit`.
    pub(super) async fn request<T, F>(
        &self,
        limit: Duration,
        method: impl FnOnce(GrpcChannel) -> F,
    ) -> Result<T, SendError>
    where
        F: Future<Output = Result<tonic::Response<T>, tonic::Status>>,
    {
        let line = self.next_slot()?;
        let (connection, limit) = self.connection(line, limit).await?;
        let received = connection.received.load(Ordering::Relaxed);
        let response =
            async { method(connection.channel.clone()).await.map_err(|status| SendError::from_status(&status)) };
        let mut response = with_timeout(limit, response).await;
        self.note_heard(&response, connection.session.as_ref());
        // A node whose disk hangs still answers these methods. That must not keep a balancer's connection to it open.
        if let Err(failed) = &mut response {
            line.note_result(&connection, received, Some(failed));
        }
        Ok(response?.into_inner())
    }

    /// Requests the nodes of the region and the leaders of its partitions, within `limit`.
    pub(super) async fn topology(&self, limit: Duration) -> Result<v1::TopologyResponse, SendError> {
        self.request(limit, request_topology).await
    }

    /// Requests the topology on a new connection. If a healthy node answers, later sends take that connection: through a
    /// balancer, the older ones may lead to a node that is dead or cut off.
    pub(super) async fn greet(&self, limit: Duration) -> Finding {
        let greeting = async {
            let token_generation = self.auth.generation();
            let channel = match self.open_channel().await {
                Ok(channel) => channel,
                Err(error) if is_refusal(&error) => return Ok(Finding::Refused),
                Err(error) if is_own_error(&error, self.endpoint.uri()).await => return Ok(Finding::Unknown),
                Err(error) => return Err(connect_error(&self.address, &error)),
            };
            let topology = ReservationsClient::new(channel.clone()).topology(v1::TopologyRequest {}).await;
            let topology = topology.map_err(|status| SendError::from_status(&status));
            self.note_heard(&topology, None);
            if topology?.into_inner().healthy == Some(false) {
                return Ok(Finding::Unhealthy);
            }
            let mut fresh = self.begin(channel, token_generation).await.ok();
            for slot in &self.slots {
                *slot.open.lock().unwrap_or_else(PoisonError::into_inner) = fresh.take();
            }
            self.next.store(0, Ordering::Relaxed);
            Ok(Finding::Healthy)
        };
        with_timeout(limit, greeting).await.unwrap_or_else(|failed| {
            // Only the mock in an application's test refuses a request for the topology in this way.
            if failed.is_unavailable() {
                return Finding::Unhealthy;
            }
            // A proxy that blocks the topology may pass other calls to a healthy store.
            let is_refused =
                failed.is_from_node || failed.retry_after.is_none() || codes::is_access_denied(&failed.code);
            if is_refused { Finding::Unknown } else { Finding::Silent }
        })
    }

    /// A caller may wake up to its response after the session of that connection has ended. With that time, a dead node
    /// would seem to have outlived the calls that it has failed, and keep the gate closed.
    fn note_heard<T>(&self, result: &Result<T, SendError>, session: Option<&Session>) {
        if result.as_ref().err().is_none_or(|failed| failed.is_from_node) {
            let now = Moment::now();
            self.heard.record(session.and_then(Session::ended_at).unwrap_or(now));
        }
    }

    /// Like [`Node::topology`], but gives up the connections that have received nothing after half of `limit`.
    ///
    /// A NAT that restarts forgets the connections to all nodes. The late send that causes this question reaches its own
    /// limit first, so its resend would take a forgotten connection to this node, and wait for a second limit.
    pub(super) async fn question(&self, limit: Duration) -> Result<v1::TopologyResponse, SendError> {
        let mut open = Vec::new();
        for slot in &self.slots {
            if let Some(connection) = slot.connection(self.auth.generation()) {
                open.push((slot, connection.received.load(Ordering::Relaxed), connection));
            }
        }
        let mut asking = pin!(self.topology(limit));
        if let Ok(answer) = tokio::time::timeout(limit / 2, &mut asking).await {
            return answer;
        }
        for (slot, received, connection) in open {
            if connection.received.load(Ordering::Relaxed) == received {
                slot.discard(&connection);
            }
        }
        asking.await
    }

    fn next_slot(&self) -> Result<&ConnectionSlot, SendError> {
        let turn = self.next.fetch_add(1, Ordering::Relaxed);
        let index = turn.checked_rem(self.slots.len()).unwrap_or_default();
        self.slots.get(index).ok_or_else(|| unreachable(format!("{} has no connection", self.address)))
    }

    /// Returns a connection, and what is left of `limit`.
    async fn connection(
        &self,
        line: &ConnectionSlot,
        limit: Duration,
    ) -> Result<(Arc<Connection>, Duration), SendError> {
        if let Some(connection) = line.connection(self.auth.generation()) {
            return Ok((connection, limit));
        }
        let started = Moment::now();
        let connection = tokio::time::timeout(limit, Box::pin(self.connect(line, started))).await.map_err(|_| {
            unreachable(format!("cannot connect to a node at {} within {} ms", self.address, limit.as_millis()))
        })??;
        Ok((connection, limit.saturating_sub(Moment::now().since(started))))
    }

    /// Connects for a call that has waited since `started`.
    async fn connect(&self, line: &ConnectionSlot, started: Moment) -> Result<Arc<Connection>, SendError> {
        let mut last_refusal = line.connecting.lock().await;
        let token_generation = self.auth.generation();
        if let Some(connection) = line.connection(token_generation) {
            return Ok(connection);
        }
        if let Some(refusal) = &*last_refusal
            && refusal.at >= started
            && refusal.token_generation == token_generation
        {
            return Err(refusal.error.clone());
        }
        let channel = self.open_channel().await.map_err(|error| connect_error(&self.address, &error))?;
        let connection = self.begin(channel, token_generation).await.inspect_err(|error| {
            if codes::is_access_denied(&error.code) {
                *last_refusal = Some(RefusedSession { error: error.clone(), at: Moment::now(), token_generation });
            }
        })?;
        *line.open.lock().unwrap_or_else(PoisonError::into_inner) = Some(Arc::clone(&connection));
        Ok(connection)
    }

    /// Prepares a new connection for calls.
    async fn begin(&self, channel: GrpcChannel, token_generation: u64) -> Result<Arc<Connection>, SendError> {
        let client = ReservationsClient::new(channel.clone()).max_decoding_message_size(MAX_MESSAGE_BYTES);
        let session = match self.transport {
            Transport::Unary => None,
            Transport::Session => {
                let opened = Session::open(client.clone(), self.heard.clone()).await;
                self.note_heard(&opened, opened.as_ref().ok());
                Some(opened?)
            }
        };
        Ok(Arc::new(Connection { channel, client, session, token_generation, received: AtomicUsize::new(0) }))
    }

    async fn open_channel(&self) -> Result<GrpcChannel, tonic::transport::Error> {
        #[cfg(feature = "tls")]
        if !is_socket(&self.address) {
            let channel = self.endpoint.connect_with_connector(self.connector.clone()).await?;
            return Ok(InterceptedService::new(channel, self.auth.clone()));
        }
        Ok(InterceptedService::new(self.endpoint.connect().await?, self.auth.clone()))
    }
}

impl ConnectionSlot {
    /// Returns the connection, unless its session has ended or has an older token. Calls in flight keep such a session
    /// open until they have their responses.
    fn connection(&self, token_generation: u64) -> Option<Arc<Connection>> {
        let mut open = self.open.lock().unwrap_or_else(PoisonError::into_inner);
        open.take_if(|open| {
            open.session.as_ref().is_some_and(|session| session.has_ended() || open.token_generation < token_generation)
        });
        open.clone()
    }

    /// Discards a connection that is lost, or that was silent during a send which began at the count `received`. Through a
    /// load balancer, a new connection may reach another node.
    fn note_result(&self, connection: &Arc<Connection>, received: usize, failed: Option<&mut SendError>) {
        let Some(failed) = failed.filter(|failed| failed.node_unresponsive && !failed.is_behind) else {
            connection.received.fetch_add(1, Ordering::Relaxed);
            return;
        };
        failed.connection_silent =
            failed.code == codes::DEADLINE && connection.received.load(Ordering::Relaxed) == received;
        // A session ends by itself with its connection. If it is alive, a proxy has only refused a request beside it.
        if failed.connection_silent || (failed.code == codes::CONNECTION_LOST && connection.session.is_none()) {
            self.discard(connection);
        }
    }

    /// Later sends open a new connection. Those in flight keep this one.
    fn discard(&self, connection: &Arc<Connection>) {
        self.open.lock().unwrap_or_else(PoisonError::into_inner).take_if(|open| Arc::ptr_eq(open, connection));
    }
}

async fn request_topology(channel: GrpcChannel) -> Result<tonic::Response<v1::TopologyResponse>, tonic::Status> {
    match ReservationsClient::new(channel).topology(v1::TopologyRequest {}).await {
        // A proxy that blocks this method may pass all others.
        Err(status) if status.code() == tonic::Code::Unimplemented => {
            Ok(tonic::Response::new(v1::TopologyResponse::default()))
        }
        response => response,
    }
}

async fn unary_call(mut client: GrpcClient, call: Call) -> Result<Answer, SendError> {
    let response = match call {
        Call::Reserve(request) => {
            client.reserve(traced(request)).await.map(|answer| Answer::Reserve(answer.into_inner()))
        }
        Call::Complete(request) => {
            client.complete(traced(request)).await.map(|answer| Answer::Complete(answer.into_inner()))
        }
        Call::Release(request) => {
            client.release(traced(request)).await.map(|answer| Answer::Release(answer.into_inner()))
        }
        Call::Extend(request) => client.extend(traced(request)).await.map(|answer| Answer::Extend(answer.into_inner())),
        Call::Checkpoint(request) => {
            client.checkpoint(traced(request)).await.map(|answer| Answer::Checkpoint(answer.into_inner()))
        }
        Call::Lookup(request) => client.lookup(traced(request)).await.map(|answer| Answer::Lookup(answer.into_inner())),
        Call::End(request) => client.end(traced(*request)).await.map(|answer| Answer::End(answer.into_inner())),
        Call::Withdraw(request) => {
            client.withdraw(traced(request)).await.map(|answer| Answer::Withdraw(answer.into_inner()))
        }
        Call::Keep(request) => client.keep(traced(*request)).await.map(|answer| Answer::Keep(answer.into_inner())),
        Call::Peek(request) => client.peek(traced(request)).await.map(|answer| Answer::Peek(answer.into_inner())),
        Call::Claim(request) => client.claim(traced(request)).await.map(|answer| Answer::Claim(answer.into_inner())),
        Call::Resolve(request) => {
            client.resolve(traced(request)).await.map(|answer| Answer::Resolve(answer.into_inner()))
        }
    };
    response.map_err(|status| SendError::from_status(&status))
}

/// A request with the trace context of this task.
fn traced<T>(message: T) -> tonic::Request<T> {
    let mut request = tonic::Request::new(message);
    if let Some(traceparent) = TraceContext::current().and_then(|context| context.to_string().parse().ok()) {
        request.metadata_mut().insert(TRACEPARENT, traceparent);
    }
    request
}

/// Waits for the response to a call that was sent.
async fn with_timeout<T>(
    limit: Duration,
    response: impl Future<Output = Result<T, SendError>>,
) -> Result<T, SendError> {
    match tokio::time::timeout(limit, response).await {
        Ok(response) => response,
        Err(_) => {
            let message = format!("no response within {} ms", limit.as_millis());
            Err(SendError::connection_error(codes::DEADLINE, Certainty::Indefinite, message))
        }
    }
}

fn connect_error(address: &str, error: &tonic::transport::Error) -> SendError {
    let mut cause: &(dyn std::error::Error + 'static) = error;
    while let Some(deeper) = cause.source() {
        cause = deeper;
    }
    let message = format!("cannot reach a node at {address} ({cause})");
    // No outage, so no reason to fail open. Another node may trust the certificate, while a CA is replaced.
    #[cfg(feature = "tls")]
    if let Some(crate::tls::ConnectError::ClientCertificate(_)) = cause.downcast_ref() {
        return SendError::connection_error(codes::UNAUTHENTICATED, Certainty::Definite, message);
    }
    unreachable(message)
}

fn unreachable(message: String) -> SendError {
    SendError::connection_error(codes::UNREACHABLE, Certainty::Definite, message)
}

#[cfg(test)]
mod tests {
    use prost::Message;
    use tonic::transport::server::{Server, TcpIncoming};

    use super::*;
    use crate::client::Client;

    #[tokio::test]
    async fn a_response_counts_as_heard_no_later_than_the_end_of_its_session() {
        // The node ends each session after its first message.
        let hello = v1::SessionResponse { answers: Vec::new(), max_in_flight: 1 }.encode_to_vec();
        let frame = [vec![0, 0, 0, 0, u8::try_from(hello.len()).unwrap()], hello].concat();
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let client = Client::builder().nodes([listener.local_addr().unwrap().to_string()]).connect_lazy().unwrap();
        let routes = axum::Router::new().fallback(async || frame).into();
        let mut server = tokio::task::JoinSet::new();
        server.spawn(Server::builder().add_routes(routes).serve_with_incoming(TcpIncoming::from(listener)));

        let node = Node::new(client.0.view().nodes()[0].node.address(), &client.0.settings).unwrap();
        let wakes_late = async |_| {
            while node.slots[0].connection(node.auth.generation()).is_some() {
                tokio::task::yield_now().await;
            }
            Ok(tonic::Response::new(Moment::now()))
        };
        let ended = node.request(Duration::from_secs(30), wakes_late).await.unwrap();
        assert!(node.heard.at().unwrap() <= ended);
    }
}
