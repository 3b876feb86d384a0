//! Limits for what a client reports about the sender of a request, and about the ending of an attempt.

/// Headers and cookies of one sender: twice the lines that a request may have.
pub(crate) const MAX_SENDER_FIELDS: usize = 256;
/// Bytes of the name of such a field. Clients cut longer ones.
pub(crate) const MAX_FIELD_NAME_BYTES: usize = 128;
/// Bytes of a host with its port. Clients cut longer ones.
pub(crate) const MAX_HOST_BYTES: usize = 255;
/// Fields that a key keeps one by one, so that a refusal can name them. Each takes 10 bytes of its record and its token.
pub(crate) const MAX_OWNER_FIELDS: usize = 64;
/// Names in `caller_ignores` of a policy. Every Reserve of its endpoints searches them.
pub(crate) const MAX_IGNORED_FIELDS: usize = 64;
/// Refusals as another caller's that a node remembers, by key and by endpoint. Strangers can cause any number.
pub(crate) const MAX_REMEMBERED_REFUSALS: usize = 4_096;
/// Pause between two warnings about such refusals on one endpoint, in milliseconds.
pub(crate) const REFUSAL_WARNING_MS: u64 = 60_000;
/// How long such a warning stays a finding, in milliseconds: as long as its alert.
pub(crate) const REFUSAL_FINDING_MS: u64 = 900_000;
/// When a client with one digest for all credentials retries a key that has one for each, in milliseconds. That lasts for
/// one deployment of its service.
pub(crate) const NEWER_CLIENT_RETRY_MS: u64 = 1_000;
/// A failed attempt after this one is released, if it is flagged: a record keeps `MAX_ATTEMPTS` that have lapsed and then
/// refuses further ones, and the earlier ones flag every later grant anyway.
pub(crate) const MAX_LAPSING_ATTEMPT: u32 = 32;
/// Statuses in one list of an End: all that exist.
pub(crate) const MAX_LISTED_STATUSES: usize = 500;
/// Bytes of the response in which the login of a gateway's upstream names a caller.
pub(crate) const MAX_LOGIN_RESPONSE_BYTES: usize = 256 * 1_024;
