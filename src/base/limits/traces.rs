//! Limits of traces, and of the log.

/// Log lines that wait for stderr, about 4 MiB. Further ones are dropped.
pub(crate) const MAX_QUEUED_LOG_LINES: usize = 16_384;
/// Finished spans that wait for the collector, about 4 MiB. Further ones are dropped.
pub(crate) const MAX_QUEUED_SPANS: usize = 8_192;
/// Spans in one request to the collector: far below the 4 MiB that collectors accept by default.
pub(crate) const MAX_SPANS_PER_EXPORT: usize = 512;
/// Spans of one partition that wait until other regions have their change. Further changes get none.
pub(crate) const MAX_REPLICATION_SPANS: usize = 256;
