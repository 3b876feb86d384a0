//! Limits for jobs and webhooks that fail: when they are paused, and when the store takes an event over.

use core::time::Duration;

/// Attempts that end as held in a row before their worker or endpoint is paused. Each such key costs a verdict, while
/// fewer would let a few bad messages slow a healthy queue.
pub(crate) const FAILURES_BEFORE_PAUSE: u32 = 5;
/// The pause before the first trial. Each further one is as long as all before it.
pub(crate) const FIRST_PAUSE: Duration = Duration::from_secs(2);
/// The longest pause between two trials, and so the time in which work resumes after an outage.
pub(crate) const LONGEST_PAUSE: Duration = Duration::from_secs(30);
/// How long a running trial keeps the next one waiting. Otherwise one long job would stop its queue.
pub(crate) const LONGEST_TRIAL: Duration = Duration::from_secs(60);
/// The shortest wait that a refused worker is told.
pub(crate) const SHORTEST_PAUSE_RETRY: Duration = Duration::from_secs(1);
/// By how much the trials of two leaders are apart: longer than it takes to commit a grant and tell the other leader.
pub(crate) const TRIAL_STAGGER: Duration = Duration::from_millis(250);
/// How long failures are remembered without a further one, so that a worker that has gone is not reported as paused.
pub(crate) const FAILURE_MEMORY: Duration = Duration::from_secs(300);
/// Endpoints with recent failures that a node remembers. Further ones are not paused.
pub(crate) const MAX_FAILING_ENDPOINTS: usize = 1_024;
/// Workers with recent failures that a node remembers for one endpoint. Further ones are paused only with the endpoint.
pub(crate) const MAX_FAILING_WORKERS: usize = 256;
/// Bytes of the name of a worker in a Reserve.
pub(crate) const MAX_WORKER_BYTES: usize = 64;

/// How long the key of an event is held before its sender gets a 2xx, in milliseconds. Shopify gives up after four hours.
pub(crate) const ACKNOWLEDGE_AFTER_MS: u64 = 3_600_000;
/// Bytes of the path and query of a kept delivery: what common servers accept in a request line.
pub(crate) const MAX_DELIVERY_PATH_BYTES: usize = 8 * 1024;
