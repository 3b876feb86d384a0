//! Parses an End. Its attempt has run already, so whatever can be recorded is not refused: of a response that exceeds a
//! limit the outcome is stored.

use holdfast_client::http::{Disposition, OnFailure, REQUEST_SHA256, Unavailable, encode_outcome};
use holdfast_client::proto::v1;
use http::StatusCode;

use super::validate::{self, invalid};
use crate::base::limits;
use crate::region::calls::{Envelope, GrantCall};
use crate::rules::caller::Sender;
use crate::rules::ending::reply::{Reply, Response};
use crate::rules::ending::{Facts, Interruption, Work};
use crate::serving::api::error::{ApiError, Code};

/// The report of an attempt that has ended.
#[derive(Debug)]
pub(in crate::serving::api) struct ParsedEnd {
    pub(in crate::serving::api) grant: GrantCall,
    /// Without `credentials`, which depend on the policy.
    pub(in crate::serving::api) facts: Facts,
    /// What would be stored.
    pub(in crate::serving::api) envelope: Option<Envelope>,
    /// Why that is only the outcome.
    pub(in crate::serving::api) unavailable: Option<Unavailable>,
    /// The head of a 307 or 308.
    pub(in crate::serving::api) redirect: Option<Envelope>,
    pub(in crate::serving::api) lease_ms: Option<u32>,
    pub(in crate::serving::api) retention_ms: Option<u64>,
    pub(in crate::serving::api) sender: Option<Sender>,
    pub(in crate::serving::api) path: String,
}

/// Parses an End.
pub(in crate::serving::api) fn end(mut request: v1::EndRequest, max_body_bytes: usize) -> Result<ParsedEnd, ApiError> {
    let mut facts = stated_facts(&request)?;
    let mut unavailable = match request.unavailable.as_str() {
        "" => None,
        text => Some(Unavailable::parse(text.as_bytes()).ok_or_else(|| {
            invalid(Code::InputInvalid, "unavailable", "unavailable is unknown: send size-exceeded or streaming")
        })?),
    };
    let (mut envelope, mut redirect) = (None, None);
    if let Some(response) = request.response.take() {
        let status = u16::try_from(response.status).ok().and_then(|status| StatusCode::from_u16(status).ok());
        let Some(status) = status.filter(|status| status.as_u16() < 600) else {
            return Err(invalid(
                Code::EnvelopeInvalid,
                "response.status",
                "the status is not an http status: send 100 to 599",
            ));
        };
        let lines = response.headers.iter().chain(request.other_headers.iter().take(limits::MAX_HEADERS));
        let headers: Vec<_> = lines.map(|header| (header.name.as_str(), header.value.as_ref())).collect();
        let body = Some(response.body.as_ref()).filter(|body| unavailable.is_none() || !body.is_empty());
        let reported = Response { status: status.as_u16(), headers: &headers, body };
        facts.reply = Some(Reply::read(reported, &request.received_statuses));
        redirect = head_of_redirect(&response, reported);
        let of_request =
            response.headers.iter().find(|header| header.name == REQUEST_SHA256).map(|header| header.value.clone());
        let whole = unavailable.is_none().then(|| validate::envelope(response, max_body_bytes).ok()).flatten();
        envelope = Some(whole.unwrap_or_else(|| {
            let why = *unavailable.get_or_insert(Unavailable::SizeExceeded);
            let mut outcome = encode_outcome(status, why, request.body_sha256.as_ref().try_into().ok());
            let of_request = of_request.filter(|digest| digest.len() == 64 && digest.iter().all(u8::is_ascii_hexdigit));
            outcome.headers.extend(of_request.map(|digest| (REQUEST_SHA256.to_owned(), digest)));
            Envelope { status: outcome.status, headers: outcome.headers, body: outcome.body }
        }));
    }
    Ok(ParsedEnd {
        grant: super::grant(&request.tenant, &request.key, request.token)?,
        facts,
        envelope,
        unavailable,
        redirect,
        lease_ms: request.lease_ms.map(|ms| ms.clamp(*limits::LEASE_MS.start(), *limits::LEASE_MS.end())),
        retention_ms: request.retention_ms.map(validate::retention_ms).transpose()?,
        sender: request.sender.map(|sender| super::sender::parse(*sender)).transpose()?,
        path: request.path,
    })
}

fn stated_facts(request: &v1::EndRequest) -> Result<Facts, ApiError> {
    let most = limits::MAX_LISTED_STATUSES;
    if request.statuses.len().max(request.received_statuses.len()) > most {
        return Err(invalid(
            Code::InputInvalid,
            "statuses",
            format!("a list of statuses is too long: send at most {most}"),
        ));
    }
    let listed = request.statuses.iter().filter_map(|status| u16::try_from(*status).ok());
    Ok(Facts {
        work: match request.kind() {
            v1::WorkKind::Unspecified | v1::WorkKind::Job => Work::Call,
            v1::WorkKind::SignedWebhook => Work::SignedWebhook,
            v1::WorkKind::UnverifiedWebhook => Work::UnverifiedWebhook,
        },
        exception: (!request.exception.is_empty()).then(|| validate::story_text(request.exception.clone())),
        interruption: match request.interruption() {
            v1::Interruption::Unspecified => None,
            v1::Interruption::Timeout => Some(Interruption::Timeout),
            v1::Interruption::Disconnect => Some(Interruption::Disconnect),
            v1::Interruption::Upload => Some(Interruption::Upload),
        },
        may_continue: request.may_continue,
        was_tried_before: request.tried_before,
        is_recoverable: request.recoverable,
        disposition: match request.disposition() {
            v1::Disposition::Unspecified => None,
            v1::Disposition::Stored => Some(Disposition::Stored),
            v1::Disposition::Released => Some(Disposition::Released),
            v1::Disposition::Lapses => Some(Disposition::Lapses),
        },
        on_failure: match request.on_failure() {
            v1::OnFailure::Unspecified => None,
            v1::OnFailure::Release => Some(OnFailure::Release),
            v1::OnFailure::Lapse => Some(OnFailure::Lapse),
        },
        statuses: (!request.statuses.is_empty()).then(|| listed.collect()),
        follows_stripe: request.profile == "stripe",
        ..Facts::default()
    })
}

/// What is kept of a redirect: its target, and the stored headers that describe no body and have no cookie.
fn head_of_redirect(stored: &v1::Envelope, reported: Response<'_>) -> Option<Envelope> {
    let location = matches!(reported.status, 307 | 308).then(|| reported.values("location").next())??;
    let is_kept = |header: &&v1::Header| {
        let name = header.name.to_ascii_lowercase();
        !name.starts_with("content-") && !name.starts_with("holdfast-") && name != "location"
    };
    let target = v1::Header { name: "location".to_owned(), value: location.to_vec().into() };
    let headers = stored.headers.iter().filter(is_kept).cloned().chain([target]).collect();
    validate::envelope(v1::Envelope { status: stored.status, headers, ..Default::default() }, 0).ok()
}
