//! Runs against a store that makes up its keys, so that a list can be long. `tests/it/held_keys.rs` has real nodes.

use futures_util::FutureExt as _;

use super::*;

const START_MS: u64 = 1_800_000_000_000;
const AS_OF_MS: u64 = START_MS + 3_600_000;

/// Has the held keys `0..keys`, and lists them in that order.
struct Store<F> {
    keys: u64,
    as_of_unix_ms: u64,
    /// The cause of a key, and when it began and failed, in milliseconds after `START_MS`.
    story: F,
    seen: Mutex<Seen>,
}

#[derive(Default)]
struct Seen {
    listed: u64,
    resolved: Vec<u64>,
    /// The most keys that were listed and not resolved.
    backlog: u64,
}

impl<F: Fn(u64) -> (&'static str, u64, u64) + Sync> KeyCalls for Store<F> {
    fn list(&self, request: v1::ListKeysRequest) -> BoxFuture<'_, Result<v1::ListKeysResponse, CallFailure>> {
        let first = request.after.parse().unwrap_or(0);
        let end = self.keys.min(first + u64::from(request.limit.unwrap()));
        let summary = |number: u64| {
            let (cause, began, failed) = (self.story)(number);
            v1::KeySummary {
                key: number.to_string(),
                cause: cause.to_owned(),
                dated: true,
                began_at_unix_ms: START_MS + began,
                failed_at_unix_ms: START_MS + failed,
                changed_at_unix_ms: START_MS + failed,
                ..Default::default()
            }
        };
        let mut seen = self.seen.lock().unwrap();
        (seen.listed, seen.backlog) = (end, seen.backlog.max(end - seen.resolved.len() as u64));
        let next = if end < self.keys { end.to_string() } else { String::new() };
        let keys = (first..end).map(summary).collect();
        std::future::ready(Ok(v1::ListKeysResponse { keys, next, as_of_unix_ms: self.as_of_unix_ms })).boxed()
    }

    fn resolve(&self, request: v1::ResolveRequest) -> BoxFuture<'_, Result<v1::ResolveResponse, CallFailure>> {
        self.seen.lock().unwrap().resolved.push(request.key.parse().unwrap());
        std::future::ready(Ok(v1::ResolveResponse::default())).boxed()
    }

    fn lookup(&self, _: v1::LookupRequest) -> BoxFuture<'_, Result<v1::LookupResponse, CallFailure>> {
        std::future::ready(Err(CallFailure::Fatal("no verdict is sent again".to_owned()))).boxed()
    }
}

/// Records "not executed", and returns what the store has seen.
async fn release(
    (keys, as_of_unix_ms): (u64, u64),
    filter: v1::ListKeysRequest,
    story: impl Fn(u64) -> (&'static str, u64, u64) + Sync,
) -> (Seen, Progress) {
    let store = Store { keys, as_of_unix_ms, story, seen: Mutex::default() };
    let selection = select(&store, &filter, (Subject::Held, None), |_| ()).await.unwrap();
    let progress = Mutex::new(Progress::of(&selection));
    let template = v1::ResolveRequest { verdict: Some(Verdict::NotExecuted(Default::default())), ..Default::default() };
    apply(&store, &template, selection, &progress).await;
    let (mut seen, progress) = (store.seen.into_inner().unwrap(), progress.into_inner().unwrap());
    assert!(progress.is_over() && progress.stopped.is_none(), "{progress:?}");
    seen.resolved.sort_unstable();
    (seen, progress)
}

fn period(cause: &str) -> v1::ListKeysRequest {
    v1::ListKeysRequest { since_unix_ms: START_MS, cause: cause.to_owned(), ..Default::default() }
}

#[tokio::test]
async fn a_long_list_is_resolved_as_it_is_read_without_the_keys_that_began_later() {
    let story = |number| if number < 100_000 { ("silence", 0, 0) } else { ("silence", 3_600_001, 3_600_002) };
    let (seen, progress) = release((100_500, AS_OF_MS), v1::ListKeysRequest::default(), story).await;
    assert!(seen.resolved.iter().copied().eq(0..100_000));
    assert!(seen.backlog <= 11_000, "{}", seen.backlog);
    assert_eq!(progress.summary(), format!("Resolved {0} of {0} keys", count(100_000)));
    assert_eq!(progress.notes, ["Left out: 500 keys whose request began or ended after the count."]);
}

#[tokio::test]
async fn only_the_counted_keys_are_taken_while_new_ones_are_not_dated() {
    let (seen, _) = release((30_000, 0), v1::ListKeysRequest::default(), |_| ("silence", 0, 0)).await;
    assert_eq!((seen.listed, seen.resolved.len()), (10_000, 10_000));
}

#[tokio::test]
async fn a_period_releases_only_requests_that_began_after_a_failure_and_have_failed() {
    let stories = [
        ("status 500", 1_000, 1_010), // unrelated, long before the trouble
        ("status 500", 19_000, 20_400),
        ("exception Error", 19_900, 20_010), // the first to fail
        ("status 500", 20_050, 20_060),
        ("status 500", 20_200, 20_210),
        ("timeout", 21_000, 23_000),
        ("silence", 21_000, 21_000),
        ("disconnect", 21_000, 21_100),
        ("status 504", 21_000, 22_000),
        ("status 503", 24_000, 24_010),
    ];
    let story = |number| stories[usize::try_from(number).unwrap()];
    let (seen, progress) = release((10, AS_OF_MS), period(""), story).await;
    assert_eq!(seen.resolved, [4, 9]);
    assert_eq!(Vec::from_iter(progress.examples.iter().map(|(key, _)| &**key)).concat(), "01235678");
    let (seen, _) = release((3, AS_OF_MS), period("timeout"), |_| ("timeout", 0, 2_000)).await;
    assert_eq!(seen.resolved, [0, 1, 2], "the operator has judged this cause");
}

#[tokio::test]
async fn the_first_failure_may_be_on_the_last_page() {
    let story = |number| ("status 500", 30_000 - number, 30_010 - number);
    let (seen, progress) = release((30_000, AS_OF_MS), period(""), story).await;
    assert!(seen.resolved.iter().copied().eq(0..29_890), "{progress:?}");
    assert_eq!(progress.left, 110);
}
