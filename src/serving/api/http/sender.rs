//! The sender of a request in HTTP/JSON.

use bytes::Bytes;
use holdfast_client::proto::v1;
use serde::Deserialize;
use utoipa::ToSchema;

use super::requests::{hex, invalid_input, latin1};
use super::schemas::{FieldHex, Host, JointHex, SenderField};
use crate::serving::api::error::{ApiError, Code};

/// What a request shows of its sender, without any secret. The store decides which of it identifies a caller.
#[derive(Debug, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub(super) struct Sender {
    /// The first value of X-Forwarded-Host, or else Host, as it was sent. One character is one byte (ISO 8859-1).
    #[schema(value_type = Host, example = "shop.example")]
    #[serde(default)]
    host: String,
    /// `[name, digest]` pairs. A name is that of a header in lower case, or `cookie:` and that of a cookie. A digest is the
    /// first 8 bytes of the SHA-256 of `holdfast caller v2`, the key, the name and the value, joined by the byte 0, in hex.
    #[schema(value_type = Vec<SenderField>, max_items = 256)]
    #[serde(default)]
    fields: Vec<(String, String)>,
    /// The digest of the field `:caller`, whose value is the id of the authenticated caller. Omit it for an anonymous one.
    #[schema(value_type = Option<FieldHex>)]
    caller: Option<String>,
    /// One digest of the `digest_fields` of an earlier `other_caller`: 12 bytes in hex.
    #[schema(value_type = Option<JointHex>)]
    joint_digest: Option<String>,
}

impl Sender {
    pub(super) fn into_message(self) -> Result<Box<v1::Sender>, ApiError> {
        let refuse = |field, detail: &str| invalid_input(Code::InputInvalid, field, detail.to_owned());
        let digest = |text: Option<String>, field| match text.as_deref() {
            None => Ok(Bytes::new()),
            Some("") => Err(refuse(field, "a digest of the sender is empty: omit it")),
            Some(text) => hex(text, Code::InputInvalid, field),
        };
        let field = |(name, text)| Ok(v1::SenderField { name, digest: digest(Some(text), "sender.fields")? });
        Ok(Box::new(v1::Sender {
            host: latin1(&self.host).ok_or_else(|| refuse("sender.host", "the host has a character over U+00FF"))?,
            fields: self.fields.into_iter().map(field).collect::<Result<_, ApiError>>()?,
            caller: digest(self.caller, "sender.caller")?,
            joint_digest: digest(self.joint_digest, "sender.joint_digest")?,
        }))
    }
}
