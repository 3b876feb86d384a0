//! Tests with the entries of a fake node: two pages in each of two partitions.

use super::*;
use crate::base::golden_files;
use crate::cli::client::{Address, Credentials, RESPONSE_TIMEOUT};
use crate::cli::fake_node::{FakeNode, Fault};

/// Returns the entries of region eu after the given sequences, and which of them are missing.
fn entries(after: &[(u32, u64)]) -> anyhow::Result<(Vec<v1::AuditEntry>, Vec<String>)> {
    let fake = FakeNode::start(Fault::None)?;
    let address: Address = fake.address.to_string().parse().map_err(|error: String| anyhow!(error))?;
    let after = after.iter().map(|(partition, last)| (("eu".to_owned(), *partition), *last)).collect();
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    let got = runtime.block_on(async {
        let node = NodeConnection::open(&address, &Credentials::default(), RESPONSE_TIMEOUT).await?;
        let mut merge = MergedEntries::start(&node, &after).await?;
        let mut entries = Vec::new();
        while let Some(entry) = merge.next().await? {
            entries.push(entry);
        }
        Ok((entries, merge.missing))
    });
    got.map_err(|problem: CommandError| problem.error)
}

fn places(entries: &[v1::AuditEntry]) -> Vec<(u32, u64)> {
    entries.iter().map(|entry| (entry.partition, entry.sequence)).collect()
}

#[test]
fn audit_prints() -> anyhow::Result<()> {
    let (entries, missing) = entries(&[])?;
    assert!(missing.is_empty());
    let lines: String = entries.iter().map(line).collect();
    let json: String = entries.iter().map(|entry| json_line(entry, "eu")).collect();
    golden_files::check("tests/output/audit.txt", &format!("{lines}\n{json}"))
}

#[test]
fn pages_of_all_partitions_are_merged_by_time() -> anyhow::Result<()> {
    let (all, _) = entries(&[])?;
    assert_eq!(places(&all), [(0, 1), (1, 1), (0, 2), (1, 2)]);
    assert!(all.is_sorted_by_key(|entry| entry.at_unix_ms));
    Ok(())
}

#[test]
fn an_export_continues_after_existing_entries() -> anyhow::Result<()> {
    let dir = tempfile::tempdir()?;
    let file = dir.path().join("audit.jsonl");
    let (all, _) = entries(&[])?;
    let lines: Vec<String> = all.iter().map(|entry| json_line(entry, "eu")).collect();
    // Wherever the file ends, an export adds the remaining entries, and none twice.
    for there in 0..=lines.len() {
        std::fs::write(&file, lines[..there].concat())?;
        let after: Vec<(u32, u64)> = resume::last_sequences(std::slice::from_ref(&file))
            .map_err(|problem| problem.error)?
            .into_iter()
            .map(|((_, partition), last)| (partition, last))
            .collect();
        let (rest, missing) = entries(&after)?;
        assert_eq!(places(&rest), places(&all[there..]), "behind {there}");
        assert!(missing.is_empty(), "{missing:?}");
    }
    Ok(())
}

#[test]
fn entries_removed_before_their_export_are_reported() -> anyhow::Result<()> {
    // The fake node has the entries 1, 2 and 100.
    let (rest, missing) = entries(&[(1, 90)])?;
    assert_eq!(places(&rest), [(0, 1), (0, 2), (1, 100)]);
    assert_eq!(missing, ["partition 1, 91 to 99"]);
    Ok(())
}

#[test]
fn entries_that_are_not_selected_are_omitted() -> anyhow::Result<()> {
    let (all, _) = entries(&[])?;
    let audit = |since, action| Audit { since, action, after: Vec::new() };
    let shown =
        |audit: &Audit| places(&all.iter().filter(|entry| is_selected(audit, entry)).cloned().collect::<Vec<_>>());
    assert_eq!(shown(&audit(None, None)).len(), 4);
    assert_eq!(shown(&audit(Some(all[2].at_unix_ms), None)), [(0, 2), (1, 2)]);
    assert_eq!(shown(&audit(None, Some("create-tenant"))), []);
    assert_eq!(action("set-policies"), Ok("set-policies"));
    assert!(action("policies").is_err_and(|error| error.contains("set-policies, create-tenant")));
    Ok(())
}

#[test]
fn the_help_says_how_much_is_kept() {
    let help = <Audit as clap::Args>::augment_args(clap::Command::new("audit")).render_long_help().to_string();
    let kept = format!("keeps the last {}", output::count(crate::base::limits::MAX_AUDIT_ENTRIES));
    assert!(help.replace('\n', " ").contains(&kept), "{help}");
}
