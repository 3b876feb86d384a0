//! Limits of the questions to checks, and of their answers.

use core::time::Duration;

/// Bytes of the URL of a check. It is the reason of each of its verdicts, in the key's history and in the audit log.
pub(crate) const MAX_CHECK_URL_BYTES: usize = 256;
/// Bytes of the file that allows checks: thousands of entries.
pub(crate) const MAX_CHECKS_FILE_BYTES: u64 = 1 << 20;
/// Characters of a secret after `whsec_`: the 24 bytes that Standard Webhooks asks for at least.
pub(crate) const MIN_CHECK_SECRET_CHARACTERS: usize = 32;
/// Time limit of a question, with its connection and its answer.
pub(crate) const CHECK_TIMEOUT: Duration = Duration::from_secs(10);
/// Bytes of an answer: the largest stored body in Base64, and its headers.
pub(crate) const MAX_CHECK_ANSWER_BYTES: usize = 2 << 20;
/// How often a node looks for held keys to ask about.
pub(crate) const CHECK_PERIOD: Duration = Duration::from_secs(1);
/// How long after the beginning of its request a held key is left to its check, in milliseconds. That outlasts a
/// deployment and the failover of a database. Then the key also waits for a person.
pub(crate) const CHECK_PATIENCE_MS: u64 = 600_000;
/// Questions of a node in flight for one endpoint of a tenant. The service may have just failed.
pub(crate) const MAX_QUESTIONS_OF_ENDPOINT: usize = 16;
/// The same for one URL, which many tenants and endpoints may share.
pub(crate) const MAX_QUESTIONS_OF_URL: usize = 64;
/// The time between two questions of a region about one endpoint, so that a backlog leaves the nodes to new requests.
/// 100,000 keys take 200 s.
pub(crate) const QUESTION_INTERVAL: Duration = Duration::from_millis(2);
/// Questions in a row without an answer, after which a node asks an endpoint only once in `CHECK_PERIOD`.
pub(crate) const SILENCES_BEFORE_SLOWING: u32 = 3;
/// The longest pause before a key is asked about again, and so the time in which it is settled after an outage.
pub(crate) const LONGEST_CHECK_PAUSE: Duration = Duration::from_secs(60);
/// Keys without an answer whose pause a node remembers for one endpoint. Further ones are asked about as if they were new.
pub(crate) const MAX_SILENT_KEYS: usize = 10_000;
