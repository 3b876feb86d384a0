//! `holdfast ctl doubt` and `region lost`: the keys that an unreachable region may have granted, and what becomes of
//! them when it is declared lost.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use anyhow::anyhow;
use holdfast_client::proto::v1;
use serde_json::json;

use crate::base::humanize;
use crate::cli::client::NodeConnection;
use crate::cli::ctl::actor_args::ActorArgs;
use crate::cli::ctl::key::KeyArgs;
use crate::cli::ctl::{health, record_format};
use crate::cli::doubt_list::DoubtList;
use crate::cli::exit::{CommandError, Exit};
use crate::cli::output::{self, Output};
use crate::reports::health::RegionCondition;

const RUNBOOK: &str = "docs/operations/lost-region.md";
/// Time limit for the search of one key, which only explains the result of another call.
const SEARCH_TIMEOUT: Duration = Duration::from_secs(5);

/// Flags of `holdfast ctl doubt`.
#[derive(Debug, clap::Args)]
pub(super) struct Doubt {
    /// List every key, in place of their number for each endpoint
    #[arg(long)]
    keys: bool,
}

/// Flags of `holdfast ctl region lost`.
#[derive(Debug, clap::Args)]
#[command(override_usage = "\
holdfast ctl region lost [OPTIONS] --reason <TEXT> <REGION>
       holdfast ctl region lost [OPTIONS] --dry-run <REGION>")]
pub(super) struct Lost {
    /// Name of the region
    region: String,

    /// Change nothing, and show what would happen to how many keys
    #[arg(long)]
    dry_run: bool,

    #[command(flatten)]
    who: ActorArgs,

    /// Reason, recorded in the audit log
    #[arg(long, value_name = "TEXT", required_unless_present = "dry_run")]
    reason: Option<String>,
}

/// An ended epoch that may have unreplicated grants, with its home.
type Ended<'a> = (&'a v1::HomeStatus, &'a v1::EndedEpoch);

/// Prints the ended epochs and their keys in doubt. Exits with 1 if one of the epochs is not declared lost.
pub(super) async fn show(node: &NodeConnection, output: Output, flags: Doubt) -> Result<Exit, CommandError> {
    let homes = node.response(node.admin().homes(v1::HomesRequest {}).await)?.homes;
    let mut list = DoubtList::read(node).await?;
    let status = node.response(node.admin().status(v1::StatusRequest::default()).await)?;
    let pending = pending_failovers(&homes, &status);
    let is_unknown = !pending.is_empty() && list.keys.is_empty();
    list.gaps.extend(pending);
    let epochs = ended_epochs(&homes);
    let is_waiting = epochs.iter().any(|(_, ended)| !ended.lost);
    let mut document = list_document(&list);
    document = output::merge_json(document, json!({ "epochs": epochs.iter().map(epoch_document).collect::<Vec<_>>() }));
    if flags.keys {
        document =
            output::merge_json(document, json!({ "keys": list.keys.iter().map(key_document).collect::<Vec<_>>() }));
    }
    let listed = match is_unknown {
        true => with_notes("the keys in doubt are not known yet\n".to_owned(), &list),
        false => list_text(&list, flags.keys),
    };
    let mut text = epochs_text(&epochs) + &listed;
    if is_waiting {
        text += &format!(
            "\nRetries are refused until the region returns or is declared lost. A key that was executed can be resolved \
             now: {RUNBOOK}\n"
        );
    }
    output.print(&text, &document)?;
    Ok(if is_waiting { Exit::Failed } else { Exit::Ok })
}

/// Says what is known of a key that waits for an unreachable region, and what can be done. `None` if the node does not
/// list the key, or does not show the list to this caller.
pub(super) async fn explain(node: &NodeConnection, name: &KeyArgs) -> Option<String> {
    let search = async {
        let homes = node.admin().homes(v1::HomesRequest {}).await.ok()?.into_inner().homes;
        if ended_epochs(&homes).iter().all(|(_, ended)| ended.lost) {
            return None;
        }
        let (keys, stored) = (DoubtList::read(node).await.ok()?.keys, name.stored_key());
        keys.into_iter().find(|key| key.tenant == name.tenant && key.key == stored && !key.lost)
    };
    let key = tokio::time::timeout(SEARCH_TIMEOUT, search).await.ok()??;
    let (request, action) = match key.endpoint.as_str() {
        "" => ("a request that no other region knows".to_owned(), "cannot be resolved"),
        endpoint => {
            (format!("{endpoint} at {}", output::rfc3339(key.seen_at_unix_ms)), "can only be resolved as executed")
        }
    };
    Some(format!(
        "the key is in doubt: region {} may have granted it for {request}. Until that region is back or declared lost, \
         it {action}: {RUNBOOK}",
        key.region
    ))
}

/// Declares a region lost, or shows what that would do.
pub(super) async fn declare_lost(node: &NodeConnection, output: Output, flags: Lost) -> Result<Exit, CommandError> {
    let Lost { region, dry_run, who, reason } = flags;
    if dry_run {
        return rehearse(node, output, &region).await;
    }
    let signature = Some(v1::Signature { actor: who.required()?, reason: reason.unwrap_or_default() });
    let request = v1::DeclareLostRequest { signature, region: region.clone() };
    let epochs = node.response(node.admin().declare_lost(request).await)?.epochs;
    let text = match epochs {
        0 => format!(
            "region {region} has no epoch in doubt. If it is draining, its `local` keys no longer delay its removal\n"
        ),
        _ => format!(
            "{epochs} epochs of region {region} are declared lost. Under `hold`, the outcome of its keys in doubt is \
             unknown after one lease. Other keys that it may have granted are granted again, flagged as possible \
             duplicates: {RUNBOOK}\n"
        ),
    };
    output.print(&text, &json!({ "region": region, "epochs": epochs }))
}

async fn rehearse(node: &NodeConnection, output: Output, region: &str) -> Result<Exit, CommandError> {
    let regions = node.response(node.admin().regions(v1::RegionsRequest {}).await)?.regions;
    if regions.iter().all(|known| known.name != region) {
        return Err(CommandError::usage(anyhow!("there is no region {region}: see `holdfast ctl region`")));
    }
    let homes = node.response(node.admin().homes(v1::HomesRequest {}).await)?.homes;
    if let Some(v1::HomeStatus { home, .. }) = homes.iter().find(|home| home.acting == region) {
        return Err(CommandError::unavailable(anyhow!(
            "region {region} still acts for home {home}, so it cannot be declared lost yet: see {RUNBOOK}"
        )));
    }
    let epochs = ended_epochs(&homes).iter().filter(|(_, ended)| ended.region == region && !ended.lost).count();
    let mut list = DoubtList::read(node).await?;
    list.keys.retain(|key| key.region == region && !key.lost);
    let others = match list.gaps.is_empty() {
        true => "",
        false => "An unlisted key to which a note applies would be granted with the flag, also under `hold`.\n",
    };
    let text = format!(
        "dry run: {} of region {region} would be declared lost\n{}{others}",
        humanize::amount(epochs as u64, "epoch"),
        list_text(&list, false)
    );
    let document = json!({ "region": region, "epochs": epochs, "dry_run": true });
    output.print(&text, &output::merge_json(document, list_document(&list)))
}

pub(super) fn ended_epochs(homes: &[v1::HomeStatus]) -> Vec<Ended<'_>> {
    let all = homes.iter().flat_map(|home| home.ended.iter().map(move |ended| (home, ended)));
    all.filter(|(_, ended)| !ended.global).collect()
}

/// A note for each region that has failed and still acts for a home. Its epoch has not ended, so no list has its keys.
fn pending_failovers(homes: &[v1::HomeStatus], status: &v1::StatusResponse) -> BTreeSet<String> {
    let failed = [RegionCondition::NoAnswer, RegionCondition::NoMajority].map(|condition| Some(condition.name()));
    let note = |home: &v1::HomeStatus| {
        let is_down = !home.global && failed.contains(&health::condition(status, &home.acting));
        let fault = if home.lease_over_ms > 0 { "has no home lease" } else { is_down.then_some("is unavailable")? };
        Some(format!("region {} {fault}: its keys are listed once another has taken over", home.acting))
    };
    homes.iter().filter_map(note).collect()
}

fn epoch_document((home, ended): &Ended<'_>) -> serde_json::Value {
    json!({
        "home": home.home,
        "partition": home.partition,
        "epoch": ended.epoch,
        "region": ended.region,
        "ended_at_unix_ms": ended.ended_at_unix_ms,
        "lost": ended.lost,
    })
}

fn epochs_text(epochs: &[Ended<'_>]) -> String {
    let rows = epochs.iter().map(|(home, ended)| {
        [
            home.home.clone(),
            home.partition.to_string(),
            ended.epoch.to_string(),
            ended.region.clone(),
            output::rfc3339(ended.ended_at_unix_ms),
            if ended.lost { "lost" } else { "in doubt" }.to_owned(),
        ]
    });
    let heads = ["home", "partition", "keys up to epoch", "of region", "ended", "state"];
    if epochs.is_empty() { String::new() } else { output::table(heads, rows) + "\n" }
}

/// What a retry gets once the key's region is declared lost and its lease has ended.
const fn fate(key: &v1::KeyInDoubt) -> &'static str {
    if key.holds { "outcome_unknown" } else { "flagged_grant" }
}

/// The number of keys for each tenant, endpoint and fate.
fn counts(list: &DoubtList) -> BTreeMap<[&str; 3], u64> {
    let mut counts = BTreeMap::new();
    for key in &list.keys {
        *counts.entry([key.tenant.as_str(), &key.endpoint, fate(key)]).or_default() += 1;
    }
    counts
}

fn list_text(list: &DoubtList, has_keys: bool) -> String {
    let or_unknown = |text: &str| if text.is_empty() { "?" } else { text }.to_owned();
    let table = if has_keys {
        let rows = list.keys.iter().map(|key| {
            let seen = if key.seen_at_unix_ms == 0 { "?".to_owned() } else { output::rfc3339(key.seen_at_unix_ms) };
            [key.tenant.clone(), key.key.clone(), seen, fate(key).to_owned(), or_unknown(&key.endpoint)]
        });
        output::columns(["tenant", "key", "seen", "once lost", "endpoint"], rows)
    } else {
        let rows = counts(list).into_iter().map(|([tenant, endpoint, fate], keys)| {
            [tenant.to_owned(), humanize::count(keys), fate.to_owned(), or_unknown(endpoint)]
        });
        output::columns(["tenant", "keys", "once lost", "endpoint"], rows)
    };
    let total = match list.keys.len() {
        0 if list.gaps.is_empty() => "no key is in doubt\n".to_owned(),
        0 => "no known key is in doubt\n".to_owned(),
        keys => format!("in doubt: {}\n{table}", humanize::amount(keys as u64, "key")),
    };
    with_notes(total, list)
}

fn with_notes(total: String, list: &DoubtList) -> String {
    list.gaps.iter().fold(total, |text, gap| text + "note: " + gap + "\n")
}

fn list_document(list: &DoubtList) -> serde_json::Value {
    let row = |([tenant, endpoint, fate], keys): ([&str; 3], u64)| json!({ "tenant": tenant, "endpoint": endpoint, "once_lost": fate, "keys": keys });
    let endpoints: Vec<_> = counts(list).into_iter().map(row).collect();
    json!({ "in_doubt": list.keys.len(), "endpoints": endpoints, "gaps": list.gaps })
}

fn key_document(key: &v1::KeyInDoubt) -> serde_json::Value {
    json!({
        "tenant": key.tenant,
        "key": key.key,
        "endpoint": key.endpoint,
        "region": key.region,
        "fencing": record_format::fencing_document(key.fencing.as_ref()),
        "seen_at_unix_ms": key.seen_at_unix_ms,
        "lost": key.lost,
        "once_lost": fate(key),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_list_with_a_gap_does_not_say_that_no_key_is_in_doubt() {
        let mut list = DoubtList::default();
        assert_eq!(list_text(&list, false), "no key is in doubt\n");
        list.gaps.insert("the cluster was restored".to_owned());
        assert_eq!(list_text(&list, false), "no known key is in doubt\nnote: the cluster was restored\n");
    }
}
