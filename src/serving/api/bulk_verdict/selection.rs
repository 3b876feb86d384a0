//! Lists the keys of a verdict on many: the first ones at once, and the rest page by page.

use std::collections::{BTreeMap, VecDeque};

use holdfast_client::proto::v1;

use super::outage::{Doubt, Outage};
use super::{CallFailure, KeyCalls, patiently};
use crate::base::humanize::{count, counted, first_of};
use crate::base::limits;
use crate::serving::api::queries::lists_of_state;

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
    /// Those that have been listed, and have no verdict yet.
    pub(crate) keys: Vec<SelectedKey>,
    /// The number of keys of each endpoint.
    pub(crate) endpoints: BTreeMap<String, u64>,
    /// The keys whose stored response is a failure. The others are held.
    failures: u64,
    /// Matching keys that are left out, because a checkpoint shows that a part of their work was done.
    with_checkpoint: u64,
    /// Keys that are left out, because they match a period only by a time that may be wrong.
    undated: u64,
    /// Keys that are left out, because they have begun or changed after `as_of_unix_ms`.
    later: u64,
    /// The lists that have not ended, each at its next page.
    lists: VecDeque<v1::ListKeysRequest>,
    /// The store's time of the count, if that has not seen all keys.
    pub(crate) as_of_unix_ms: Option<u64>,
    /// More keys match, and the cluster's version cannot tell them from new ones.
    is_partial: bool,
    /// Present if the filter has a period.
    outage: Option<Outage>,
}

/// A key as it was listed.
#[derive(Debug, Hash)]
pub(crate) struct SelectedKey {
    pub(super) key: Box<str>,
    pub(super) fencing: v1::FencingToken,
    pub(super) revision: Option<u32>,
    pub(super) endpoint: Box<str>,
    pub(super) cause: Box<str>,
    pub(super) began_at_unix_ms: u64,
}

/// Counts the first keys of `subject` that match `filter`. `as_of_unix_ms` repeats an earlier count that has not seen all
/// keys. `on_page` gets the number of keys so far.
pub(crate) async fn select(
    calls: &impl KeyCalls,
    filter: &v1::ListKeysRequest,
    (subject, as_of_unix_ms): (Subject, Option<u64>),
    mut on_page: impl FnMut(usize) + Send,
) -> Result<Selection, CallFailure> {
    let state = match subject {
        Subject::Held => "outcome_unknown",
        Subject::WithFailures => "unresolved",
        Subject::Sagas => "unfinished",
    };
    let lists = lists_of_state(&v1::ListKeysRequest { limit: Some(*limits::LIST_KEYS.end()), ..filter.clone() }, state);
    let outage = (has_period(filter) && subject != Subject::Sagas).then(|| Outage::new(&filter.cause));
    let mut selection = Selection { subject, lists: lists.into(), as_of_unix_ms, outage, ..Selection::default() };
    let mut began_at_unix_ms = as_of_unix_ms;
    while selection.has_more() && selection.keys.len() < limits::MAX_BULK_VERDICT_KEYS {
        began_at_unix_ms.get_or_insert(selection.list_more(calls).await?);
        on_page(selection.keys.len());
    }
    if selection.has_more() {
        selection.as_of_unix_ms = began_at_unix_ms.filter(|unix_ms| *unix_ms > 0);
        selection.is_partial = selection.as_of_unix_ms.is_none();
    }
    if selection.is_partial {
        selection.lists.clear();
    }
    Ok(selection)
}

impl Selection {
    /// Such as `12 held keys and 3 stored failures`.
    pub(crate) fn summary(&self) -> String {
        let noun = if self.subject == Subject::Sagas { "unfinished saga" } else { "held key" };
        let least = if self.has_more() { "at least " } else { "" };
        let held = counted(self.total() - self.failures, noun);
        match self.failures {
            0 => format!("{least}{held}"),
            failures => format!("{least}{held} and {}", counted(failures, "stored failure")),
        }
    }

    /// Sentences for the operator who is to confirm the verdict.
    pub(crate) fn notes(&self) -> impl Iterator<Item = String> {
        let of_sagas = (self.subject == Subject::Sagas && !self.keys.is_empty()).then(|| {
            "The verdict undoes none of their steps. After \"not executed\", a retry begins with the first one."
                .to_owned()
        });
        let of_more = self.has_more().then(|| {
            "Only the first keys are counted, so others may have other endpoints and causes. The verdict takes all that \
             match now, and none that begins later."
                .to_owned()
        });
        let is_doubtful = |key: &&SelectedKey| self.outage.as_ref().is_some_and(|outage| outage.doubt(key).is_some());
        let doubtful = self.keys.iter().filter(is_doubtful).count() as u64;
        let of_doubtful = (doubtful > 0 && !self.has_more()).then(|| {
            format!(
                "\"Not executed\" leaves out {} that may have run in part, and names them.",
                counted(doubtful, "key")
            )
        });
        let of_partial = self.is_partial.then(|| "More keys match. A second run takes those.".to_owned());
        self.left_out().chain([of_sagas, of_more, of_doubtful, of_partial, self.causes()].into_iter().flatten())
    }

    /// Sentences on the keys that no verdict takes.
    pub(super) fn left_out(&self) -> impl Iterator<Item = String> {
        let reasons = [
            (self.with_checkpoint, "with a checkpoint, whose work was done in part. Resolve those one by one"),
            (
                self.undated,
                "from before version 18 of the cluster, whose time may be too early. Resolve those one by one, or without \
                 a period",
            ),
            (self.later, "whose request began or ended after the count"),
        ];
        let present = reasons.into_iter().filter(|(keys, _)| *keys > 0);
        present.map(|(keys, reason)| format!("Left out: {} {reason}.", counted(keys, "key")))
    }

    /// The number of keys that have been selected so far.
    pub(super) fn total(&self) -> u64 {
        self.endpoints.values().sum()
    }

    pub(super) fn has_more(&self) -> bool {
        !self.lists.is_empty()
    }

    /// Reads the next page, if there is one. Returns the store's time of it.
    pub(super) async fn list_more(&mut self, calls: &impl KeyCalls) -> Result<u64, CallFailure> {
        let Some(request) = self.lists.pop_front() else { return Ok(0) };
        let page = patiently(|| calls.list(request.clone())).await.0?;
        page.keys.into_iter().for_each(|summary| self.add(summary, &request));
        if !page.next.is_empty() {
            self.lists.push_front(v1::ListKeysRequest { after: page.next, ..request });
        }
        Ok(page.as_of_unix_ms)
    }

    /// Removes the keys that can get their verdict now. `leave` gets those that must not be released, with the reason. A key
    /// stays while a later page may still show that it began after the trouble.
    pub(super) fn take_keys(&mut self, is_release: bool, mut leave: impl FnMut(Box<str>, &str)) -> Vec<SelectedKey> {
        let listed = std::mem::take(&mut self.keys);
        let Some(outage) = self.outage.as_ref().filter(|_| is_release) else { return listed };
        let room = if self.lists.is_empty() { 0 } else { limits::MAX_BULK_VERDICT_KEYS };
        let mut ready = Vec::new();
        for key in listed {
            match outage.doubt(&key) {
                None => ready.push(key),
                Some(Doubt::WasRunning) if self.keys.len() < room => self.keys.push(key),
                Some(doubt @ (Doubt::WasRunning | Doubt::NoFailure)) => leave(key.key, &doubt.reason(&key.cause)),
            }
        }
        ready
    }

    /// Names the causes, most frequent first, if there are several. A rare one may be another incident.
    fn causes(&self) -> Option<String> {
        let mut causes = BTreeMap::<_, u64>::new();
        for key in self.keys.iter().filter(|key| !key.cause.is_empty()) {
            *causes.entry(&key.cause).or_default() += 1;
        }
        let mut causes = Vec::from_iter(causes);
        causes.sort_by_key(|(_, keys)| std::cmp::Reverse(*keys));
        let named = Vec::from_iter(causes.iter().map(|(cause, keys)| format!("{cause:?} ({})", count(*keys))));
        (named.len() > 1).then(|| format!("Their causes differ: {}.", first_of(&named)))
    }

    fn add(&mut self, summary: v1::KeySummary, filter: &v1::ListKeysRequest) {
        match (self.subject == Subject::Sagas, summary.checkpoint_name.is_empty()) {
            (true, true) => return,
            (false, false) => return self.with_checkpoint += 1,
            (true, false) | (false, true) => {}
        }
        if !summary.dated && has_period(filter) {
            return self.undated += 1;
        }
        if self.as_of_unix_ms.is_some_and(|as_of| summary.changed_at_unix_ms.max(summary.began_at_unix_ms) >= as_of) {
            return self.later += 1;
        }
        if let Some(outage) = &mut self.outage {
            outage.note(&summary);
        }
        self.failures += u64::from(filter.failed);
        *self.endpoints.entry(summary.endpoint.clone()).or_default() += 1;
        self.keys.push(SelectedKey {
            key: summary.key.into(),
            fencing: summary.fencing.unwrap_or_default(),
            revision: summary.revision.filter(|_| filter.failed),
            endpoint: summary.endpoint.into(),
            cause: summary.cause.into(),
            began_at_unix_ms: summary.began_at_unix_ms,
        });
    }
}

const fn has_period(filter: &v1::ListKeysRequest) -> bool {
    filter.since_unix_ms != 0 || filter.until_unix_ms != 0
}
