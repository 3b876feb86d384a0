//! Parses what a request shows of its sender.

use holdfast_client::proto::v1;

use super::validate::invalid;
use crate::base::ids::RecordKey;
use crate::base::limits;
use crate::rules::caller::{Caller, Field, Sender};
use crate::serving::api::error::{ApiError, Code};

/// The caller of a Reserve. That of a signed webhook is only a host name, and keeps the form that every release has.
pub(super) fn caller(
    message: v1::Sender,
    key: &RecordKey,
    kind: i32,
    request: Option<&v1::Request>,
) -> Result<Caller, ApiError> {
    let mut sender = parse(message)?;
    if kind == i32::from(v1::WorkKind::SignedWebhook)
        && let Ok(digest) = sender.as_digest(key.key.as_str())
    {
        return Ok(Caller::Known(digest.into()));
    }
    let headers = request.iter().flat_map(|request| &request.headers);
    sender.read_certificates(key.key.as_str(), headers.map(|header| (header.name.as_str(), header.value.as_ref())));
    Ok(Caller::Sender(Box::new(sender)))
}

pub(super) fn parse(v1::Sender { host, fields, caller, joint_digest }: v1::Sender) -> Result<Sender, ApiError> {
    let (most, most_bytes) = (limits::MAX_SENDER_FIELDS, limits::MAX_HOST_BYTES);
    if fields.len() > most || host.len() > most_bytes {
        let detail = format!("sender is too large: send at most {most} fields, and {most_bytes} bytes of the host");
        return Err(invalid(Code::InputInvalid, "sender", detail));
    }
    Ok(Sender {
        host: host.into(),
        fields: fields.into_iter().map(field).collect::<Result<_, _>>()?,
        named: (!caller.is_empty()).then(|| digest("sender.caller", &caller)).transpose()?,
        joint_digest: (!joint_digest.is_empty()).then(|| digest("sender.joint_digest", &joint_digest)).transpose()?,
        ignored: Vec::new(),
    })
}

fn field(v1::SenderField { name, digest: bytes }: v1::SenderField) -> Result<Field, ApiError> {
    let most = limits::MAX_FIELD_NAME_BYTES;
    if name.is_empty() || name.len() > most || !name.bytes().all(|byte| byte.is_ascii_graphic()) {
        let detail = format!("a name in sender.fields is not 1 to {most} visible ascii characters");
        return Err(invalid(Code::InputInvalid, "sender.fields", detail));
    }
    Ok(Field { name, digest: digest("sender.fields", &bytes)? })
}

fn digest<const N: usize>(field: &'static str, bytes: &[u8]) -> Result<[u8; N], ApiError> {
    let wrong =
        |_| invalid(Code::InputInvalid, field, format!("a digest in {field} has {} bytes: send {N}", bytes.len()));
    bytes.try_into().map_err(wrong)
}
