//! `holdfast ctl audit`: the operators' decisions in all partitions, ordered by time.

mod resume;

use std::collections::VecDeque;
use std::path::PathBuf;

use anyhow::anyhow;
use holdfast_client::proto::v1;
use serde_json::json;

use super::record_format;
use crate::cli::client::NodeConnection;
use crate::cli::exit::{CommandError, Exit};
use crate::cli::output::{self, Output};
use crate::cli::parse;
use crate::rules::cluster_config::audit::AuditAction;
use resume::LastSequences;

/// Which entries are shown.
#[derive(Debug, clap::Args)]
#[command(after_help = "\
Each partition numbers its entries from 1 and keeps the last 100,000. Entries are shown in order of time. Decisions of \
several regions together have a partition of their own, numbered after the last one. With --output json, each entry is \
a JSON document on one line, with its partition, its sequence and the region of the partition, which is empty for \
decisions of several regions.

Each region has its own entries about its keys, such as resolved ones: query a node of each region. One file can take \
the lines of all regions.

To export repeatedly, without gaps or duplicates, continue after the lines of the existing file:
  holdfast ctl audit --output json --after audit.jsonl >> audit.jsonl
The file may be empty at first. It has to contain the last exported line of each partition: to start a new file, also \
pass the old one (--after can be repeated). If entries were removed before they were exported, the command exports the \
others, lists the missing ones and exits with 1. If the last line of the file is cut off, because the machine failed, \
the command exports nothing and names the line to remove.

The node returns the entries that it has applied. A node that is behind returns the rest next time.

Examples:
  holdfast ctl audit --since 1d
  holdfast ctl audit --since 2026-11-24T08:00:00Z --action set-policies
  holdfast ctl audit --output json | jq -r 'select(.target == \"acme\") | .reason'")]
pub(super) struct Audit {
    /// Only entries of the last 2h or 7d, for example, or since a time in UTC, such as 2026-11-24 or
    /// 2026-11-24T08:00:00Z
    #[arg(long, value_name = "DURATION|TIME", value_parser = parse::since, conflicts_with = "after")]
    since: Option<u64>,

    /// Only entries of this action
    #[arg(long, value_name = "ACTION", value_parser = action)]
    action: Option<&'static str>,

    /// File of exported lines: continue after the last entry of each partition in it. Can be repeated
    #[arg(long, value_name = "FILE", conflicts_with = "action")]
    after: Vec<PathBuf>,
}

fn action(text: &str) -> Result<&'static str, String> {
    let unknown =
        || format!("{text:?} is not an action: write one of {}", AuditAction::ALL.map(AuditAction::as_str).join(", "));
    AuditAction::parse(text).map(AuditAction::as_str).ok_or_else(unknown)
}

/// Bytes of output that are buffered before they are written.
const OUTPUT_BUFFER_BYTES: usize = 64 * 1024;

/// Prints the entries. Exits with 1 if some were removed before they were exported.
pub(super) async fn run(node: &NodeConnection, output: Output, audit: Audit) -> Result<Exit, CommandError> {
    let after = resume::last_sequences(&audit.after)?;
    let mut merge = MergedEntries::start(node, &after).await?;
    let mut text = String::new();
    while let Some(entry) = merge.next().await? {
        if !is_selected(&audit, &entry) {
            continue;
        }
        text.push_str(&match output {
            Output::Text => line(&entry),
            Output::Json => json_line(&entry, merge.region_of(entry.partition)),
        });
        if text.len() >= OUTPUT_BUFFER_BYTES {
            output::emit(&std::mem::take(&mut text))?;
        }
    }
    output::emit(&text)?;
    match merge.missing.is_empty() {
        true => Ok(Exit::Ok),
        false => Err(anyhow!("entries were removed before they were exported: {}", merge.missing.join("; ")).into()),
    }
}

fn is_selected(audit: &Audit, entry: &v1::AuditEntry) -> bool {
    audit.since.is_none_or(|since| entry.at_unix_ms >= since)
        && audit.action.is_none_or(|action| entry.action == action)
}

/// Formats an entry for people.
fn line(entry: &v1::AuditEntry) -> String {
    let place = format!("{}:{}", entry.partition, entry.sequence);
    let what = format!("{} {}", entry.action, record_format::one_line(&entry.target));
    let detail =
        if entry.detail.is_empty() { String::new() } else { format!(" ({})", record_format::one_line(&entry.detail)) };
    let (actor, reason) = (record_format::one_line(&entry.actor), record_format::one_line(&entry.reason));
    format!("{}  {place:<8}  {actor}: {what}{detail}: {reason}\n", output::rfc3339(entry.at_unix_ms))
}

/// Formats an entry for scripts. `region` is the region of the partition that has the entry.
fn json_line(entry: &v1::AuditEntry, region: &str) -> String {
    let document = json!({
        "region": region,
        "partition": entry.partition,
        "sequence": entry.sequence,
        "at_unix_ms": entry.at_unix_ms,
        "at": output::rfc3339(entry.at_unix_ms),
        "actor": entry.actor,
        "reason": entry.reason,
        "action": entry.action,
        "target": entry.target,
        "detail": entry.detail,
    });
    format!("{document}\n")
}

/// Merges the entries of all partitions by time, with one page of each in memory.
pub(in crate::cli) struct MergedEntries<'a> {
    node: &'a NodeConnection,
    /// The region of the node, and its number of partitions.
    region: (String, u32),
    partitions: Vec<PartitionEntries>,
    /// Requested entries that the node no longer has.
    missing: Vec<String>,
}

/// The remaining entries of one partition.
struct PartitionEntries {
    partition: u32,
    page: VecDeque<v1::AuditEntry>,
    /// The sequence at which the next page begins; 0 if there is none.
    next: u64,
}

impl<'a> MergedEntries<'a> {
    /// Starts in each partition after the sequence that was exported last.
    pub(in crate::cli) async fn start(node: &'a NodeConnection, after: &LastSequences) -> Result<Self, CommandError> {
        let v1::StatusResponse { region, partitions, .. } =
            node.response(node.admin().status(v1::StatusRequest::default()).await)?;
        let mut merge = Self { node, region: (region, partitions), partitions: Vec::new(), missing: Vec::new() };
        for partition in 0..=partitions {
            let last = after.get(&(merge.region_of(partition).to_owned(), partition)).copied().unwrap_or_default();
            let mut tail = PartitionEntries { partition, page: VecDeque::new(), next: last.saturating_add(1) };
            // If nothing was exported before, the entries that the node has are complete.
            merge.fetch_page(&mut tail, last > 0).await?;
            merge.partitions.push(tail);
        }
        Ok(merge)
    }

    /// The region of a partition. Empty for decisions of all regions together, which have one partition in common.
    fn region_of(&self, partition: u32) -> &str {
        let (region, partitions) = &self.region;
        if partition < *partitions { region } else { "" }
    }

    /// Fetches the next page of a partition whose page is empty. `continues`: the page follows entries that were read
    /// before, so a gap is reported as missing.
    async fn fetch_page(&mut self, tail: &mut PartitionEntries, continues: bool) -> Result<(), CommandError> {
        if !tail.page.is_empty() || tail.next == 0 {
            return Ok(());
        }
        let request = v1::AuditRequest { partition: tail.partition, from: tail.next };
        let v1::AuditResponse { entries, next } = self.node.response(self.node.admin().audit(request).await)?;
        if next != 0 && (next <= tail.next || entries.is_empty()) {
            return Err(anyhow!(
                "partition {}: the node returned {next} as the next sequence, which is too low: please report this",
                tail.partition
            )
            .into());
        }
        let first = entries.first().map_or(0, |entry| entry.sequence);
        if continues && first > tail.next {
            self.missing.push(format!("partition {}, {} to {}", tail.partition, tail.next, first.saturating_sub(1)));
        }
        (tail.page, tail.next) = (entries.into(), next);
        Ok(())
    }

    /// Returns the oldest remaining entry. Within a partition, times never decrease.
    pub(in crate::cli) async fn next(&mut self) -> Result<Option<v1::AuditEntry>, CommandError> {
        let at = |tail: &PartitionEntries| tail.page.front().map(|entry| (entry.at_unix_ms, entry.partition));
        let oldest = self.partitions.iter().enumerate().filter_map(|(index, tail)| Some((at(tail)?, index))).min();
        let Some((_, index)) = oldest else { return Ok(None) };
        let mut tail = self.partitions.swap_remove(index);
        let entry = tail.page.pop_front();
        self.fetch_page(&mut tail, true).await?;
        self.partitions.push(tail);
        Ok(entry)
    }
}

#[cfg(test)]
mod tests;
