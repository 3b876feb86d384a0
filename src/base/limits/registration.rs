//! Limits of the registration of untagged keys, each with its unit and its reason.

/// Regions that have to vote before keys are registered: with fewer, no majority remains when one is lost.
pub(crate) const MIN_VOTING_REGIONS: usize = 3;
/// Keys with a vote in one node, shared among its partitions; each takes about 400 bytes of memory. Votes stay while
/// the global group merges nothing, which stops new grants after 10 s by default: this covers 100,000 keys a second.
pub(crate) const MAX_VOTED_KEYS: usize = 1_000_000;
/// Keys that one page of the keys in doubt checks: some milliseconds, and about 200 KB between regions. Nodes rely on
/// each other for this number.
pub const DOUBT_PAGE_KEYS: usize = 1_000;
/// How long a registration waits for a majority, in milliseconds: one election in a voting region.
pub(crate) const REGISTRATION_TIMEOUT_MS: u64 = 3_000;
/// How long a node may take to vote before the next one of its region is asked, in milliseconds: the longest round trip
/// on earth and a slow sync.
pub(crate) const VOTE_TIMEOUT_MS: u64 = 1_000;
/// Registrations of a region, shared among its partitions, beyond which a node that lacks processor time asks only a
/// majority for its votes. With fewer, the further votes cost little, and the loss of a region delays no call.
pub(crate) const LIGHT_REGISTRATIONS: usize = 16;
/// For how long such a node keeps its choice of regions before one call asks all again, in milliseconds.
pub(crate) const VOTER_CHOICE_MS: u64 = 1_000;
/// How much longer than twice their last time it waits for the chosen regions, in milliseconds: two periods at which a
/// busy voter writes its batches.
pub(crate) const VOTE_LATENESS_MS: u64 = 100;
/// The longest `Retry-After` of a key in doubt, in milliseconds: so long after its region returns, a caller has its answer.
pub(crate) const MAX_DOUBT_RETRY_MS: u64 = 60_000;
