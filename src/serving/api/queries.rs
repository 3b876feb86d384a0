//! Queries on a tenant: lists of keys, watches and contracts. gRPC and HTTP/JSON both call these methods.

use std::time::Duration;

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use futures_util::stream;
use holdfast_client::proto::v1;
use holdfast_client::proto::v1::queries_server::Queries;
use serde::Serialize;
use tokio::sync::watch;
use tonic::codegen::BoxStream;
use tonic::{Request, Response, Status};

use super::access::Caller;
use super::config::default_deadline;
use super::decode;
use super::error::{ApiError, Code};
use super::grpc::GrpcResult;
use crate::base::ids::{IdempotencyKey, PartitionCount, PartitionId, TenantId};
use crate::base::time::LogTime;
use crate::base::{clock, limits};
use crate::region::queries::lists::KeyScan;
use crate::region::queries::watches::{WatchError, WatchPosition};
use crate::router::Router;
use crate::router::proto_convert::{fencing, key_state};
use crate::rules::reservation::record::RecordState;
use crate::rules::reservation::summary::{KeyFilter, KeySummary};

/// For a key that waits for a person, and is not dated.
pub(crate) const UNDATED: &str =
    "The store does not know the real time of this request, which may be later than shown.";

/// What people are told about the part of a check in the state of a key. `None` if it has none.
pub(crate) fn check_note(record: &v1::Record) -> Option<&'static str> {
    let is_step = |event: &&v1::Event| ["granted", "claimed", "resolved", "undecided"].contains(&event.kind.as_str());
    let last = record.history.iter().rfind(is_step);
    let is_by_check = last.is_some_and(|last| last.kind == "resolved" && last.detail.starts_with("check: http"));
    let is_asked = !record.check.is_empty() && record.checkpoint.is_none();
    match record.state() {
        v1::KeyState::OutcomeUnknown if last.is_some_and(|last| last.kind == "undecided") => {
            Some("Its check cannot settle it, and is not asked again. A person has to resolve it.")
        }
        v1::KeyState::OutcomeUnknown if is_asked => Some("Its check is asked until it answers."),
        v1::KeyState::Held if is_asked && !record.cause.is_empty() => {
            Some("Its check is asked when its lease has ended.")
        }
        v1::KeyState::Released | v1::KeyState::Lapsed if is_by_check => {
            Some("Its check has answered that it did not run.")
        }
        v1::KeyState::Completed if is_by_check => Some("Its response is the answer of its check."),
        v1::KeyState::Unspecified
        | v1::KeyState::Absent
        | v1::KeyState::Held
        | v1::KeyState::Lapsed
        | v1::KeyState::OutcomeUnknown
        | v1::KeyState::Released
        | v1::KeyState::Completed => None,
    }
}

/// The states by which people list keys.
pub(crate) const LISTED_STATES: [&str; 9] =
    ["unresolved", "in_progress", "lapsed", "outcome_unknown", "released", "completed", "failed", "unfinished", "kept"];

/// The lists that together have the keys of `request` in one of [`LISTED_STATES`]. Any other name selects all states.
pub(crate) fn lists_of_state(request: &v1::ListKeysRequest, name: &str) -> Vec<v1::ListKeysRequest> {
    let names: &[&str] = if name == "unresolved" { &["outcome_unknown", "failed"] } else { &[name] };
    names.iter().map(|name| in_listed_state(request.clone(), name)).collect()
}

fn in_listed_state(request: v1::ListKeysRequest, name: &str) -> v1::ListKeysRequest {
    let state = match name {
        "in_progress" => v1::KeyState::Held,
        "lapsed" => v1::KeyState::Lapsed,
        "outcome_unknown" => v1::KeyState::OutcomeUnknown,
        "released" => v1::KeyState::Released,
        "completed" => v1::KeyState::Completed,
        _ => v1::KeyState::Unspecified,
    };
    let (failed, unfinished, kept) = (name == "failed", name == "unfinished", name == "kept");
    v1::ListKeysRequest { state: state.into(), failed, unfinished, kept, ..request }
}

/// Serves the queries.
#[derive(Clone)]
pub(super) struct QueryService {
    pub(super) router: Router,
    /// Ends waiting watches, which would outlast the drain of connections.
    pub(super) shutdown: watch::Receiver<bool>,
}

impl QueryService {
    /// Returns a page of a tenant's keys.
    pub(super) async fn list(
        &self,
        caller: &Caller,
        request: v1::ListKeysRequest,
    ) -> Result<v1::ListKeysResponse, ApiError> {
        list_keys(&self.router, caller.authorize(request)?).await
    }

    /// Returns the outcomes of a tenant's keys after a position. Waits for one if there are none.
    pub(super) async fn watch(
        &self,
        caller: &Caller,
        request: v1::WatchKeysRequest,
    ) -> Result<v1::WatchKeysResponse, ApiError> {
        let request = caller.authorize(request)?;
        let wait_ms = request.wait_ms.unwrap_or(limits::MAX_WATCH_MS);
        if wait_ms > limits::MAX_WATCH_MS {
            let detail = format!("wait_ms is {wait_ms}: send 0 to {}", limits::MAX_WATCH_MS);
            return Err(ApiError::Input { code: Code::WaitInvalid, field: "wait_ms", detail });
        }
        let until = clock::monotonic().plus(Duration::from_millis(wait_ms.into()));
        let (tenant, region) = (known_tenant(&self.router, &request.tenant).await?, self.router.region());
        if request.after.is_empty() {
            return Ok(v1::WatchKeysResponse {
                events: Vec::new(),
                position: region.key_queries().watch_position().to_string(),
            });
        }
        let not_a_position = |_| invalid("after", "after is not a position: send that of the last response".to_owned());
        let mut position: WatchPosition = request.after.parse().map_err(not_a_position)?;
        // Either this node is behind, or the position is from a cluster that had the same name before.
        let (own, deadline) = (region.key_queries().watch_position(), default_deadline());
        for (partition, index) in position.ahead_of(&own).collect::<Vec<_>>() {
            if self.router.catch_up_partition(partition, deadline).await? < index {
                return Err(ApiError::PositionGone);
            }
        }
        let events = match region.key_queries().watch(&tenant, &mut position, until, || *self.shutdown.borrow()).await {
            Ok(events) => events,
            Err(WatchError::Gone) => return Err(ApiError::PositionGone),
            Err(WatchError::Failed(failure)) => return Err(failure.into()),
        };
        // The credential may have been revoked during the wait.
        caller.authorize(request)?;
        let events = events.into_iter().map(summary_message).collect();
        Ok(v1::WatchKeysResponse { events, position: position.to_string() })
    }

    /// Returns the resolved policy of an endpoint.
    pub(super) fn contract(&self, caller: &Caller, request: v1::GetContractRequest) -> Result<v1::Contract, ApiError> {
        let v1::GetContractRequest { tenant, endpoint } = caller.authorize(request)?;
        let (tenant, endpoint) = (decode::tenant(&tenant)?, decode::endpoint(&endpoint)?);
        let (contract, policy, revision) = self.router.region().config().contract(&tenant, &endpoint)?;
        let statuses = contract.statuses.stored_unless_default().map(|own| own.into_iter().map(u32::from).collect());
        // The target is always covered, and is no header to the caller.
        let selected = contract.selection.headers().iter().filter(|name| !name.starts_with(':'));
        Ok(v1::Contract {
            policy: policy.map(|name| name.as_str().to_owned()).unwrap_or_default(),
            revision,
            severity: as_in_policies(contract.severity),
            stage: as_in_policies(contract.stage),
            consistency: as_in_policies(contract.consistency),
            fail: as_in_policies(contract.fail),
            on_lapse: as_in_policies(contract.on_lapse),
            hold_by_default: contract.holds_by_default,
            lease_ms: contract.lease_ms,
            retention_ms: contract.retention_ms,
            statuses: statuses.map(|statuses| v1::Statuses { statuses }),
            fingerprint_headers: selected.cloned().collect(),
            headers: contract.headers.iter().cloned().collect(),
            max_body_bytes: contract.max_body_bytes,
            path_prefixes: self.router.region().config().path_prefixes(&tenant, &endpoint)?,
            client_header: contract.client_header.clone().unwrap_or_default(),
        })
    }
}

#[tonic::async_trait]
impl Queries for QueryService {
    async fn list_keys(&self, request: Request<v1::ListKeysRequest>) -> GrpcResult<v1::ListKeysResponse> {
        Ok(Response::new(self.list(&Caller::of(request.extensions()), request.into_inner()).await?))
    }

    async fn watch_keys(&self, request: Request<v1::WatchKeysRequest>) -> GrpcResult<v1::WatchKeysResponse> {
        Ok(Response::new(self.watch(&Caller::of(request.extensions()), request.into_inner()).await?))
    }

    async fn get_contract(&self, request: Request<v1::GetContractRequest>) -> GrpcResult<v1::Contract> {
        Ok(Response::new(self.contract(&Caller::of(request.extensions()), request.into_inner())?))
    }
}

/// Returns the summaries of some keys of a tenant, for an operator.
pub(super) async fn summarize_keys(
    router: &Router,
    request: v1::SummarizeKeysRequest,
) -> Result<v1::SummarizeKeysResponse, ApiError> {
    let v1::SummarizeKeysRequest { tenant, keys } = request;
    let most = *limits::LIST_KEYS.end();
    if keys.len() > most as usize {
        return Err(invalid("keys", format!("there are {} keys: send at most {most}", keys.len())));
    }
    known_tenant(router, &tenant).await?;
    let keys = keys.iter().map(|key| decode::record_key(&tenant, key)).collect::<Result<_, _>>()?;
    let found = router.summarize_keys(keys, default_deadline()).await?;
    Ok(v1::SummarizeKeysResponse { keys: found.into_iter().map(summary_message).collect() })
}

/// Returns all keys of a tenant in one partition, for an operator. The node reads no faster than the caller.
pub(super) async fn scan_keys(
    router: &Router,
    request: v1::ScanKeysRequest,
) -> Result<BoxStream<v1::ScanKeysResponse>, ApiError> {
    let v1::ScanKeysRequest { tenant, endpoint, partition } = request;
    let endpoint = (!endpoint.is_empty()).then(|| decode::endpoint(&endpoint)).transpose()?;
    let count = router.region().partition_count().get().get();
    let Some(partition) = u16::try_from(partition).ok().filter(|number| *number < count).map(PartitionId) else {
        return Err(invalid("partition", format!("partition is {partition}: send a number below {count}")));
    };
    let tenant = known_tenant(router, &tenant).await?;
    router.catch_up_partition(partition, default_deadline()).await?;
    let scan = router.region().key_queries().scan_tenant(partition, tenant, endpoint)?;
    Ok(Box::pin(stream::try_unfold((router.clone(), Some(scan)), |(router, scan)| async move {
        let Some(scan) = scan else { return Ok(None) };
        let page = router.region().key_queries().continue_scan(scan, default_deadline()).await;
        let (keys, rest) = page.map_err(ApiError::from)?;
        let page = v1::ScanKeysResponse { keys: keys.into_iter().map(summary_message).collect(), last: rest.is_none() };
        Ok::<_, Status>(Some((page, (router, rest))))
    })))
}

/// Returns a page of a tenant's keys, for a caller that may list them.
pub(crate) async fn list_keys(router: &Router, request: v1::ListKeysRequest) -> Result<v1::ListKeysResponse, ApiError> {
    let v1::ListKeysRequest {
        tenant,
        state,
        unfinished,
        endpoint,
        after,
        limit,
        failed,
        cause,
        since_unix_ms,
        until_unix_ms,
        kept,
    } = request;
    let limit = limit.unwrap_or(limits::DEFAULT_LIST_KEYS);
    if !limits::LIST_KEYS.contains(&limit) {
        let (least, most) = (limits::LIST_KEYS.start(), limits::LIST_KEYS.end());
        return Err(invalid("limit", format!("limit is {limit}: send {least} to {most}")));
    }
    let endpoint = (!endpoint.is_empty()).then(|| decode::endpoint(&endpoint)).transpose()?;
    if (1..=since_unix_ms).contains(&until_unix_ms) {
        return Err(invalid("until_unix_ms", "the period ends before it begins: swap its two times".to_owned()));
    }
    let filter = KeyFilter {
        state: parse_state(state)?,
        unfinished,
        endpoint,
        failed,
        cause: (!cause.is_empty()).then_some(cause),
        kept,
        awaits_check: false,
        since: LogTime::from_unix_ms(since_unix_ms),
        until: (until_unix_ms > 0).then(|| LogTime::from_unix_ms(until_unix_ms)),
    };
    let (partition, after) = parse_cursor(&after, router.region().partition_count()).ok_or_else(invalid_cursor)?;
    let scan = KeyScan { tenant: known_tenant(router, &tenant).await?, filter, partition, after };
    let as_of_unix_ms = if router.region().cluster_config().version.has_dates() { clock::wall_unix_ms() } else { 0 };
    let page = router.list_keys(scan, limit as usize, default_deadline()).await?;
    Ok(v1::ListKeysResponse {
        as_of_unix_ms,
        keys: page.keys.into_iter().map(summary_message).collect(),
        next: page.next.map(|(partition, key)| format_cursor(partition, &key)).unwrap_or_default(),
    })
}

/// Parses a tenant's name. A misspelt one is refused where tenants are registered, instead of having no keys.
async fn known_tenant(router: &Router, name: &str) -> Result<TenantId, ApiError> {
    let tenant = decode::tenant(name)?;
    router.require_tenant(&tenant, default_deadline()).await?;
    Ok(tenant)
}

fn invalid(field: &'static str, detail: String) -> ApiError {
    ApiError::Input { code: Code::InputInvalid, field, detail }
}

/// The error for an `after` that no page of a list has returned.
pub(super) fn invalid_cursor() -> ApiError {
    invalid("after", "after is not a cursor of this list: send `next` of the previous page, or omit it".to_owned())
}

fn parse_state(number: i32) -> Result<Option<RecordState>, ApiError> {
    Ok(Some(match v1::KeyState::try_from(number) {
        Ok(v1::KeyState::Unspecified) => return Ok(None),
        Ok(v1::KeyState::Held) => RecordState::InProgress,
        Ok(v1::KeyState::Lapsed) => RecordState::Lapsed,
        Ok(v1::KeyState::OutcomeUnknown) => RecordState::OutcomeUnknown,
        Ok(v1::KeyState::Released) => RecordState::Released,
        Ok(v1::KeyState::Completed) => RecordState::Completed,
        Ok(v1::KeyState::Absent) | Err(_) => {
            return Err(invalid("state", format!("no record has the state {number}: send another, or omit it")));
        }
    }))
}

/// A cursor: `<partition>.<key in base64url>`, which needs no escapes in a URL.
fn format_cursor(partition: PartitionId, key: &str) -> String {
    format!("{partition}.{}", URL_SAFE_NO_PAD.encode(key))
}

/// Parses a cursor. The empty one is the beginning of the list.
fn parse_cursor(text: &str, partitions: PartitionCount) -> Option<(PartitionId, String)> {
    let (partition, key) = if text.is_empty() { ("0", "") } else { text.split_once('.')? };
    let partition = partition.parse().ok().filter(|partition| *partition < partitions.get().get())?;
    let key = String::from_utf8(URL_SAFE_NO_PAD.decode(key).ok()?).ok()?;
    (key.is_empty() || IdempotencyKey::parse(&key).is_ok()).then_some((PartitionId(partition), key))
}

fn summary_message(summary: KeySummary) -> v1::KeySummary {
    v1::KeySummary {
        key: summary.key,
        state: key_state(summary.state),
        endpoint: summary.endpoint,
        fencing: Some(fencing(summary.token)),
        attempt: summary.attempt,
        changed_at_unix_ms: summary.changed_at.unix_ms(),
        checkpoint_name: summary.checkpoint_name.unwrap_or_default(),
        expires_at_unix_ms: summary.expires_at.map_or(0, LogTime::unix_ms),
        began_at_unix_ms: summary.began_at.unix_ms(),
        cause: summary.cause.unwrap_or_default(),
        revision: summary.revision,
        kept: summary.has_delivery,
        dated: summary.is_dated,
        failed: summary.has_failed,
        failed_at_unix_ms: summary.failed_at.map_or(0, LogTime::unix_ms),
    }
}

/// A value of an enum, as policy files spell it.
pub(crate) fn as_in_policies(value: impl Serialize) -> String {
    serde_json::to_value(value).ok().and_then(|value| value.as_str().map(str::to_owned)).unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #![proptest_config(ProptestConfig { rng_seed: prop::test_runner::RngSeed::Fixed(30), ..ProptestConfig::default() })]

        #[test]
        fn a_cursor_is_valid_in_a_cluster_that_has_its_partition(partition in 0_u16..8, key in "([!-g][!-~]{0,254})?") {
            let parsed = parse_cursor(&format_cursor(PartitionId(partition), &key), PartitionCount::new(4).unwrap());
            prop_assert_eq!(parsed, (partition < 4).then_some((PartitionId(partition), key)));
        }

        #[test]
        fn any_text_is_refused_or_names_a_key(text in "[0-9+-]{0,2}[.]?[A-Za-z0-9_=ä.-]{0,8}") {
            let parsed = parse_cursor(&text, PartitionCount::new(4).unwrap());
            let is_valid = |(at, key): (PartitionId, String)| at.0 < 4 && key.bytes().all(|byte| byte.is_ascii_graphic());
            prop_assert!(parsed.is_none_or(is_valid));
        }
    }
}
