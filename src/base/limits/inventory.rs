//! Limits of the files that an inventory reads and writes, each with its unit and its reason.

/// Bytes of an OpenAPI document, decompressed: GitHub's has 70 MB with all references resolved. It is read as a stream.
pub(crate) const MAX_OPENAPI_BYTES: usize = 256 * 1024 * 1024;
/// Bytes of an OpenAPI document that is rewritten, and values in it once its aliases are expanded. It is kept in memory,
/// which takes up to 50 times its size.
pub(crate) const MAX_REWRITTEN_OPENAPI_BYTES: u64 = 64 * 1024 * 1024;
pub(crate) const MAX_REWRITTEN_OPENAPI_VALUES: usize = 5_000_000;
/// Levels of nesting in such a document: it is walked recursively.
pub(crate) const MAX_REWRITTEN_OPENAPI_DEPTH: usize = 200;
/// Paths of an OpenAPI document, which are kept in memory: those of the largest public APIs have about 10,000.
pub(crate) const MAX_OPENAPI_PATHS: usize = 100_000;
/// References that are followed from one path of an OpenAPI document: more are a circle.
pub(crate) const MAX_OPENAPI_REFERENCES: usize = 16;
/// Bytes that are read of a line of an access log: a request line of 8 KiB fits, also if every byte is escaped.
pub(crate) const MAX_ACCESS_LOG_LINE_BYTES: usize = 64 * 1024;
/// Bytes of a draft of policies: half of what all policy files may have, since it is applied with the others.
pub(crate) const MAX_POLICY_DRAFT_BYTES: usize = super::MAX_POLICY_FILE_BYTES / 2;
