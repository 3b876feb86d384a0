//! Policies: those of a revision, what the lint says of them, and what the revision changed.

use std::sync::Arc;

use http::StatusCode;
use maud::{Html, html};
use tokio::sync::Mutex;

use crate::base::humanize;
use crate::base::ids::PolicyName;
use crate::region::Region;
use crate::region::failure::Failure;
use crate::reports::health::PoliciesInForce;
use crate::rules::policy::diff::{self, Change};
use crate::rules::policy::document::value_text;
use crate::rules::policy::lint;
use crate::rules::policy::pattern::Target;
use crate::rules::policy::set::{PolicySet, Source};
use crate::serving::api::queries::as_in_policies;
use crate::serving::console::layout::{Page, Refusal};
use crate::serving::console::visit::{Visit, link};
use crate::serving::console::widgets::Column::{Optional, Text};
use crate::serving::console::widgets::{Level, badge, cell, duration, name, notice, sentence, table, time, user};

/// Pairs of endpoint and tenant that a page compares, a fraction of a second.
const MAX_COMPARISONS: usize = 100_000;
/// Endpoints that one row names.
const MAX_TARGETS: usize = 10;

/// The analysis of the revision that was shown last. A revision never changes. Locked while one is made.
#[derive(Default)]
pub(in crate::serving::console) struct PolicyCache(Mutex<Option<Arc<Analysis>>>);

struct Analysis {
    revision: u32,
    set: PolicySet,
    findings: Vec<lint::Finding>,
    /// `None` if the revision before is not kept, or too large to compare.
    changes: Option<Vec<Change>>,
}

pub(super) async fn page(visit: &Visit<'_>) -> Result<Page, Refusal> {
    let config = visit.region.cluster_config();
    let (active, unnamed) = (config.revision(), visit.region.config().unnamed_severity());
    let shown = visit.params.get("revision").parse().unwrap_or(active);
    let command = format!(
        "holdfast ctl policy show{}",
        if shown == active { String::new() } else { format!(" --revision {shown}") }
    );
    let page = Page::of_section(
        "policies",
        "Which policies hold, and what did a revision change?",
        command,
        visit.now_unix_ms,
    );
    let defaults = html! { "Endpoints without a policy have the defaults of severity " strong { (unnamed) } "." };
    if active == 0 {
        return Ok(Page { body: html! { p.empty { "No policies were applied yet. " (defaults) } }, ..page });
    }
    let analysis = analysis(visit, shown).await?;
    let revisions: Vec<_> = config.revisions.iter().rev().collect();
    let (revisions, pager) = visit.window("revisions", &revisions);
    let rows = revisions.iter().map(|(number, revision)| {
        [
            html! {
                a href=(link("policies", &[("revision", &number.to_string())])) { "Revision " (number) }
                @if **number == active { " " span.tag { "active" } }
            },
            time(revision.created_at.unix_ms()),
            user(&revision.signature.actor),
            user(&revision.signature.reason),
        ]
    });
    let body = html! {
        @if shown != active { (notice(Level::Neutral, html! { "This is an earlier revision. Revision " (active) " is active." })) }
        h2 { "Revision " (shown) }
        (policies(visit, &analysis.set, shown == active))
        p.hint { (defaults) }
        h2 { "What the lint says" }
        (findings(visit, &analysis.findings))
        h2 { "What revision " (shown) " changed" }
        @match &analysis.changes {
            Some(found) => (changes(visit, found)),
            None => p.empty { "The revision before is not kept, or too large to compare here: " code { "holdfast ctl policy diff" } },
        }
        h2 { "All revisions" }
        (table([Text("Revision"), Text("Applied"), Text("By"), Text("Reason")], rows, ""))
        (pager)
    };
    Ok(Page { body, ..page })
}

async fn analysis(visit: &Visit<'_>, revision: u32) -> Result<Arc<Analysis>, Refusal> {
    let mut cached = visit.console.policies.0.lock().await;
    if let Some(known) = cached.as_ref().filter(|known| known.revision == revision) {
        return Ok(Arc::clone(known));
    }
    let made = visit.read(move |region| {
        let Some(set) = parsed(region, revision)? else { return Ok(None) };
        let before = parsed(region, revision.saturating_sub(1))?;
        let changes = before.and_then(|before| diff::diff_within(&before, &set, MAX_COMPARISONS));
        Ok(Some(Analysis { revision, findings: lint::lint(&set), changes, set }))
    });
    let missing = || Refusal::new(StatusCode::NOT_FOUND, format!("Revision {revision} is not kept."));
    Ok(Arc::clone(cached.insert(Arc::new(made.await?.ok_or_else(missing)?))))
}

/// The policies of a revision, if it is kept. Revision 0 has none.
fn parsed(region: &Region, revision: u32) -> Result<Option<PolicySet>, Failure> {
    let files =
        if revision == 0 { Some(Vec::new()) } else { region.config().revision(revision)?.map(|(_, files)| files) };
    Ok(files.and_then(|files| {
        let sources: Vec<_> = files.iter().map(|file| Source { name: &file.name, text: &file.text }).collect();
        Some(PolicySet::parse(&sources).ok()?.with_default_severity(region.config().unnamed_severity()))
    }))
}

fn targets(all: &[Target]) -> Html {
    html! {
        @for target in all.iter().take(MAX_TARGETS) { div { (name(&target.to_string())) } }
        @if all.len() > MAX_TARGETS { div.hint { "and " (all.len() - MAX_TARGETS) " more" } }
    }
}

fn policies(visit: &Visit<'_>, set: &PolicySet, is_active: bool) -> Html {
    let all: Vec<_> = set.policies().iter().collect();
    let (shown, pager) = visit.window("from", &all);
    let rows = shown.iter().map(|(policy_name, policy)| {
        let contract = &policy.complete.contract;
        [
            html! { strong { (name(policy_name.as_str())) } },
            targets(&policy.targets),
            cell(contract.severity.as_str()),
            cell(as_in_policies(contract.stage)),
            cell(as_in_policies(contract.on_lapse)),
            cell(duration(contract.retention_ms)),
            html! { @if let Some(owner) = &policy.document.owner { (user(owner)) } },
            html! { @if is_active { (requests(&visit.sample.health.policies, policy_name)) } },
        ]
    });
    let columns = [
        Text("Policy"),
        Text("Endpoints"),
        Text("Severity"),
        Text("Stage"),
        Text("After the lease"),
        Text("Retention"),
        Optional("Owner"),
        Optional("Requests"),
    ];
    html! {
        (table(columns, rows, "This revision has no policy.")) (pager)
        @if is_active && !all.is_empty() { p.hint { "Requests are the Reserve calls since this revision was applied, or the nodes started." } }
    }
}

/// Whether requests get a policy.
fn requests(in_force: &PoliciesInForce, policy: &PolicyName) -> Html {
    let (misses, unused) = (in_force.misses(policy), in_force.unused_endpoints(policy));
    html! {
        @match (misses.first(), in_force.is_applied(policy)) {
            (Some(worst), _) if worst.kind.is_urgent => (badge(Level::Urgent, "overridden")),
            (Some(_), Some(false)) => (badge(Level::Warning, "none matches")),
            (Some(_), _) => (badge(Level::Warning, "some miss it")),
            (None, Some(true)) => "get it",
            (None, Some(false)) => "none yet",
            (None, None) => "",
        }
        @if !unused.is_empty() { div.hint { "None yet at " (user(&humanize::first_of(unused))) } }
        @for miss in misses { div.hint { (user(&miss.summary)) } }
    }
}

fn findings(visit: &Visit<'_>, all: &[lint::Finding]) -> Html {
    let (shown, pager) = visit.window("lint", all);
    let rows = shown.iter().map(|finding| {
        let level = match finding.code.level() {
            lint::Level::Error => Level::Urgent,
            lint::Level::Warning => Level::Warning,
            lint::Level::Note => Level::Neutral,
        };
        [
            badge(level, finding.code.level().as_str()),
            name(finding.policy.as_ref().map_or(&finding.file, PolicyName::as_str)),
            html! { @if let Some(field) = finding.field { code { (field) } } },
            html! { (user(&sentence(&finding.text))) div.hint { (finding.code.as_str()) } },
        ]
    });
    html! { (table([Text("Level"), Text("Policy"), Optional("Field"), Text("Finding")], rows, "The lint finds nothing.")) (pager) }
}

fn changes(visit: &Visit<'_>, all: &[Change]) -> Html {
    let (shown, pager) = visit.window("changes", all);
    let policy = |policy: &Option<PolicyName>| {
        policy.as_ref().map_or_else(|| cell("the defaults"), |policy| name(policy.as_str()))
    };
    let rows = shown.iter().map(|change| {
        let fields = html! {
            @for field in &change.fields {
                div {
                    code { (field.field) } " from " (user(&value_text(&field.before))) " to " strong { (user(&value_text(&field.now))) }
                    @if field.shortens { " " (badge(Level::Warning, "weaker")) }
                }
            }
        };
        [html! { (policy(&change.to)) @if change.from != change.to { div.hint { "was " (policy(&change.from)) } } }, targets(&change.targets), fields]
    });
    html! { (table([Text("Policy"), Text("Endpoints"), Text("Change")], rows, "No endpoint is affected.")) (pager) }
}
