//! The methods of the simulated region that sessions do not carry: queries, conflicts and traffic reports. Pages
//! are short, so that callers have to follow their cursors.

use axum::routing::{MethodRouter, post};
use holdfast_client::proto::v1;
use tonic::service::Routes;
use tonic::{Request, Response, Status};
use tonic_prost::ProstCodec;

use super::{Fault, Key, Region, Server, World, failure, status};

/// Keys or conflicts that one call reads.
const PAGE: usize = 2;

/// What the methods return, and what they received.
#[derive(Debug, Default)]
pub(crate) struct Data {
    pub(crate) contract: v1::Contract,
    /// The position of an event is its number, from 1.
    pub(crate) events: Vec<v1::KeySummary>,
    pub(crate) conflicts: Vec<v1::Conflict>,
    pub(crate) lists: Vec<v1::ListKeysRequest>,
    pub(crate) watches: Vec<v1::WatchKeysRequest>,
    pub(crate) closed: Vec<v1::CloseConflictRequest>,
    /// All reports that arrived, also those that failed.
    pub(crate) reports: Vec<v1::ReportTrafficRequest>,
    pub(crate) report_failure: Option<Status>,
}

impl Region {
    pub(crate) fn queries<T>(&self, access: impl FnOnce(&mut Data) -> T) -> T {
        access(&mut self.world().queries)
    }

    pub(crate) fn partitions(&self, count: u32) {
        self.world().topology.partitions = count;
    }
}

pub(super) fn routes(server: &Server) -> Routes {
    let router = axum::Router::new()
        .route("/holdfast.v1.Queries/ListKeys", method(server, list_keys))
        .route("/holdfast.v1.Queries/WatchKeys", method(server, watch_keys))
        .route("/holdfast.v1.Queries/GetContract", method(server, get_contract))
        .route("/holdfast.v1.Admin/Conflicts", method(server, conflicts))
        .route("/holdfast.v1.Admin/TakeConflict", method(server, take_conflict))
        .route("/holdfast.v1.Admin/CloseConflict", method(server, close_conflict))
        .route("/holdfast.v1.Traffic/ReportTraffic", method(server, report_traffic));
    Routes::from(router)
}

/// Serves one unary method, without the other methods of its service.
fn method<Q, A>(server: &Server, answer: fn(&mut World, Q) -> Result<A, Status>) -> MethodRouter
where
    Q: prost::Message + Default + 'static,
    A: prost::Message + 'static,
{
    let server = server.clone();
    let service = tower::service_fn(move |request: Request<Q>| {
        let authenticated = server.for_request(&request).authenticate().map_err(|refusal| status(&refusal));
        let mut world = server.region.world();
        std::future::ready(authenticated.and_then(|()| match world.faults.get(&server.node) {
            Some(Fault::Unavailable) => Err(status(&failure("store-unavailable", 1, 0))),
            _ => answer(&mut world, request.into_inner()).map(Response::new),
        }))
    });
    post(move |request: axum::extract::Request| async move {
        tonic::server::Grpc::new(ProstCodec::<A, Q>::default()).unary(service, request).await
    })
}

fn report_traffic(world: &mut World, report: v1::ReportTrafficRequest) -> Result<v1::ReportTrafficResponse, Status> {
    world.queries.reports.push(report);
    world.queries.report_failure.clone().map_or(Ok(v1::ReportTrafficResponse {}), Err)
}

fn list_keys(world: &mut World, request: v1::ListKeysRequest) -> Result<v1::ListKeysResponse, Status> {
    let read: Vec<_> = world.keys.iter().filter(|(name, _)| **name > request.after).take(PAGE).collect();
    let next = read.get(PAGE - 1).map(|(name, _)| (*name).clone()).unwrap_or_default();
    let summary = |(name, key): (&String, &Key)| v1::KeySummary {
        key: name.clone(),
        state: match key {
            Key { envelope: Some(_), .. } => v1::KeyState::Completed.into(),
            Key { held: true, .. } => v1::KeyState::Held.into(),
            _ => v1::KeyState::Lapsed.into(),
        },
        checkpoint_name: key.checkpoint.as_ref().map(|checkpoint| checkpoint.name.clone()).unwrap_or_default(),
        ..v1::KeySummary::default()
    };
    let keys = read.into_iter().map(summary).filter(|key| !request.unfinished || key.state() == v1::KeyState::Lapsed);
    let keys = keys.collect();
    world.queries.lists.push(request);
    Ok(v1::ListKeysResponse { keys, next, ..Default::default() })
}

fn watch_keys(world: &mut World, request: v1::WatchKeysRequest) -> Result<v1::WatchKeysResponse, Status> {
    let Data { events, watches, .. } = &mut world.queries;
    let after = if request.after.is_empty() { Some(events.len()) } else { request.after.parse().ok() };
    watches.push(request);
    let later = after.and_then(|after| events.get(after..)).ok_or_else(|| status(&failure("position-gone", 0, 0)))?;
    Ok(v1::WatchKeysResponse { events: later.to_vec(), position: events.len().to_string() })
}

fn get_contract(world: &mut World, request: v1::GetContractRequest) -> Result<v1::Contract, Status> {
    Ok(v1::Contract { policy: format!("{} {}", request.tenant, request.endpoint), ..world.queries.contract.clone() })
}

fn conflicts(world: &mut World, request: v1::ConflictsRequest) -> Result<v1::ConflictsResponse, Status> {
    let after = request.after.map(|last| last.id).unwrap_or_default();
    let open = world.queries.conflicts.iter().filter(|open| open.partition == request.partition && open.id > after);
    let conflicts: Vec<_> = open.take(PAGE).cloned().collect();
    Ok(v1::ConflictsResponse { more: !conflicts.is_empty(), conflicts })
}

fn take_conflict(world: &mut World, request: v1::TakeConflictRequest) -> Result<v1::TakeConflictResponse, Status> {
    let may_take = |conflict: &&mut v1::Conflict| {
        conflict.id == request.id && ["", &request.worker, &request.instead_of].contains(&conflict.worker.as_str())
    };
    world.queries.conflicts.iter_mut().find(may_take).ok_or_else(change_refused)?.worker = request.worker.clone();
    Ok(v1::TakeConflictResponse {})
}

fn close_conflict(world: &mut World, request: v1::CloseConflictRequest) -> Result<v1::CloseConflictResponse, Status> {
    let actor = request.signature.as_ref().map(|signature| &signature.actor);
    let is_its_own = |conflict: &v1::Conflict| conflict.id == request.id && Some(&conflict.worker) == actor;
    let index = world.queries.conflicts.iter().position(is_its_own).ok_or_else(change_refused)?;
    world.queries.conflicts.remove(index);
    world.queries.closed.push(request);
    Ok(v1::CloseConflictResponse {})
}

fn change_refused() -> Status {
    status(&failure("change-refused", 0, 0))
}
