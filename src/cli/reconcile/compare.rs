//! Makes a plan: sorts the effects and the store's keys together, looks up the keys that differ, and writes their lines.
//!
//! The file is read before the store is listed, so the list has every grant of an effect that its region knows.

use std::fs::File;
use std::io::{self, BufWriter, Seek as _, Write as _};
use std::path::Path;

use anyhow::Context as _;
use futures_util::future::try_join_all;

use super::export::{Export, warn};
use super::plan_file;
use super::sorter::{NO_ROOM, Sorted, Sorter};
use super::store::{Store, is_of_request};
use crate::base::ids::{EndpointName, TenantId};
use crate::base::time::Span;
use crate::base::{clock, limits};
use crate::cli::exit::CommandError;
use crate::reports::governance::Document;
use crate::reports::reconciliation::Period;
use crate::reports::reconciliation::decide::{Case, Coverage, Fact, Scope, Triage};
use crate::reports::reconciliation::lookalikes::{Lookalikes, fold};
use crate::reports::reconciliation::plan::{Action, Binding, Finding, Line};
use crate::reports::reconciliation::record::Found;
use crate::reports::reconciliation::summary::Planned;

/// What to compare.
pub(super) struct Comparison<'a> {
    pub(super) tenant: TenantId,
    pub(super) endpoint: EndpointName,
    pub(super) period: Period,
    pub(super) margin: Option<Span>,
    pub(super) export: Export<'a>,
    pub(super) plan: &'a Path,
}

/// The lines of a plan until all keys are compared.
struct Draft {
    /// Lines that ask for a change, by the [`fold`] of their keys. They come first in the plan, unless a later key puts them in doubt.
    changes: Sorter<Line>,
    /// The folds of the keys without an effect. An export of one hour lacks most keys of its day, too many for memory.
    missing: Sorter<()>,
    /// The rows of the lines `look`.
    looks: BufWriter<File>,
    lookalikes: Lookalikes,
    counts: Planned,
}

/// Writes the plan, and returns the report. The plan appears whole or not at all.
pub(super) async fn run(store: &Store, comparison: Comparison<'_>) -> Result<Document, CommandError> {
    let Comparison { tenant, endpoint, period, margin, export, plan } = comparison;
    let unwritable = || format!("cannot write {}", plan.display());
    let output = plan_file::begin(plan).map_err(CommandError::usage)?;

    let mut facts = Sorter::new(limits::SORTED_RUN_BYTES);
    let mut draft = Draft::new()?;
    export.confirmed_keys.iter().for_each(|key| draft.lookalikes.add_stored_key(key));
    let (file, mut review) = export.read(&mut facts)?;
    review.warnings.extend(review.contradiction.take());
    warn(&review);
    let mut has_keys = false;
    let listing = store.list(|key, listed| {
        if !is_of_request(key) {
            return Ok(());
        }
        has_keys = true;
        draft.lookalikes.add_stored_key(key);
        facts.push(key, &Fact::Listed(listed))
    });
    listing.await?;
    let conflicts = store.conflicts(|key, id| {
        draft.counts.conflicts += 1;
        facts.push(key, &Fact::Conflict(id.to_owned()))
    });
    conflicts.await?;
    draft.counts.has_doubt = store.has_doubt();

    let (now_ms, coverage) = (clock::wall_unix_ms(), Coverage { complete: file.complete, margin });
    let is_past_retention = period.from_ms.saturating_add(store.retention_ms().await?) < now_ms;
    let scope = Scope { endpoint: endpoint.clone(), period, coverage, has_keys, is_past_retention };
    compare(store, &scope, facts.finish()?, &mut draft).await?;

    let binding = Binding { cluster: store.cluster.clone(), tenant, endpoint, coverage };
    let counts = draft.write(&binding, output.as_file()).with_context(unwritable)?;
    plan_file::finish(output, plan)?;
    Ok(review.annotate(counts.document(&binding, &scope, &file, &plan.display().to_string(), now_ms)))
}

async fn compare(store: &Store, scope: &Scope, mut facts: Sorted<Fact>, draft: &mut Draft) -> Result<(), CommandError> {
    let unchecked =
        Found::Unanswered("not looked up: too many keys are unknown. After a restore, use --seal".to_owned());
    let (mut batch, mut unlisted) = (Vec::new(), 0);
    while let Some(case) = next_case(&mut facts)? {
        if let Some(listed) = case.listed.filter(|_| case.is_common()) {
            draft.counts.add_common_key(listed.changed_ms);
            draft.lookalikes.add_common_key();
        }
        match case.triage(scope.period) {
            Triage::Outside => {}
            Triage::Matches => draft.counts.matches += 1,
            Triage::Differs if case.listed.is_none() && unlisted == limits::MAX_DIFFERING_KEYS => {
                draft.add(case.decide(&unchecked, scope))?;
            }
            Triage::Differs => {
                unlisted += usize::from(case.listed.is_none());
                batch.push(case);
            }
        }
        if batch.len() == limits::RECONCILE_CALLS || facts.next_key().is_none() {
            let found = try_join_all(batch.iter().map(|case| store.look_up(&case.key))).await?;
            batch.drain(..).zip(found).try_for_each(|(case, found)| draft.add(case.decide(&found, scope)))?;
        }
    }
    Ok(())
}

/// All facts of the next key.
pub(super) fn next_case(facts: &mut Sorted<Fact>) -> anyhow::Result<Option<Case>> {
    let Some((key, first)) = facts.pop()? else { return Ok(None) };
    let mut case = Case::new(key);
    case.add(first);
    while facts.next_key() == Some(case.key.as_str())
        && let Some((_, fact)) = facts.pop()?
    {
        case.add(fact);
    }
    Ok(Some(case))
}

/// Turns the changes of keys that may be confused with others into `look`, and sorts all by their keys.
fn screen(mut changes: Sorted<Line>, mut missing: Sorted<()>, lookalikes: &Lookalikes) -> anyhow::Result<Sorted<Line>> {
    let mut screened = Sorter::new(limits::SORTED_RUN_BYTES);
    while let Some((folded, line)) = changes.pop()? {
        while missing.next_key().is_some_and(|next| next < folded.as_str()) {
            missing.pop()?;
        }
        let line = if line.finding == Finding::NoEffect {
            lookalikes.screen(line)
        } else {
            lookalikes.screen_effect(line, missing.next_key())
        };
        screened.push(&line.key, &line)?;
    }
    screened.finish()
}

impl Draft {
    fn new() -> anyhow::Result<Self> {
        Ok(Self {
            changes: Sorter::new(limits::SORTED_RUN_BYTES),
            missing: Sorter::new(limits::SORTED_RUN_BYTES),
            looks: BufWriter::new(tempfile::tempfile().context(NO_ROOM)?),
            lookalikes: Lookalikes::default(),
            counts: Planned::default(),
        })
    }

    /// Adds the lines of one key.
    fn add(&mut self, lines: Vec<Line>) -> anyhow::Result<()> {
        self.counts.matches += u64::from(lines.is_empty());
        for line in lines {
            self.lookalikes.add(&line);
            if line.finding == Finding::NoEffect {
                self.missing.push(&fold(&line.key), &())?;
            }
            if line.action == Action::Look {
                self.counts.add(&line);
                self.looks.write_all(line.to_csv().as_bytes()).context(NO_ROOM)?;
            } else {
                self.changes.push(&fold(&line.key), &line)?;
            }
        }
        Ok(())
    }

    fn write(self, binding: &Binding, file: &File) -> anyhow::Result<Planned> {
        let Self { changes, missing, looks, lookalikes, mut counts } = self;
        let (mut plan, mut changes) =
            (BufWriter::new(file), screen(changes.finish()?, missing.finish()?, &lookalikes)?);
        plan.write_all(binding.head().as_bytes())?;
        while let Some((_, line)) = changes.pop()? {
            counts.add(&line);
            plan.write_all(line.to_csv().as_bytes())?;
        }
        let mut looks = looks.into_inner().context(NO_ROOM)?;
        looks.rewind()?;
        io::copy(&mut looks, &mut plan)?;
        plan.flush()?;
        Ok(counts)
    }
}
