//! `--seal`: looks up every key of a file, and then protects those that could run again. It never lists the store.
//!
//! Nothing is changed before all lookups have shown that the file has the endpoint's keys. Nothing is kept between
//! runs: the record of a key shows how far a killed run has come, and from its Reserve on no request is granted.

use anyhow::{Context as _, anyhow};
use futures_util::{StreamExt as _, stream};
use holdfast_client::proto::v1;
use serde::{Deserialize, Serialize};

use super::compare::next_case;
use super::export::{Export, warn};
use super::pacer::Pacer;
use super::seal_calls::{self, Setback};
use super::sorter::{Sorted, Sorter};
use super::store::Store;
use crate::base::ids::Digest;
use crate::base::{clock, limits};
use crate::cli::exit::CommandError;
use crate::cli::output;
use crate::reports::governance::Document;
use crate::reports::reconciliation::effects::{FileFacts, Response};
use crate::reports::reconciliation::key_forms::{EventScope, receiver_keys, with_confirmation};
use crate::reports::reconciliation::record::Found;
use crate::reports::reconciliation::review::Review;
use crate::reports::reconciliation::sealing::{MARKER_PREFIX, SealStep, Standing, Survey};
use crate::reports::reconciliation::summary::SealCounts;
use crate::rules::reservation::record::RecordState;

const UNKNOWN_SCOPE: &str = "the event can run again under another receiver's key, which cannot be computed without its \
    scope: set --scope-column to the column with the caller's scope, and check --endpoint";

/// A file whose keys were looked up, and may be sealed.
pub(super) struct Sealing<'a> {
    sealer: Sealer<'a>,
    file: FileFacts,
    review: Review,
    tasks: Sorted<(Task, Option<EventScope>)>,
    counts: SealCounts,
    /// The key whose verdict stands for this run in the audit log. `None` if there is nothing to change.
    marker: Option<String>,
}

/// What the lookup of a key has left to do.
#[derive(Serialize, Deserialize)]
enum Task {
    Nothing,
    Seal(Response),
    Finish(Response),
}

struct Sealer<'a> {
    store: &'a Store,
    signature: &'a v1::Signature,
    survey: Survey,
    /// Keys are only looked up.
    is_dry_run: bool,
}

impl<'a> Sealing<'a> {
    /// Reads a file and looks up its keys. Refuses one that has no key in common with the endpoint.
    pub(super) async fn prepare(
        store: &'a Store,
        signature: &'a v1::Signature,
        export: Export<'_>,
        is_dry_run: bool,
    ) -> Result<Self, CommandError> {
        let mut facts = Sorter::new(limits::SORTED_RUN_BYTES);
        let (path, confirmed_keys) = (export.path, export.confirmed_keys);
        let (file, review) = export.read(&mut facts)?;
        if let Some(contradiction) = &review.contradiction {
            return Err(CommandError::usage(anyhow!("{}, {contradiction}", path.display())));
        }
        let mut facts = facts.finish()?;
        let mut survey = Survey::new(&store.endpoint, store.retention_ms().await?);
        let (mut tasks, mut counts) = (Sorter::new(limits::SORTED_RUN_BYTES), SealCounts::default());
        let (mut has_changes, mut last_key) = (false, String::new());

        let pacer = &Pacer::new();
        let lookups = stream::iter(std::iter::from_fn(|| next_case(&mut facts).transpose())).map(|case| async move {
            let case = case?;
            let standing = pacer.retry(|| seal_calls::look_up(store, &case.key)).await?;
            let standing = standing.unwrap_or_else(|why| Standing { found: Found::Unanswered(why), ..Standing::FREE });
            Ok::<_, CommandError>((case, standing))
        });
        let lookups = lookups.buffer_unordered(limits::RECONCILE_CALLS);
        let looking = pacer.drain("looking up", file.rows, lookups, |(case, standing)| {
            survey.add(&case.key, &standing);
            let response = case.response().context("a key of the file has no effect")?;
            let task = match &standing.found {
                Found::Record(record) if record.state == RecordState::Completed => Task::Nothing,
                Found::Record(record) if record.state.is_free() => Task::Seal(response),
                Found::Nothing => Task::Seal(response),
                Found::Record(_) | Found::InDoubt(_) | Found::Unanswered(_) => Task::Finish(response),
            };
            counts.keys += 1;
            let others = receiver_keys(&case.key, &store.endpoint, case.event_scope.as_ref());
            has_changes |= !matches!(task, Task::Nothing) || others.is_some_and(|keys| !keys.is_empty());
            if case.key > last_key {
                last_key.clone_from(&case.key);
            }
            tasks.push(&case.key, &(task, case.event_scope))
        });
        looking.await?;

        if !survey.has_common_key() {
            let cause = survey.likely_cause(seal_calls::example_key(store).await.as_deref());
            return Err(CommandError::usage(anyhow!(
                "nothing is sealed, because the file has no key in common with the endpoint: {cause}"
            )));
        }
        if !survey.has_lost_key() && !review.is_timed {
            return Err(CommandError::usage(anyhow!(
                "nothing is sealed, because nothing in the file is newer than the backup, and later requests could run \
                 again: export it again. If none ran after the backup, show that with --lost-at and --time-column"
            )));
        }
        // Only now, because a confirmed key does not show that the export begins before the backup.
        confirmed_keys.iter().for_each(|key| survey.confirm(key));
        // The same command has the same marker, so it finishes one that a kill has left with an unknown outcome.
        let run = format!("{}\n{}\n{}\n{last_key}", store.endpoint, signature.actor, signature.reason);
        let marker = (has_changes && !is_dry_run)
            .then(|| format!("{MARKER_PREFIX}{}-keys.{:?}", counts.keys, Digest::of(run.as_bytes())));
        let sealer = Sealer { store, signature, survey, is_dry_run };
        Ok(Self { sealer, file, review, tasks: tasks.finish()?, counts, marker })
    }

    /// Protects the keys. After an error, the report counts the remaining ones as waiting.
    pub(super) async fn run(&mut self) -> Result<(), CommandError> {
        let (sealer, tasks, counts) = (&self.sealer, &mut self.tasks, &mut self.counts);
        if let Some(marker) = &self.marker {
            Pacer::new().retry(|| sealer.sign(marker)).await?.map_err(|why| anyhow!("no key can be sealed: {why}"))?;
        }
        let pacer = &Pacer::new();
        let results = stream::iter(std::iter::from_fn(|| tasks.pop().transpose())).map(|entry| async move {
            let (key, (task, scope)) = entry?;
            let result = match (sealer.survey.doubt(&key), &task) {
                (Some(doubt), _) => Err(with_confirmation(doubt)),
                (None, Task::Nothing) => Ok(()),
                (None, Task::Seal(response) | Task::Finish(response)) => {
                    // Reserve decides anew whether the key is free, so the first attempt needs no second lookup.
                    let mut known = matches!(task, Task::Seal(_)).then_some(Standing::FREE);
                    pacer.retry(|| sealer.protect(&key, known.take(), response)).await?
                }
            };
            let result = match result {
                Ok(()) => pacer.retry(|| sealer.stop_deliveries(&key, scope.as_ref())).await?,
                Err(why) => Err(why),
            };
            Ok::<_, CommandError>((key, task, result))
        });
        let (total, results) = (counts.keys, results.buffer_unordered(limits::SEAL_CALLS));
        let activity = if sealer.is_dry_run { "checking" } else { "sealing" };
        let sealing = pacer.drain(activity, total, results, |(key, task, result)| {
            match (result, task) {
                (Ok(()), Task::Nothing) => counts.already_done += 1,
                (Ok(()), Task::Seal(_)) => counts.sealed += 1,
                (Ok(()), Task::Finish(_)) => counts.completed += 1,
                (Err(reason), _) => {
                    let is_named = counts.add_unprotected(&key, &reason);
                    if !is_named {
                        output::emit_stderr(&format!("{key} is unprotected: {reason}"));
                    }
                }
            }
            Ok(())
        });
        sealing.await
    }

    /// Prints the warnings, after all lines of progress, and returns the report.
    pub(super) fn finish(self) -> Document {
        let (Sealer { store, is_dry_run, .. }, now_ms) = (self.sealer, clock::wall_unix_ms());
        warn(&self.review);
        self.review.annotate(self.counts.report(&store.tenant, &store.endpoint, &self.file, now_ms, is_dry_run))
    }
}

impl Sealer<'_> {
    /// One attempt to keep a key from running again.
    async fn protect(&self, key: &str, known: Option<Standing>, response: &Response) -> Result<(), Setback> {
        let standing = match known {
            Some(standing) => standing,
            None => seal_calls::look_up(self.store, key).await?,
        };
        let token = match self.survey.next(&standing) {
            SealStep::Done => None,
            SealStep::Seal | SealStep::Claim | SealStep::Resolve(_) | SealStep::Wait(_) if self.is_dry_run => None,
            SealStep::Seal => seal_calls::reserve(self.store, key, limits::BULK_SEAL_LEASE_MS).await?,
            SealStep::Claim => Some(seal_calls::claim(self.store, key, &self.signature.actor).await?),
            SealStep::Resolve(grant) => {
                return seal_calls::resolve(self.store, key, grant, response, self.signature).await;
            }
            SealStep::Wait(why) => return Err(Setback::Later(why)),
            SealStep::Report(why) => return Err(Setback::Refused(why)),
        };
        let Some(token) = token else { return Ok(()) };
        seal_calls::complete(self.store, key, token, response, self.survey.retention_ms()).await
    }

    /// Seals the first free key that another delivery of a webhook's event would try. No delivery gets past a seal.
    async fn stop_deliveries(&self, key: &str, scope: Option<&EventScope>) -> Result<(), Setback> {
        let others = receiver_keys(key, &self.store.endpoint, scope);
        for other in others.ok_or_else(|| Setback::Refused(UNKNOWN_SCOPE.to_owned()))? {
            let standing = seal_calls::look_up(self.store, other.as_str()).await?;
            match &standing.found {
                Found::Record(record) if !record.is_seal && record.state == RecordState::Completed => {}
                Found::Record(record) if !record.is_seal && !record.state.is_free() => {
                    return Err(Setback::Refused(format!("the event is unfinished under {other}: resolve that key")));
                }
                Found::Record(_) | Found::Nothing | Found::InDoubt(_) | Found::Unanswered(_) => {
                    // With the status of a failure, a later plan does not expect an effect of this key.
                    let response = Response::Known { status: 409, body: String::new() };
                    return self.protect(other.as_str(), Some(standing.clone()), &response).await;
                }
            }
        }
        Ok(())
    }

    /// One step towards the audit entry of this run: reserves the marker, or resolves it once its lease has ended.
    async fn sign(&self, marker: &str) -> Result<(), Setback> {
        match seal_calls::look_up(self.store, marker).await?.found {
            Found::Record(record) if record.state == RecordState::Completed => return Ok(()),
            Found::Record(record) if record.state == RecordState::InProgress => {}
            Found::Record(record) if !record.state.is_free() => {
                let response = Response::Known { status: 204, body: String::new() };
                return seal_calls::resolve(self.store, marker, record.grant, &response, self.signature).await;
            }
            Found::Record(_) | Found::Nothing | Found::InDoubt(_) | Found::Unanswered(_) => {
                seal_calls::reserve(self.store, marker, limits::SEAL_LEASE_MS).await?;
            }
        }
        Err(Setback::Later("the audit entry is not written yet".to_owned()))
    }
}
