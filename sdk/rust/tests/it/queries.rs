//! Lists, watches, contracts and conflicts, against a simulated region.

use std::time::Duration;

use anyhow::{Context as _, ensure};
use holdfast_client::client::{Client, Compensation, Conflict, KeyState, ListKeys, codes};
use holdfast_client::http::{FailMode, OnLapse, Rules, Severity, Stage};
use holdfast_client::proto::v1;

use crate::fake::{Fault, Node, Region, token};

async fn connect(nodes: &[Node]) -> anyhow::Result<Client> {
    let builder = Client::builder().nodes(nodes.iter().map(|node| node.address.to_string()));
    Ok(builder.backoff(Duration::from_millis(1), Duration::from_millis(2)).connect().await?)
}

#[tokio::test]
async fn a_list_is_followed_to_its_end_also_past_a_failing_node() -> anyhow::Result<()> {
    let (region, nodes) = Region::start(2)?;
    region.hold("a");
    region.lapse("b");
    region.suspend("c", "saga:order", "{}");
    region.fault(1, Fault::Unavailable);
    let client = connect(&nodes).await?;
    let list = ListKeys::new("shop").in_progress().endpoint("POST /a").limit(7);
    let first = client.list_keys(list.clone()).await?;
    let last = client.list_keys(list.unfinished().after(first.next.context("no cursor")?)).await?;
    let keys =
        first.keys.iter().chain(&last.keys).map(|key| (key.key.as_str(), key.state, key.checkpoint_name.as_deref()));
    let expected =
        [("a", KeyState::Held, None), ("b", KeyState::Lapsed, None), ("c", KeyState::Lapsed, Some("saga:order"))];
    ensure!(keys.eq(expected) && last.next.is_none(), "{last:?}");
    let (tenant, endpoint, state) = ("shop".to_owned(), "POST /a".to_owned(), v1::KeyState::Held.into());
    let sent = v1::ListKeysRequest { tenant, endpoint, state, limit: Some(7), ..v1::ListKeysRequest::default() };
    let continued = v1::ListKeysRequest { state: 0, unfinished: true, after: "b".to_owned(), ..sent.clone() };
    assert_eq!(region.queries(|data| data.lists.clone()), [sent, continued]);
    Ok(())
}

#[tokio::test]
async fn a_watch_continues_at_its_position_in_its_own_region() -> anyhow::Result<()> {
    let ((region, nodes), (far_region, far_nodes)) = (Region::start(1)?, Region::start(1)?);
    region.require_token(&token('a'));
    let client = Client::builder()
        .nodes([nodes[0].address.to_string()])
        .fallback_nodes([far_nodes[0].address.to_string()])
        .token(holdfast_client::client::AccessToken::new(&token('a'))?)
        .connect()
        .await?;
    let start = client.watch_keys("shop", None, Duration::from_secs(5)).await?;
    let event = v1::KeySummary { key: "k".to_owned(), state: v1::KeyState::Completed.into(), ..Default::default() };
    region.queries(|data| data.events.push(event));
    let next = client.watch_keys("shop", Some(&start.position), Duration::from_secs(600)).await?;
    ensure!(start.events.is_empty() && next.position == "1");
    ensure!(matches!(&next.events[..], [event] if event.key == "k" && event.state == KeyState::Completed), "{next:?}");
    let waits: Vec<_> = region.queries(|data| data.watches.iter().map(v1::WatchKeysRequest::wait_ms).collect());
    ensure!(matches!(waits[..], [0, 20_000..=30_000]), "{waits:?}");
    let gone = client.watch_keys("shop", Some("9"), Duration::ZERO).await.err().context("no error")?;
    ensure!(gone.code() == codes::POSITION_GONE, "{gone}");

    region.fault(1, Fault::Unavailable);
    ensure!(client.watch_keys("shop", Some("1"), Duration::ZERO).await.is_err());
    ensure!(far_region.queries(|data| data.watches.is_empty()), "the position means nothing there");
    Ok(())
}

#[tokio::test]
async fn a_contract_becomes_rules() -> anyhow::Result<()> {
    let (region, nodes) = Region::start(1)?;
    let client = connect(&nodes).await?;
    let message = v1::Contract {
        severity: "low".to_owned(),
        stage: "required".to_owned(),
        fail: "closed".to_owned(),
        on_lapse: "hold".to_owned(),
        retention_ms: 5_000,
        headers: vec!["x-charge".to_owned()],
        max_body_bytes: 100,
        fingerprint_headers: vec!["cookie".to_owned()],
        client_header: "x-app".to_owned(),
        ..v1::Contract::default()
    };
    region.queries(|data| data.contract = message);
    let expected = Rules::of(Severity::Low).with_stage(Stage::Required).with_fail(FailMode::Closed);
    let expected = expected.with_on_lapse(OnLapse::Hold).with_window(Duration::from_secs(5));
    let expected =
        expected.with_fingerprint_headers(["cookie"]).with_max_response_bytes(100).with_headers(["x-charge"])?;
    let expected = expected.with_client_header("x-app".parse()?);
    let contract = client.contract("shop", "POST /a").await?;
    assert_eq!((contract.policy.as_deref(), contract.rules), (Some("shop POST /a"), expected.clone()));

    region.queries(|data| data.contract.statuses = Some(v1::Statuses { statuses: vec![201] }));
    assert_eq!(client.contract("shop", "POST /a").await?.rules, expected, "the store applies the statuses");
    region.queries(|data| data.contract.stage = "newer".to_owned());
    let unknown = client.contract("shop", "POST /a").await.err().context("an unknown stage is not guessed")?;
    ensure!(unknown.code() == codes::ANSWER_UNKNOWN, "{unknown}");
    Ok(())
}

#[tokio::test]
async fn a_pass_compensates_the_conflicts_of_its_tenant_that_no_other_worker_has() -> anyhow::Result<()> {
    let (region, nodes) = Region::start(1)?;
    region.partitions(3);
    let conflict = |partition, id: &str, tenant: &str, worker: &str| {
        let (id, tenant, worker) = (id.to_owned(), tenant.to_owned(), worker.to_owned());
        v1::Conflict { partition, key: id.clone(), id, tenant, worker, ..v1::Conflict::default() }
    };
    let conflicts = vec![
        conflict(0, "a", "bank", ""),
        conflict(0, "b", "bank", ""),
        conflict(0, "c-fails", "shop", ""),
        conflict(0, "d-raced", "shop", ""),
        conflict(0, "e-ran", "shop", ""),
        conflict(2, "f-theirs", "shop", "other"),
        conflict(2, "g-nothing", "shop", "me"),
    ];
    region.queries(|data| data.conflicts = conflicts);
    let client = connect(&nodes).await?;
    let mut undone = Vec::new();
    let undo = |conflict: Conflict| {
        undone.push(conflict.id.clone());
        // Another worker takes a conflict of the page that is being handled.
        region.queries(|data| {
            data.conflicts
                .iter_mut()
                .filter(|open| open.id == "d-raced")
                .for_each(|open| open.worker = "other".to_owned())
        });
        std::future::ready(if conflict.id == "c-fails" { Err("down") } else { Ok(conflict.id == "e-ran") })
    };
    let results: Vec<_> = client.compensate("shop", "me", undo).await?.into_iter().map(|one| one.result).collect();
    use Compensation::{NotNeeded, Skipped, UndoFailed, Undone};
    assert_eq!(results, [UndoFailed("down"), Skipped, Undone, Skipped, NotNeeded]);
    assert_eq!(undone, ["c-fails", "e-ran", "g-nothing"]);
    let closed: Vec<_> =
        region.queries(|data| data.closed.iter().map(|one| (one.id.clone(), one.compensated)).collect());
    assert_eq!(closed, [("e-ran".to_owned(), true), ("g-nothing".to_owned(), false)]);

    let open = client.conflicts(Some("shop"), None).await?.conflicts;
    ensure!(open[0].id == "c-fails" && open[0].worker.as_deref() == Some("me"), "it stays taken: {open:?}");
    ensure!(client.conflicts(None, None).await?.conflicts[0].tenant == "bank");
    ensure!(client.take_conflict("f-theirs", "me", None).await.is_err());
    client.take_conflict("f-theirs", "me", Some("other")).await?;
    Ok(())
}
