//! Limits of JWTs and their issuers.

/// Issuers that a node trusts: one for each region's platform, and a few for people. Each has a task.
pub(crate) const MAX_ISSUERS: usize = 16;
/// Bytes of an issuer's name, which precedes the name of a caller in the audit log.
pub(crate) const MAX_ISSUER_NAME_BYTES: usize = 32;
/// Bytes of a subject or a group that can have a role: more than the longest name of a Kubernetes service account.
pub(crate) const MAX_CLAIM_VALUE_BYTES: usize = 512;
/// Bytes of a JWT: half of a request's head.
pub const MAX_JWT_BYTES: usize = 16 * 1024;
/// Groups of a JWT that count. Every call of its holder may search the credentials for each.
pub(crate) const MAX_JWT_GROUPS: usize = 256;
/// How long before its `nbf` a JWT is accepted, in milliseconds: the issuer's clock may be ahead.
pub(crate) const JWT_CLOCK_SKEW_MS: u64 = 60_000;
/// Verified JWTs that a node remembers. With a few groups each, they take some MiB.
pub(crate) const MAX_CACHED_JWTS: usize = 10_000;
/// Signing keys of an issuer. A JWT that names no key is compared with each.
pub(crate) const MAX_ISSUER_KEYS: usize = 64;
/// Bytes of an issuer's response: room for all keys with their certificates.
pub(crate) const MAX_ISSUER_RESPONSE_BYTES: usize = 1024 * 1024;
/// How long a person has for the pages of the provider at a login, in milliseconds.
pub(crate) const CONSOLE_LOGIN_MS: u64 = 600_000;
/// Logins for which a node calls the provider at a time. Any caller can begin one.
pub(crate) const MAX_CONSOLE_LOGINS: usize = 16;
/// Bytes of the address to which such a login leads on. It is kept in a cookie, of which browsers store 4 KiB.
pub(crate) const MAX_LOGIN_TARGET_BYTES: usize = 2048;
/// Logins per second that one IP address may finish. Each makes the node call the provider, which has quotas.
pub(crate) const LOGINS_PER_ADDRESS_PER_SECOND: u32 = 10;
/// Failed logins per second that a node logs: all those of people, and not all those of a program in a loop.
pub(crate) const LOGGED_LOGIN_FAILURES_PER_SECOND: u32 = 20;
/// JWTs per second that may wait in vain for the same key, from one IP address. Further ones are refused at once.
pub(crate) const WRONG_JWTS_PER_SECOND: u32 = 10;
/// Callers for which a node remembers one of these rates. They take about 1 MiB.
pub(crate) const MAX_RATE_LIMITED_CALLERS: usize = 10_000;
/// Characters of a provider's error that a message repeats: enough for those of Entra ID, with their trace ids.
pub(crate) const MAX_PROVIDER_ERROR_CHARACTERS: usize = 512;
/// Groups of a refused caller that a message lists.
pub(crate) const MAX_GROUPS_SHOWN: usize = 20;
