//! One verdict on all keys that match a filter, for `holdfast ctl key resolve-all` and the console.
//!
//! The keys are listed first, each with the grant that it has then. So the verdict applies to exactly the keys that the
//! operator was told of, and to none that has changed since. Nothing else is kept: a second run lists what is left.

use std::collections::BTreeMap;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use futures_util::future::BoxFuture;
use futures_util::{StreamExt as _, stream};
use holdfast_client::proto::v1;
use holdfast_client::proto::v1::resolve_request::Verdict;
use holdfast_client::proto::v1::resolve_response::Outcome;

use crate::base::humanize::{count, counted};
use crate::base::{clock, limits};

const RETRY_PAUSE: Duration = Duration::from_millis(200);

/// The calls of a run: over the network for the command, and to the router for the console.
pub(crate) trait KeyCalls: Sync {
    fn list(&self, request: v1::ListKeysRequest) -> BoxFuture<'_, Result<v1::ListKeysResponse, CallFailure>>;
    fn resolve(&self, request: v1::ResolveRequest) -> BoxFuture<'_, Result<v1::ResolveResponse, CallFailure>>;
    fn lookup(&self, request: v1::LookupRequest) -> BoxFuture<'_, Result<v1::LookupResponse, CallFailure>>;
}

/// Why a call has no outcome.
#[derive(Clone, Debug)]
pub(crate) enum CallFailure {
    /// It may succeed later, as after an election. It may also have been done.
    Later(String),
    /// It is refused for this key, and may succeed for others.
    OfKey(String),
    /// No call can succeed.
    Fatal(String),
}

/// Which of the matching keys a verdict takes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum Subject {
    /// Those that are held, and have no checkpoint.
    #[default]
    Held,
    /// Also those with a stored failure.
    WithFailures,
    /// The unfinished ones with a checkpoint, held or not.
    Sagas,
}

/// The keys that a verdict is about.
#[derive(Debug, Default)]
pub(crate) struct Selection {
    subject: Subject,
    pub(crate) keys: Vec<SelectedKey>,
    /// Those of them whose stored response is a failure. The others are held.
    pub(crate) failures: u64,
    /// The number of keys of each endpoint.
    pub(crate) endpoints: BTreeMap<String, u64>,
    /// Matching keys that are left out, because a checkpoint shows that a part of their work was done.
    pub(crate) with_checkpoint: u64,
    /// Keys that are left out, because they match a period only by a time that may be wrong.
    undated: u64,
    /// More keys match than one run takes.
    pub(crate) is_partial: bool,
}

/// A key as it was listed.
#[derive(Debug, Hash)]
pub(crate) struct SelectedKey {
    key: Box<str>,
    fencing: v1::FencingToken,
    revision: Option<u32>,
}

/// What has become of the keys so far.
#[derive(Clone, Debug, Default)]
pub(crate) struct Progress {
    pub(crate) total: u64,
    pub(crate) resolved: u64,
    /// Keys that stay as they are: they have changed since they were listed, or the store has refused the verdict.
    pub(crate) left: u64,
    /// The first of those, each with the reason.
    pub(crate) examples: Vec<(String, String)>,
    /// Why the run has ended early.
    pub(crate) stopped: Option<String>,
}

/// Lists the keys of `subject` that match `filter`. `on_page` gets the number of keys so far.
pub(crate) async fn select(
    calls: &impl KeyCalls,
    filter: &v1::ListKeysRequest,
    subject: Subject,
    mut on_page: impl FnMut(usize) + Send,
) -> Result<Selection, CallFailure> {
    let page = v1::ListKeysRequest { limit: Some(*limits::LIST_KEYS.end()), ..filter.clone() };
    let held = v1::ListKeysRequest { state: v1::KeyState::OutcomeUnknown.into(), ..page.clone() };
    let lists = match subject {
        Subject::Held => vec![held],
        Subject::WithFailures => vec![held, v1::ListKeysRequest { failed: true, ..page }],
        Subject::Sagas => vec![v1::ListKeysRequest { unfinished: true, ..page }],
    };
    let mut selection = Selection { subject, ..Selection::default() };
    for mut request in lists {
        loop {
            let page = patiently(|| calls.list(request.clone())).await.0?;
            page.keys.into_iter().for_each(|summary| selection.add(summary, &request));
            on_page(selection.keys.len());
            if page.next.is_empty() {
                break;
            }
            if selection.keys.len() >= limits::MAX_BULK_VERDICT_KEYS {
                return Ok(Selection { is_partial: true, ..selection });
            }
            request.after = page.next;
        }
    }
    Ok(selection)
}

/// Records the verdict of `template` for each key, and counts the results in `progress`.
pub(crate) async fn apply(
    calls: &impl KeyCalls,
    template: &v1::ResolveRequest,
    keys: Vec<SelectedKey>,
    progress: &Mutex<Progress>,
) {
    let each = |SelectedKey { key, fencing, revision }| async move {
        let request =
            v1::ResolveRequest { key: key.into(), fencing: Some(fencing), corrects: revision, ..template.clone() };
        (resolve(calls, &request).await, request.key)
    };
    let mut results = stream::iter(keys).map(each).buffer_unordered(limits::BULK_VERDICT_CALLS);
    while let Some((result, key)) = results.next().await {
        let mut progress = lock(progress);
        match result {
            Ok(()) => progress.resolved += 1,
            Err(CallFailure::OfKey(why)) => {
                progress.left += 1;
                if progress.examples.len() < limits::MAX_SHOWN_LEFT_KEYS {
                    progress.examples.push((key, why));
                }
            }
            Err(CallFailure::Later(why) | CallFailure::Fatal(why)) => return progress.stopped = Some(why),
        }
    }
}

/// Whether the record shows that a request like this one has been carried out, so that it is a resend.
pub(crate) fn has_verdict(record: &v1::Record, request: &v1::ResolveRequest) -> bool {
    let decides = |event: &&v1::Event| ["granted", "completed", "resolved"].contains(&event.kind.as_str());
    let is_verdict = |event: &&v1::Event| event.kind == "resolved" && event.fencing == request.fencing;
    let Some(verdict) = record.history.iter().rfind(is_verdict) else { return false };
    let was_executed =
        record.state() == v1::KeyState::Completed && record.history.iter().rfind(decides) == Some(verdict);
    // With authentication the store adds the caller's name to the actor.
    verdict.detail.ends_with(&format!(": {}", request.reason))
        && verdict.detail.contains(&request.actor)
        && was_executed == matches!(request.verdict, Some(Verdict::Executed(_)))
}

pub(crate) fn lock(progress: &Mutex<Progress>) -> MutexGuard<'_, Progress> {
    progress.lock().unwrap_or_else(PoisonError::into_inner)
}

impl CallFailure {
    /// By the code of an error, and whether a retry may help.
    pub(crate) fn of(code: &str, message: String, is_retryable: bool) -> Self {
        match code {
            "store-unavailable" if message.contains("unreachable region") => Self::OfKey(message),
            "grant-unknown" | "change-refused" => Self::OfKey(message),
            _ if is_retryable => Self::Later(message),
            _ => Self::Fatal(message),
        }
    }
}

impl Selection {
    /// Such as `12 held keys and 3 stored failures`.
    pub(crate) fn summary(&self) -> String {
        let noun = if self.subject == Subject::Sagas { "unfinished saga" } else { "held key" };
        let held = counted(self.keys.len() as u64 - self.failures, noun);
        if self.failures == 0 { held } else { format!("{held} and {}", counted(self.failures, "stored failure")) }
    }

    /// Sentences on the keys that the run leaves out.
    pub(crate) fn notes(&self) -> impl Iterator<Item = String> {
        let with_checkpoint = (self.with_checkpoint > 0).then(|| {
            let keys = counted(self.with_checkpoint, "key");
            format!("Left out: {keys} with a checkpoint, whose work was done in part. Resolve those one by one.")
        });
        let undated = (self.undated > 0).then(|| {
            format!(
                "Left out: {} from before version 18 of the cluster, whose time may be too early. Resolve those one by \
                 one, or without a period.",
                counted(self.undated, "key")
            )
        });
        let of_sagas = (self.subject == Subject::Sagas && !self.keys.is_empty()).then(|| {
            "The verdict undoes none of their steps. After \"not executed\", a retry begins with the first one."
                .to_owned()
        });
        with_checkpoint
            .into_iter()
            .chain(of_sagas)
            .chain(undated)
            .chain(self.is_partial.then(|| "More keys match. A second run takes those.".to_owned()))
    }

    fn add(&mut self, summary: v1::KeySummary, filter: &v1::ListKeysRequest) {
        match (self.subject == Subject::Sagas, summary.checkpoint_name.is_empty()) {
            (true, true) => return,
            (false, false) => return self.with_checkpoint += 1,
            (true, false) | (false, true) => {}
        }
        if !summary.dated && (filter.since_unix_ms, filter.until_unix_ms) != (0, 0) {
            return self.undated += 1;
        }
        let is_failure = filter.failed;
        self.failures += u64::from(is_failure);
        *self.endpoints.entry(summary.endpoint).or_default() += 1;
        let (fencing, revision) = (summary.fencing.unwrap_or_default(), summary.revision.filter(|_| is_failure));
        self.keys.push(SelectedKey { key: summary.key.into(), fencing, revision });
    }
}

impl Progress {
    pub(crate) fn is_over(&self) -> bool {
        self.stopped.is_some() || self.resolved + self.left == self.total
    }

    /// Such as `Resolved 90 of 100 keys, and left 2 as they were`.
    pub(crate) fn summary(&self) -> String {
        let left = if self.left > 0 { format!(", and left {} unchanged", count(self.left)) } else { String::new() };
        format!("Resolved {} of {}{left}", count(self.resolved), counted(self.total, "key"))
    }
}

async fn resolve(calls: &impl KeyCalls, request: &v1::ResolveRequest) -> Result<(), CallFailure> {
    let (response, was_resent) = patiently(|| calls.resolve(request.clone())).await;
    let Some(Outcome::StaleToken(stale)) = response?.outcome else { return Ok(()) };
    if was_resent {
        let lookup = v1::LookupRequest { tenant: request.tenant.clone(), key: request.key.clone() };
        let found = patiently(|| calls.lookup(lookup.clone())).await.0?;
        if found.record.is_some_and(|record| has_verdict(&record, request)) {
            return Ok(());
        }
    }
    let now = match stale.state() {
        v1::KeyState::Completed => "it has a response now, from its service or another operator",
        v1::KeyState::Released => "its service or another operator has released it",
        v1::KeyState::Held | v1::KeyState::Lapsed | v1::KeyState::OutcomeUnknown => "it was granted again",
        v1::KeyState::Absent | v1::KeyState::Unspecified => "it has expired",
    };
    Err(CallFailure::OfKey(now.to_owned()))
}

/// Repeats a call for as long as an election or a restart may take. Also returns whether it was repeated.
async fn patiently<'a, T>(call: impl Fn() -> BoxFuture<'a, Result<T, CallFailure>>) -> (Result<T, CallFailure>, bool) {
    let (until, mut was_resent) =
        (clock::monotonic().plus(Duration::from_millis(limits::RECONCILE_PATIENCE_MS)), false);
    loop {
        match call().await {
            Err(CallFailure::Later(_)) if clock::monotonic() < until => tokio::time::sleep(RETRY_PAUSE).await,
            result => return (result, was_resent),
        }
        was_resent = true;
    }
}
