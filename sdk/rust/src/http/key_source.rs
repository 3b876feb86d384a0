//! Where the key of a request comes from: a header, a field of a form, members of a JSON body, or a webhook's delivery.

use http::{HeaderMap, HeaderName, HeaderValue};
use serde_json::Value;

use super::form::{self, Field};
use super::key_header::{KeyHeader, read_key};
use super::profile::Profile;
use super::refusal::Refusal;
use super::request_digest::ComparedBody;
use super::webhook::{Webhook, WebhookSender};
use crate::fingerprint::Pointer;
use crate::keys::IdempotencyKey;

/// Maximum number of members that a key is made of.
const MAX_MEMBERS: usize = 8;

/// Begins the detail of every refusal of a body that cannot be searched for its key. The layer warns of these.
pub(super) const READ_FROM: &str = "the key is read from";

/// Where the key of a request comes from. Default: the header of the [`Profile`]. docs/guides/keys.md has the rules.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct KeySource(Source);

/// Error of an invalid [`KeySource`].
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct KeySourceError(String);

#[derive(Clone, Debug, Default, PartialEq, Eq)]
enum Source {
    #[default]
    Profile,
    Header(HeaderName),
    Form(String),
    Json {
        name: String,
        members: Vec<String>,
    },
    Webhook(Webhook),
    UnverifiedHeader {
        receiver: String,
        header: HeaderName,
    },
    UnverifiedJson {
        receiver: String,
        members: Vec<String>,
    },
}

impl KeySource {
    /// The key is the value of this header.
    #[must_use]
    pub fn header(name: HeaderName) -> Self {
        Self(Source::Header(name))
    }

    /// The key is this field of an HTML form. A request without the field may have it in `Idempotency-Key`.
    ///
    /// # Errors
    /// If the name is empty, or has other characters than ASCII letters, digits, `_`, `.` and `-`.
    pub fn form(field: &str) -> Result<Self, KeySourceError> {
        match form::is_plain_name(field) {
            true => Ok(Self(Source::Form(field.to_owned()))),
            false => Err(KeySourceError(format!("{field:?} is not a field name: write one such as idempotency_key"))),
        }
    }

    /// The key is [made of](IdempotencyKey::from_parts) the operation's `name` and these members of a JSON body, as
    /// JSON Pointers. A request that lacks one of them has no key.
    ///
    /// # Errors
    /// If the name is empty, or there are not 1 to 8 valid pointers.
    pub fn json<S: AsRef<str>>(name: &str, members: &[S]) -> Result<Self, KeySourceError> {
        let members = checked_members(name, members)?;
        Ok(Self(Source::Json { name: name.to_owned(), members }))
    }

    /// The key is the id of a delivery that is signed with one of these secrets. Other requests are refused, at every
    /// stage, unless their method is safe.
    ///
    /// # Errors
    /// If there is no secret, or one does not have the sender's format.
    pub fn webhook<S: AsRef<str>>(sender: WebhookSender, secrets: &[S]) -> Result<Self, KeySourceError> {
        let webhook = Webhook::new(sender, secrets).map_err(|why| KeySourceError(why.to_owned()))?;
        Ok(Self(Source::Webhook(webhook)))
    }

    /// The rules of a webhook for any sender, whose deliveries have their id in this header. **The application verifies
    /// the signature,** and answers a forgery with 401 or 403. `receiver` is part of the key, and tells services apart
    /// that get the same events.
    ///
    /// # Errors
    /// If `receiver` is empty.
    pub fn unverified_webhook_header(receiver: &str, header: HeaderName) -> Result<Self, KeySourceError> {
        Ok(Self(Source::UnverifiedHeader { receiver: checked_receiver(receiver)?, header }))
    }

    /// Like [`KeySource::unverified_webhook_header`], for an id in these members of a JSON body.
    ///
    /// # Errors
    /// If `receiver` is empty, or there are not 1 to 8 valid pointers.
    pub fn unverified_webhook_json<S: AsRef<str>>(receiver: &str, members: &[S]) -> Result<Self, KeySourceError> {
        let receiver = checked_receiver(receiver)?;
        let members = checked_members(&receiver, members)?;
        Ok(Self(Source::UnverifiedJson { receiver, members }))
    }

    /// What the store is told about the sender of these requests.
    #[cfg(feature = "tower")]
    pub(crate) const fn work_kind(&self) -> crate::proto::v1::WorkKind {
        use crate::proto::v1::WorkKind;
        match self.0 {
            Source::Webhook(_) => WorkKind::SignedWebhook,
            Source::UnverifiedHeader { .. } | Source::UnverifiedJson { .. } => WorkKind::UnverifiedWebhook,
            Source::Profile | Source::Header(_) | Source::Form(_) | Source::Json { .. } => WorkKind::Unspecified,
        }
    }

    /// Whether requests are deliveries of a webhook, which the layer or the application verifies.
    pub(crate) fn is_webhook(&self) -> bool {
        match self.0 {
            Source::Webhook(_) | Source::UnverifiedHeader { .. } | Source::UnverifiedJson { .. } => true,
            Source::Profile | Source::Header(_) | Source::Form(_) | Source::Json { .. } => false,
        }
    }

    /// The sender and its secrets, if the layer verifies the deliveries.
    pub(crate) fn as_webhook(&self) -> Option<&Webhook> {
        if let Source::Webhook(webhook) = &self.0 { Some(webhook) } else { None }
    }

    /// The header with the id of a delivery that the application verifies.
    #[cfg(feature = "tower")]
    pub(crate) const fn id_header(&self) -> Option<&HeaderName> {
        if let Source::UnverifiedHeader { header, .. } = &self.0 { Some(header) } else { None }
    }

    /// The header that has the key. `None` if the body has to be read.
    #[cfg(feature = "tower")]
    pub(crate) fn header_name(&self, profile: Profile) -> Option<HeaderName> {
        match &self.0 {
            Source::Profile => Some(profile.key_header()),
            Source::Header(name) => Some(name.clone()),
            Source::Form(_)
            | Source::Json { .. }
            | Source::Webhook(_)
            | Source::UnverifiedHeader { .. }
            | Source::UnverifiedJson { .. } => None,
        }
    }

    /// Says where a client puts the key, unless that is the usual place.
    pub(super) fn place(&self) -> Option<String> {
        match &self.0 {
            Source::Profile => None,
            Source::Form(field) => Some(format!("the field {field} of the form")),
            Source::Header(name) | Source::UnverifiedHeader { header: name, .. } => Some(format!("the header {name}")),
            Source::Json { members, .. } | Source::UnverifiedJson { members, .. } => {
                Some(format!("{} of the JSON body", members.join(", ")))
            }
            Source::Webhook(_) => Some("the id of the delivery".to_owned()),
        }
    }

    /// Returns the key in the headers of a request, for a source that may have it there.
    pub(super) fn read_header(&self, profile: Profile, headers: &HeaderMap) -> Result<Option<KeyHeader>, Refusal> {
        let name = match &self.0 {
            Source::Profile => profile.key_header(),
            Source::Header(name) => name.clone(),
            Source::Form(_) => Profile::Default.key_header(),
            Source::Json { .. }
            | Source::Webhook(_)
            | Source::UnverifiedHeader { .. }
            | Source::UnverifiedJson { .. } => return Ok(None),
        };
        read_key(headers, &name).map_err(|error| invalid(error.to_string()))
    }

    /// Whether the id of a delivery would be in a list that is empty, as when a sender tests the address. Any other
    /// delivery without an id is refused, so that a mistyped pointer does not leave all events unprotected.
    pub(super) fn has_no_event(&self, body: ComparedBody<'_>) -> bool {
        let (Source::UnverifiedJson { members, .. }, ComparedBody::Whole(text)) = (&self.0, body) else { return false };
        let Ok(document) = serde_json::from_slice::<Value>(without_mark(text)) else { return false };
        let parents =
            members.iter().flat_map(|member| member.match_indices('/').filter_map(|(at, _)| member.get(..at)));
        parents.filter_map(|parent| document.pointer(parent)?.as_array()).any(Vec::is_empty)
    }

    /// Returns the key of a request, if it has one.
    pub(super) fn read(
        &self,
        profile: Profile,
        headers: &HeaderMap,
        body: ComparedBody<'_>,
    ) -> Result<Option<KeyHeader>, Refusal> {
        let key = match &self.0 {
            Source::Profile | Source::Header(_) => return self.read_header(profile, headers),
            Source::Form(field) => return from_form(field, headers, body),
            Source::Json { name, members } | Source::UnverifiedJson { receiver: name, members } => {
                from_json(name, members, body)?
            }
            Source::UnverifiedHeader { receiver, header } => super::single_header(headers, header.as_str())
                .and_then(|id| IdempotencyKey::from_parts(receiver, &[id])),
            Source::Webhook(Webhook { sender, .. }) => match sender.id_in(headers) {
                Some(id) => IdempotencyKey::from_parts(sender.as_str(), &[id]),
                None => from_json(sender.as_str(), &["/id"], body)?,
            },
        };
        let Some(key) = key else { return Ok(None) };
        let line = HeaderValue::from_str(key.as_str()).map_err(|error| invalid(error.to_string()))?;
        Ok(Some(KeyHeader { key, line }))
    }
}

fn checked_members<S: AsRef<str>>(name: &str, members: &[S]) -> Result<Vec<String>, KeySourceError> {
    if name.is_empty() || !(1..=MAX_MEMBERS).contains(&members.len()) {
        return Err(KeySourceError(format!(
            "a key from the body needs a name and 1 to {MAX_MEMBERS} members, such as refund and /order/id"
        )));
    }
    let members: Vec<String> = members.iter().map(|member| member.as_ref().to_owned()).collect();
    for member in &members {
        Pointer::parse(member).map_err(|error| KeySourceError(error.to_string()))?;
    }
    Ok(members)
}

fn checked_receiver(receiver: &str) -> Result<String, KeySourceError> {
    match receiver.is_empty() {
        true => Err(KeySourceError("the receiver is empty: name the service, such as billing".to_owned())),
        false => Ok(receiver.to_owned()),
    }
}

fn from_form(field: &str, headers: &HeaderMap, body: ComparedBody<'_>) -> Result<Option<KeyHeader>, Refusal> {
    let from_header = || read_key(headers, &Profile::Default.key_header()).map_err(|error| invalid(error.to_string()));
    match form::field(field, headers, body) {
        Field::Value(value) => {
            let key = IdempotencyKey::from_header_value(&value).map_err(|error| invalid(error.to_string()))?;
            let line = HeaderValue::from_bytes(&value).map_err(|error| invalid(error.to_string()))?;
            Ok(Some(KeyHeader { key, line }))
        }
        Field::Absent => from_header(),
        Field::Unknown => from_header()?
            .map(Some)
            .ok_or_else(|| invalid(format!("{READ_FROM} the beginning of the form: send {field} first, uncompressed"))),
    }
}

/// A body that cannot be read is refused, and not taken for one without a key: the application may be able to read it.
fn from_json<S: AsRef<str>>(
    name: &str,
    members: &[S],
    body: ComparedBody<'_>,
) -> Result<Option<IdempotencyKey>, Refusal> {
    let text = match body {
        ComparedBody::Whole([]) => return Ok(None),
        ComparedBody::Whole(text) => without_mark(text),
        ComparedBody::First(first) => {
            return Err(invalid(format!("{READ_FROM} the body: send at most {} bytes", first.len())));
        }
    };
    let document: Value = serde_json::from_slice(text)
        .map_err(|error| invalid(format!("{READ_FROM} the body: send uncompressed JSON ({error})")))?;
    let mut ids = Vec::new();
    for member in members.iter().map(AsRef::as_ref) {
        ids.push(match document.pointer(member) {
            Some(Value::String(id)) if !id.is_empty() => id.clone(),
            None | Some(Value::Null | Value::String(_)) => return Ok(None),
            Some(Value::Number(id)) if id.is_i64() || id.is_u64() => id.to_string(),
            Some(_) => return Err(invalid(format!("{member} is part of the key: send a string or a 64-bit integer"))),
        });
    }
    Ok(IdempotencyKey::from_parts(name, &ids))
}

fn without_mark(text: &[u8]) -> &[u8] {
    text.strip_prefix("\u{feff}".as_bytes()).unwrap_or(text)
}

fn invalid(detail: String) -> Refusal {
    Refusal::KeyInvalid { detail }
}
