//! The judgement of health and the leases of other regions, as messages of the API.

use holdfast_client::proto::v1;
use serde::Serialize;
use utoipa::ToSchema;

use crate::region::Region;
use crate::reports::health::Judgement;

/// The health of the cluster, as this node sees it.
#[derive(Debug, Serialize, ToSchema)]
pub(super) struct HealthAnswer {
    /// No new key is known to be refused, no conflict of root keys prevents encryption, and this node has no stopped
    /// partition, held clock, full disk or expired certificate.
    well: bool,
    /// What a new key gets at this node: `granted`, `some refused`, `refused` or `unknown`.
    new_keys: String,
    /// Whether new keys would survive the loss of any one node. Absent until this node has asked all others.
    #[serde(skip_serializing_if = "Option::is_none")]
    survives_node_loss: Option<bool>,
    /// The same for any one region.
    #[serde(skip_serializing_if = "Option::is_none")]
    survives_region_loss: Option<bool>,
    /// What needs an operator, worst first.
    findings: Vec<HealthFinding>,
}

/// Something that needs an operator.
#[derive(Debug, Serialize, ToSchema)]
struct HealthFinding {
    /// Its kind, as in the metric `holdfast_findings`.
    kind: String,
    /// It cannot wait until working hours.
    urgent: bool,
    /// What is wrong.
    summary: String,
    /// What it means for requests, and what to do.
    advice: String,
    /// The path of its runbook in the repository.
    runbook: String,
}

impl From<Judgement> for HealthAnswer {
    fn from(judgement: Judgement) -> Self {
        let v1::Judgement { well, new_keys, survives_node_loss, survives_region_loss, findings, .. } =
            encode(judgement);
        let findings = findings.into_iter().map(|v1::Finding { kind, urgent, summary, advice, runbook }| {
            HealthFinding { kind, urgent, summary, advice, runbook }
        });
        Self { well, new_keys, survives_node_loss, survives_region_loss, findings: findings.collect() }
    }
}

pub(super) fn encode(judgement: Judgement) -> v1::Judgement {
    let Judgement { new_keys, survival, findings, regions, is_well, .. } = judgement;
    let findings = findings.into_iter().map(|finding| v1::Finding {
        kind: finding.kind.name.to_owned(),
        urgent: finding.kind.is_urgent,
        summary: finding.summary,
        advice: finding.advice.to_owned(),
        runbook: finding.kind.runbook_path(),
    });
    let regions =
        regions.into_iter().map(|(region, is)| v1::RegionCondition { region, condition: is.name().to_owned() });
    v1::Judgement {
        well: is_well,
        new_keys: new_keys.name().to_owned(),
        survives_node_loss: survival.as_ref().map(|survival| survival.node),
        survives_region_loss: survival.as_ref().map(|survival| survival.region),
        survives: survival.map(|survival| survival.text).unwrap_or_default(),
        findings: findings.collect(),
        regions: regions.collect(),
    }
}

/// What the leaders of other regions have last reported on those of `homes` for which they act.
pub(super) fn remote_leases(region: &Region, homes: &[v1::HomeStatus]) -> Vec<v1::RemoteLease> {
    let nodes = region.health().nodes();
    let remote = homes.iter().filter(|status| status.acting != region.name().as_str()).filter_map(|status| {
        let (_, led) = nodes.leader_in(&status.acting, usize::try_from(status.partition).ok()?)?;
        let held = led.homes.iter().find(|held| held.home == status.home)?;
        Some(v1::RemoteLease {
            home: status.home.clone(),
            partition: status.partition,
            lease_left_ms: held.lease_left_ms,
            unshipped: held.unshipped,
            unshipped_ms: held.unshipped_ms,
        })
    });
    remote.collect()
}
