//! JSON schemas of the strings in requests, for `/openapi.json`. `decode` does the validation; a property-based test
//! of the running API compares the two.
//!
//! Deliberately absent: rules that a schema cannot express, which are in the descriptions. The schema counts characters
//! and the store bytes; a key that starts with `hf1.` has one valid spelling; a token has to be a real one.

use std::borrow::Cow;

use holdfast_client::keys::MAX_KEY_BYTES;
use utoipa::openapi::schema::{ArrayBuilder, ArrayItems, ObjectBuilder, Schema, Type};
use utoipa::openapi::{Object, RefOr};
use utoipa::{PartialSchema, ToSchema};

use crate::base::limits;

/// One line of text that is not blank: no control characters, and at least one character that is not white space.
const LINE_PATTERN: &str = "^[^\\u0000-\\u001f\\u007f-\\u009f]*\
                    [^\\u0000-\\u0020\\u007f-\\u00a0\\u1680\\u2000-\\u200a\\u2028\\u2029\\u202f\\u205f\\u3000]\
                    [^\\u0000-\\u001f\\u007f-\\u009f]*$";
/// Base64 of the standard alphabet with padding, in canonical form: the bits after the last byte are 0.
const BASE64_PATTERN: &str = "^([A-Za-z0-9+/]{4})*([A-Za-z0-9+/][AQgw]==|[A-Za-z0-9+/]{2}[AEIMQUYcgkosw048]=)?$";
/// A character of a header's name or of a method (RFC 9110 section 5.6.2).
const TOKEN: &str = "[!#$%&'*+.^_`|~0-9A-Za-z-]";
/// A path from which an endpoint's default name can be built: it begins with a slash, and is printable ASCII up to its
/// query.
pub(super) const ENDPOINT_PATH_PATTERN: &str = "^/[ -\\u0022$->@-~]*([?#]|$)";
/// Value of a header, with one character for each byte (RFC 9110 section 5.5).
const HEADER_VALUE_PATTERN: &str = "^[\\u0009\\u0020-\\u007e\\u0080-\\u00ff]*$";

/// A string with a pattern and bounds for its length. 0 means no bound.
fn string_schema(pattern: &str, least: usize, most: usize) -> ObjectBuilder {
    ObjectBuilder::new()
        .schema_type(Type::String)
        .pattern(Some(pattern))
        .min_length((least > 0).then_some(least))
        .max_length((most > 0).then_some(most))
}

/// `[name, value]`. In a request a name may begin with a colon, as the pseudo-headers of HTTP/2 do. The pattern
/// includes the length of the name, because some tools generate strings from the pattern alone.
fn header_schema(is_request: bool) -> RefOr<Schema> {
    let most = limits::MAX_HEADER_NAME_BYTES;
    let with_colon = if is_request { format!(":{TOKEN}{{1,{}}}|", most.saturating_sub(1)) } else { String::new() };
    let name = format!("^({with_colon}{TOKEN}{{1,{most}}})$");
    let pair = [string_schema(&name, 1, most), string_schema(HEADER_VALUE_PATTERN, 0, 0)];
    let pair = pair.map(|text| Schema::Object(text.build()));
    ArrayBuilder::new().prefix_items(pair).items(ArrayItems::False).min_items(Some(2)).build().into()
}

/// `[name, digest]`.
fn field_schema() -> RefOr<Schema> {
    let most = limits::MAX_FIELD_NAME_BYTES;
    let pair = [string_schema(&format!("^[!-~]{{1,{most}}}$"), 1, most), string_schema("^[0-9A-Fa-f]{16}$", 16, 16)];
    let pair = pair.map(|text| Schema::Object(text.build()));
    ArrayBuilder::new().prefix_items(pair).items(ArrayItems::False).min_items(Some(2)).build().into()
}

/// Any `u64` from `least` on, which exceeds the format `int64`.
fn unsigned_schema(least: u64) -> Object {
    ObjectBuilder::new().schema_type(Type::Integer).minimum(Some(least)).maximum(Some(u64::MAX)).build()
}

/// Declares a named schema. The type has no values: serde reads the field's own type, and this one only documents it.
macro_rules! shape {
    ($name:ident, $schema:expr) => {
        pub(super) enum $name {}

        impl PartialSchema for $name {
            fn schema() -> RefOr<Schema> {
                $schema.into()
            }
        }

        impl ToSchema for $name {
            fn name() -> Cow<'static, str> {
                stringify!($name).into()
            }
        }
    };
}

shape!(Tenant, string_schema("^[A-Za-z0-9._-]+$", 1, limits::MAX_TENANT_BYTES).examples(["acme"]).build());
shape!(Key, string_schema("^[!-~]+$", 1, MAX_KEY_BYTES).examples(["order-4711"]).build());
shape!(Token, string_schema("^[!-~]+$", 1, limits::MAX_TOKEN_BYTES).build());
shape!(EndpointName, string_schema("^[ -~]*$", 0, limits::MAX_ENDPOINT_BYTES).build());
shape!(ClientVersion, string_schema("^[!-~]*$", 0, limits::MAX_CLIENT_VERSION_BYTES).build());
shape!(FingerprintHex, string_schema("^([0-9A-Fa-f]{2})+$", 2, 2 * limits::MAX_FINGERPRINT_BYTES).build());
shape!(NonceHex, string_schema("^([0-9A-Fa-f]{2})+$", 2, 2 * limits::MAX_NONCE_BYTES).build());
shape!(CallerHex, string_schema("^[0-9A-Fa-f]{32}$", 32, 32).build());
shape!(FieldHex, string_schema("^[0-9A-Fa-f]{16}$", 16, 16).build());
shape!(JointHex, string_schema("^[0-9A-Fa-f]{24}$", 24, 24).build());
shape!(Sha256Hex, string_schema("^([0-9A-Fa-f]{2})*$", 0, 0).build());
shape!(Host, string_schema("^[\\u0000-\\u00ff]*$", 0, limits::MAX_HOST_BYTES).build());
shape!(SenderField, field_schema());
shape!(Method, string_schema("^[!#$%&'*+.^_`|~0-9A-Za-z-]+$", 1, limits::MAX_ENDPOINT_BYTES).build());
shape!(Base64, string_schema(BASE64_PATTERN, 0, 0).content_encoding("base64").build());
shape!(
    CheckpointName,
    string_schema("^[^\\u0000-\\u001f\\u007f-\\u009f]+$", 1, limits::MAX_CHECKPOINT_NAME_BYTES).build()
);
shape!(Reporter, string_schema("^[A-Za-z0-9_-]+$", limits::MIN_REPORTER_BYTES, limits::MAX_REPORTER_BYTES).build());
shape!(Actor, string_schema(LINE_PATTERN, 1, limits::MAX_ACTOR_BYTES).build());
shape!(Reason, string_schema(LINE_PATTERN, 1, limits::MAX_REASON_BYTES).build());
shape!(RequestHeader, header_schema(true));
shape!(ResponseHeader, header_schema(false));
shape!(Unsigned, unsigned_schema(0));
shape!(Sequence, unsigned_schema(1));
