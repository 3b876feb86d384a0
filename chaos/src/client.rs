//! A client for both APIs that uses the messages of the .proto files, so that one test can run over either. It shares
//! no code with the server: its JSON follows the documented contract.

use std::net::SocketAddr;
use std::time::Duration;

use holdfast::base::platform;
use holdfast_client::proto::v1 as api;
use holdfast_client::proto::v1::admin_client::AdminClient;
use holdfast_client::proto::v1::reservations_client::ReservationsClient;
use tonic::transport::{Channel, Endpoint};

use crate::call_error::CallError;
use crate::{http, json};

/// A client of one node.
#[derive(Clone, Debug)]
pub enum Client {
    Grpc(ReservationsClient<Channel>),
    Http(SocketAddr),
}

type CallResult<T> = Result<T, CallError>;

impl Client {
    /// A gRPC client on a connection of its own, which the first call opens.
    pub fn grpc(address: SocketAddr) -> anyhow::Result<Self> {
        let most = 8 * 1024 * 1024;
        let client = ReservationsClient::new(channel(address)?);
        Ok(Self::Grpc(client.max_decoding_message_size(most).max_encoding_message_size(most)))
    }

    /// An HTTP/JSON client that opens a connection for each call.
    pub fn http(address: SocketAddr) -> Self {
        Self::Http(address)
    }

    /// One client for each API, for tests that cover both.
    pub fn both(address: SocketAddr) -> anyhow::Result<[Self; 2]> {
        Ok([Self::grpc(address)?, Self::http(address)])
    }

    /// The API's name.
    pub fn name(&self) -> &'static str {
        match self {
            Self::Grpc(_) => "grpc",
            Self::Http(_) => "http",
        }
    }

    pub async fn reserve(&self, request: api::ReserveRequest) -> CallResult<api::ReserveResponse> {
        match self {
            Self::Grpc(client) => unary_result(client.clone().reserve(request)).await,
            Self::Http(address) => post(*address, "/v1/reserve", &json::reserve(&request), json::reserved).await,
        }
    }

    pub async fn complete(&self, request: api::CompleteRequest) -> CallResult<api::CompleteResponse> {
        match self {
            Self::Grpc(client) => unary_result(client.clone().complete(request)).await,
            Self::Http(address) => post(*address, "/v1/complete", &json::complete(&request), json::completed).await,
        }
    }

    pub async fn release(&self, request: api::ReleaseRequest) -> CallResult<api::ReleaseResponse> {
        match self {
            Self::Grpc(client) => unary_result(client.clone().release(request)).await,
            Self::Http(address) => post(*address, "/v1/release", &json::release(&request), json::released).await,
        }
    }

    pub async fn extend(&self, request: api::ExtendRequest) -> CallResult<api::ExtendResponse> {
        match self {
            Self::Grpc(client) => unary_result(client.clone().extend(request)).await,
            Self::Http(address) => post(*address, "/v1/extend", &json::extend(&request), json::extended).await,
        }
    }

    pub async fn checkpoint(&self, request: api::CheckpointRequest) -> CallResult<api::CheckpointResponse> {
        match self {
            Self::Grpc(client) => unary_result(client.clone().checkpoint(request)).await,
            Self::Http(address) => {
                post(*address, "/v1/checkpoint", &json::checkpoint(&request), json::checkpointed).await
            }
        }
    }

    pub async fn claim(&self, request: api::ClaimRequest) -> CallResult<api::ClaimResponse> {
        match self {
            Self::Grpc(client) => unary_result(client.clone().claim(request)).await,
            Self::Http(address) => post(*address, "/v1/claim", &json::claim(&request), json::claimed).await,
        }
    }

    pub async fn resolve(&self, request: api::ResolveRequest) -> CallResult<api::ResolveResponse> {
        match self {
            Self::Grpc(client) => unary_result(client.clone().resolve(request)).await,
            Self::Http(address) => post(*address, "/v1/resolve", &json::resolve(&request), json::resolved).await,
        }
    }
}

/// A channel that connects on first use, and again after a failure.
pub fn channel(address: SocketAddr) -> anyhow::Result<Channel> {
    let endpoint = Endpoint::from_shared(format!("http://{address}"))?;
    let endpoint = endpoint.connect_timeout(Duration::from_secs(5)).timeout(http::DEADLINE).tcp_nodelay(true);
    Ok(platform::channel(&endpoint))
}

/// A client of the admin service.
pub fn admin(address: SocketAddr) -> anyhow::Result<AdminClient<Channel>> {
    Ok(AdminClient::new(channel(address)?))
}

/// All pages of the open conflicts of all partitions. Empty if there is one region.
pub async fn open_conflicts(address: SocketAddr, partitions: u16) -> anyhow::Result<Vec<api::Conflict>> {
    let mut admin = admin(address)?;
    let mut found = Vec::new();
    for partition in 0..u32::from(partitions) {
        let mut after = None;
        loop {
            let page = admin.conflicts(api::ConflictsRequest { partition, after }).await?.into_inner();
            let last = page.conflicts.last().filter(|_| page.more);
            after = last.map(|last| api::Conflict {
                id: last.id.clone(),
                found_at_unix_ms: last.found_at_unix_ms,
                ..api::Conflict::default()
            });
            found.extend(page.conflicts);
            if after.is_none() {
                break;
            }
        }
    }
    Ok(found)
}

async fn unary_result<T>(call: impl Future<Output = Result<tonic::Response<T>, tonic::Status>>) -> CallResult<T> {
    match call.await {
        Ok(response) => Ok(response.into_inner()),
        Err(status) => Err(CallError::from_status(&status)),
    }
}

/// A response about a key, with its epoch and log position. Over HTTP they are in headers.
trait HasEpoch {
    fn epoch_mut(&mut self) -> &mut Option<api::Epoch>;
}

macro_rules! has_epoch {
    ($($answer:ident)*) => {
        $(impl HasEpoch for api::$answer {
            fn epoch_mut(&mut self) -> &mut Option<api::Epoch> {
                &mut self.epoch
            }
        })*
    };
}

has_epoch! { ReserveResponse CompleteResponse ReleaseResponse ExtendResponse CheckpointResponse ClaimResponse ResolveResponse }

/// Reads `Holdfast-Epoch` and `Holdfast-Position`. The leader is omitted, because HTTP has its address instead of its
/// number.
fn epoch_from_headers(answer: &http::HttpResponse) -> Option<api::Epoch> {
    let (home, rest) = answer.header("holdfast-epoch")?.split_once('/')?;
    let (partition, epoch) = rest.split_once('=')?;
    let (partition, epoch) = (partition.parse().ok()?, epoch.parse().ok()?);
    let position = answer.header("holdfast-position")?.parse().ok()?;
    Some(api::Epoch { home: home.to_owned(), partition, epoch, position, leader: 0 })
}

async fn post<T: HasEpoch>(
    address: SocketAddr,
    path: &str,
    body: &serde_json::Value,
    read: impl FnOnce(&serde_json::Value) -> anyhow::Result<T>,
) -> CallResult<T> {
    let answer = http::post(address, path, body).await.map_err(|error| CallError::no_response(&error))?;
    if answer.status != 200 {
        return Err(CallError::from_problem(&answer));
    }
    let mut read = answer.json().and_then(|json| read(&json)).map_err(|error| CallError::unreadable(&error))?;
    *read.epoch_mut() = epoch_from_headers(&answer);
    Ok(read)
}
