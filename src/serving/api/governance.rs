//! The gRPC service of `holdfast governance`: computes reports on a blocking thread and sends them, and signs reviews.

mod query;

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::stream;
use holdfast_client::proto::v1;
use holdfast_client::proto::v1::governance_server::Governance;
use tokio::sync::{OwnedSemaphorePermit, mpsc};
use tokio::task::JoinSet;
use tonic::codegen::BoxStream;
use tonic::{Request, Response};

use self::query::{Query, invalid};
use super::access::signed;
use super::config;
use super::error::ApiError;
use super::grpc::{GrpcResult, Services};
use crate::base::{limits, platform};
use crate::region::Region;
use crate::region::failure::{Cause, LONGEST_RETRY, unexpected_reply};
use crate::reports::governance::Document;
use crate::reports::governance::exercises::{REVIEWS, review_target};
use crate::reports::governance::render::{Format, render};
use crate::rules::cluster_config::audit::AuditAction;

#[tonic::async_trait]
impl Governance for Services {
    type GetReportStream = BoxStream<v1::ReportChunk>;

    async fn get_report(&self, request: Request<v1::GetReportRequest>) -> GrpcResult<Self::GetReportStream> {
        let request = request.into_inner();
        self.router.catch_up_config(config::default_deadline()).await.map_err(ApiError::from)?;
        let ((text, has_failed), permit) = compute(self, move |region| rendered(region, &request)).await?;
        Ok(Response::new(send(text, has_failed, permit)))
    }

    async fn sign_review(&self, request: Request<v1::SignReviewRequest>) -> GrpcResult<v1::SignReviewResponse> {
        let v1::SignReviewRequest { signature, review, failed } = signed(request);
        let signature = config::required_signature(signature)?;
        if !REVIEWS.iter().any(|(name, _)| *name == review) {
            let names = REVIEWS.map(|(name, _)| name).join(", ");
            return Err(invalid("review", format!("{review:?} is no review: use one of {names}")).into());
        }
        config::write_audit_entry(self, signature, AuditAction::SignReview, review_target(&review, !failed)).await?;
        Ok(Response::new(v1::SignReviewResponse {}))
    }
}

/// Computes a report from what this node has applied, without a call to another. The format and the table of the
/// request are left to the caller.
pub(crate) async fn document(services: &Services, request: &v1::GetReportRequest) -> Result<Document, ApiError> {
    let query = Query::parse(request)?;
    Ok(compute(services, move |region| query.document(region)).await?.0)
}

/// Runs `work` on a blocking thread.
async fn compute<T: Send + 'static>(
    services: &Services,
    work: impl FnOnce(&Region) -> Result<T, ApiError> + Send + 'static,
) -> Result<(T, OwnedSemaphorePermit), ApiError> {
    let region = Arc::clone(services.router.region());
    // The work owns the permit, because it goes on if the caller disconnects.
    let permit = region.reports().permit()?;
    let done = platform::run_blocking(move || work(&region).map(|result| (result, permit)));
    done.await.map_err(|panicked| unexpected_reply(&panicked))?
}

/// The text of a report, and whether it has failed.
fn rendered(region: &Region, request: &v1::GetReportRequest) -> Result<(String, bool), ApiError> {
    let query = Query::parse(request)?;
    if query.is_draft() {
        return Ok((query.draft(region)?, false));
    }
    let format = if request.format.is_empty() { Ok(Format::Json) } else { request.format.parse() };
    let format = format.map_err(|detail| invalid("format", detail))?;
    let document = query.document(region)?;
    let table = Some(request.table.as_str()).filter(|table| !table.is_empty());
    let text = render(&document, format, table).map_err(|detail| invalid("table", detail))?;
    Ok((text, document.has_failed))
}

/// Sends a text in chunks. A task owns text and permit, so that a client that does not read loses both in time.
fn send(text: String, has_failed: bool, permit: OwnedSemaphorePermit) -> BoxStream<v1::ReportChunk> {
    let (queue, chunks) = mpsc::channel(1);
    let mut sender = JoinSet::new();
    sender.spawn(tokio::time::timeout(Duration::from_millis(limits::REPORT_SEND_MS), async move {
        let _permit = permit;
        for data in text.as_bytes().chunks(limits::REPORT_CHUNK_BYTES) {
            if queue.send(Bytes::copy_from_slice(data)).await.is_err() {
                return;
            }
        }
    }));
    Box::pin(stream::unfold((chunks, sender), move |(mut chunks, mut sender)| async move {
        let next = match chunks.recv().await {
            Some(data) => Ok(v1::ReportChunk { data, has_failed }),
            None if matches!(sender.join_next().await?, Ok(Ok(()))) => return None,
            None => {
                let reason = format!("the client did not read the report within {} ms", limits::REPORT_SEND_MS);
                Err(ApiError::from(Cause::other(reason, LONGEST_RETRY).definite()).to_status())
            }
        };
        Some((next, (chunks, sender)))
    }))
}

#[cfg(test)]
mod tests {
    use futures_util::{StreamExt as _, TryStreamExt as _};

    use super::*;
    use crate::region::fixture::Fixture;
    use crate::serving::api::error::Code;

    #[tokio::test]
    async fn clients_that_do_not_read_lose_their_reports_to_others() {
        let node = Fixture::sole_voter().await;
        let text = "é".repeat(2 * limits::REPORT_CHUNK_BYTES);
        let start = || node.region.reports().permit().map(|permit| send(text.clone(), true, permit));
        let stalled: Vec<_> = (0..limits::MAX_RUNNING_REPORTS).map(|_| start().unwrap()).collect();
        assert_eq!(start().err().map(|failure| ApiError::from(failure).code()), Some(Code::Overloaded));

        tokio::time::pause();
        tokio::time::sleep(Duration::from_millis(limits::REPORT_SEND_MS + 1_000)).await;
        let chunks: Vec<v1::ReportChunk> = start().unwrap().try_collect().await.unwrap();
        assert!(chunks.iter().all(|chunk| chunk.has_failed));
        assert!(chunks.into_iter().flat_map(|chunk| chunk.data).eq(text.bytes()));
        for report in stalled {
            let end = report.collect::<Vec<_>>().await.pop().unwrap();
            assert!(end.unwrap_err().message().contains("did not read the report"));
        }
    }
}
