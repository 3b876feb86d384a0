//! Actions on the cluster: moves a home, hands leaders over, accepts a clock.

use std::collections::BTreeMap;

use http::StatusCode;
use maud::html;

use super::{Done, Form, Signer, audited, choice, invalid};
use crate::reports::health::RegionCondition;
use crate::rules::cluster_config::audit::AuditAction;
use crate::serving::api::config;
use crate::serving::api::error::ApiError;
use crate::serving::console::layout::Refusal;
use crate::serving::console::pages::acting_regions;
use crate::serving::console::visit::Visit;
use crate::serving::console::widgets::{cell, counted, duration, facts, listed, runbook_link, time};

/// Clocks that differ by more do not show the same time.
const MAX_CLOCK_DIFFERENCE_MS: u64 = 60_000;

pub(super) fn move_form(visit: &Visit<'_>) -> Result<Form, Refusal> {
    let home = visit.params.get("home");
    let partitions: Vec<_> =
        visit.region.homes().statuses().into_iter().filter(|status| status.name.as_str() == home).collect();
    let order = &partitions.first().ok_or_else(|| invalid("Select a home on the page Regions."))?.home.order;
    let acting = acting_regions(partitions.iter().map(|status| status.home.acting.as_str()));
    let explanation = html! {
        (facts([("Acting region", cell(&acting)), ("Order of preference", cell(listed(order)))]))
        p {
            "The region that you choose will grant the keys of this home, and be its preferred one. Calls wait for a few "
            "round trips. None is refused, and no key is in doubt. If the acting region is lost, the new one takes over "
            "once the home lease has expired. " (runbook_link("move-a-home", "Runbook"))
        }
    };
    let remark = |region: &str| match visit.sample.health.regions.get(region) {
        Some(condition) if *condition != RegionCondition::Answers => " (does not serve)",
        Some(_) | None if region == acting => " (acts now)",
        Some(_) | None => "",
    };
    let fields = html! {
        fieldset {
            legend { "Move it to" }
            @for region in order { (choice(visit, "region", region.as_str(), html! { (region) (remark(region.as_str())) })) }
        }
    };
    Ok(Form {
        title: format!("Move home {home}"),
        explanation,
        subject: &["home"],
        seen: format!("{acting}; {}", listed(order)),
        fields,
        confirmation: None,
        button: "Move it",
        command: format!("holdfast ctl home move {home} --to REGION --reason TEXT"),
        ..Form::default()
    })
}

pub(super) async fn move_home(visit: &Visit<'_>, signer: Signer) -> Result<Done, Refusal> {
    let (home, region) = (visit.params.get("home"), visit.params.get("region"));
    config::move_home(&visit.console.services, Some(signer.signature), (home, region)).await?;
    Ok(Done::success(format!("Home {home} is moving to {region}. The page Regions shows when that region acts.")))
}

fn new_leader(visit: &Visit<'_>) -> Result<u64, Refusal> {
    let node_id = visit.params.get("node").parse().ok();
    let members = visit.region.topology().nodes;
    node_id
        .filter(|node_id| members.contains_key(node_id))
        .ok_or_else(|| invalid("Select a node of this region on the page Nodes."))
}

pub(super) fn transfer_form(visit: &Visit<'_>) -> Result<Form, Refusal> {
    let node_id = new_leader(visit)?;
    let mut led: BTreeMap<Option<u64>, usize> = BTreeMap::new();
    visit.region.topology().leaders.into_iter().for_each(|leader| *led.entry(leader).or_default() += 1);
    let leaders = listed(led.iter().map(|(leader, count)| match leader {
        Some(leader) => format!("node {leader} of {}", counted(*count, "partition")),
        None => format!("no node of {}", counted(*count, "partition")),
    }));
    let explanation = html! {
        (facts([("Leaders now", cell(&leaders))]))
        p {
            "Node " (node_id) " will lead all partitions of region " (visit.region.name()) ". Calls wait for a moment, and "
            "running leases begin again. The nodes spread the leaders evenly again afterwards."
        }
    };
    Ok(Form {
        title: format!("Hand leaders to node {node_id}"),
        explanation,
        subject: &["node"],
        seen: leaders,
        button: "Hand them over",
        command: format!("holdfast ctl transfer --to {node_id}"),
        ..Form::default()
    })
}

pub(super) async fn transfer(visit: &Visit<'_>, signer: Signer) -> Result<Done, Refusal> {
    let node_id = new_leader(visit)?;
    visit.console.services.cluster.transfer(None, node_id).await.map_err(ApiError::from)?;
    let entry = (AuditAction::TransferLeaders, format!("node {node_id}"));
    Ok(audited(visit, &signer, entry, &format!("Node {node_id} leads all partitions.")).await)
}

pub(super) fn clock_form(visit: &Visit<'_>) -> Result<Form, Refusal> {
    let held: Vec<_> = visit.region.admin().status().groups.into_iter().filter(|group| group.clock_held).collect();
    let Some(log_time) = held.iter().map(|group| group.log_time.unix_ms()).min() else {
        return Err(Refusal::new(
            StatusCode::CONFLICT,
            "Nothing was done: log time is not stopped in this region now.",
        ));
    };
    check_clocks(visit)?;
    let jump_ms = visit.now_unix_ms.saturating_sub(log_time);
    let explanation = html! {
        (facts([
            ("Log time", time(log_time)),
            ("Clock of the nodes", time(visit.now_unix_ms)),
            ("Stopped in", cell(counted(held.len(), "partition"))),
        ]))
        p {
            "If the nodes were started on an older copy of their data, they have lost keys, and need a restore first. "
            "Log time will jump ahead by " (duration(jump_ms)) ", and never goes back. "
            "The skipped time does not count toward the retention of records. " (runbook_link("held-clock", "Runbook"))
        }
    };
    Ok(Form {
        title: "Accept the clock".to_owned(),
        explanation,
        // The hour, so that a clock which has jumped again is seen.
        seen: format!("{log_time} {}", jump_ms / 3_600_000),
        confirmation: Some("accept"),
        button: "Accept it",
        command: "holdfast ctl clock accept --reason TEXT".to_owned(),
        ..Form::default()
    })
}

/// Each partition follows the clock of its own leader, so the form is true only if all nodes have the same time.
fn check_clocks(visit: &Visit<'_>) -> Result<(), Refusal> {
    let sample = &visit.sample;
    for node in sample.nodes.iter().filter(|node| node.node.region == visit.region.name().as_str() && !node.is_down()) {
        let problem = match node.report().map(|report| report.clock_unix_ms.abs_diff(sample.at_unix_ms)) {
            Some(0..=MAX_CLOCK_DIFFERENCE_MS) => continue,
            Some(difference_ms) => format!("differs from that of this node by {}", duration(difference_ms)),
            None => "is not known".to_owned(),
        };
        let text = format!(
            "Nothing was done: the clock of node {} {problem}. Correct the wrong clocks first.",
            node.node.node_id
        );
        return Err(Refusal::new(StatusCode::CONFLICT, text));
    }
    Ok(())
}

pub(super) async fn accept_clock(visit: &Visit<'_>, signer: Signer) -> Result<Done, Refusal> {
    let signature = config::required_signature(Some(signer.signature))?;
    visit.console.services.router.accept_clock(&signature).await.map_err(ApiError::from)?;
    Ok(Done::success("Log time follows the clock again."))
}
