//! One verdict on all keys that match a filter, for `holdfast ctl key resolve-all` and the console.
//!
//! The first keys are counted, each with the grant that it has then. Any further ones are listed while the verdict is
//! recorded, and are taken only if they have not changed since the count. So the verdict applies to no request that began
//! after the operator has confirmed it. Nothing else is kept: a second run lists what is left.
//!
//! * `selection`: lists the keys.
//! * `outage`: finds those for which "not executed" in a period may be false.

mod outage;
mod selection;
#[cfg(test)]
mod tests;

use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use futures_util::future::{BoxFuture, join};
use futures_util::{StreamExt as _, stream};
use holdfast_client::proto::v1;
use holdfast_client::proto::v1::resolve_request::Verdict;
use holdfast_client::proto::v1::resolve_response::Outcome;

use self::selection::SelectedKey;
pub(crate) use self::selection::{Selection, Subject, select};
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

/// What has become of the keys so far.
#[derive(Clone, Debug, Default)]
pub(crate) struct Progress {
    /// The keys that have been listed.
    pub(crate) total: u64,
    /// Further keys are still to be listed.
    has_more: bool,
    pub(crate) resolved: u64,
    /// Keys that stay as they are: they may have run, they have changed since they were listed, or the store has refused the
    /// verdict.
    pub(crate) left: u64,
    /// The first of those, each with the reason.
    pub(crate) examples: Vec<(String, String)>,
    /// Sentences on the keys that were left out, if the count has not seen all.
    pub(crate) notes: Vec<String>,
    /// Why the run has ended early.
    pub(crate) stopped: Option<String>,
}

/// Records the verdict of `template` for each key, and counts the results in `progress`, which begins as [`Progress::of`].
pub(crate) async fn apply(
    calls: &impl KeyCalls,
    template: &v1::ResolveRequest,
    mut selection: Selection,
    progress: &Mutex<Progress>,
) {
    let is_release = matches!(template.verdict, Some(Verdict::NotExecuted(_)));
    loop {
        let keys = selection.take_keys(is_release, |key, why| lock(progress).leave(key.into(), why.to_owned()));
        let is_last = !selection.has_more();
        let (resolved, listed) = join(resolve_each(calls, template, keys, progress), selection.list_more(calls)).await;
        let mut progress = lock(progress);
        if let Err(CallFailure::Later(why) | CallFailure::OfKey(why) | CallFailure::Fatal(why)) = resolved.and(listed) {
            return progress.stopped = Some(why);
        }
        if is_last {
            return;
        }
        (progress.total, progress.has_more) = (selection.total(), selection.has_more());
        progress.notes = selection.left_out().collect();
    }
}

async fn resolve_each(
    calls: &impl KeyCalls,
    template: &v1::ResolveRequest,
    keys: Vec<SelectedKey>,
    progress: &Mutex<Progress>,
) -> Result<(), CallFailure> {
    let each = |SelectedKey { key, fencing, revision, .. }| async move {
        let request =
            v1::ResolveRequest { key: key.into(), fencing: Some(fencing), corrects: revision, ..template.clone() };
        (resolve(calls, &request).await, request.key)
    };
    let mut results = stream::iter(keys).map(each).buffer_unordered(limits::BULK_VERDICT_CALLS);
    while let Some((result, key)) = results.next().await {
        match result {
            Ok(()) => lock(progress).resolved += 1,
            Err(CallFailure::OfKey(why)) => lock(progress).leave(key, why),
            Err(failure @ (CallFailure::Later(_) | CallFailure::Fatal(_))) => return Err(failure),
        }
    }
    Ok(())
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

impl Progress {
    /// The progress of a run that has not begun.
    pub(crate) fn of(selection: &Selection) -> Self {
        Self { total: selection.total(), has_more: selection.has_more(), ..Self::default() }
    }

    pub(crate) fn is_over(&self) -> bool {
        self.stopped.is_some() || (!self.has_more && self.resolved + self.left == self.total)
    }

    /// Such as `Resolved 90 of 100 keys, and left 2 unchanged`.
    pub(crate) fn summary(&self) -> String {
        let left = if self.left > 0 { format!(", and left {} unchanged", count(self.left)) } else { String::new() };
        let least = if self.has_more { "at least " } else { "" };
        format!("Resolved {} of {least}{}{left}", count(self.resolved), counted(self.total, "key"))
    }

    fn leave(&mut self, key: String, why: String) {
        self.left += 1;
        if self.examples.len() < limits::MAX_SHOWN_LEFT_KEYS {
            self.examples.push((key, why));
        }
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
