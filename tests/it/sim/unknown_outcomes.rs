//! Critical keys: after its lease has expired, a key is held until it is completed, claimed or resolved.

use anyhow::{Context as _, ensure};
use holdfast::rules::policy::Severity;
use holdfast_client::proto::v1 as api;
use holdfast_client::proto::v1::claim_response::Outcome as ClaimOutcome;
use holdfast_client::proto::v1::reserve_response::Outcome;

use super::leases::history;
use super::regions::on_one_node;
use crate::client::{Client, admin};
use crate::key_calls::{ReserveCall, SHORT_MS, checkpoint, claim, complete, fencing, replayed_by_both, resolve, step};
use crate::regions::until_granted_at;
use crate::{http, payload};

/// Makes a key whose lease expired after a checkpoint.
async fn lapsed(client: &Client, key: &str) -> anyhow::Result<(api::Granted, api::OutcomeUnknown)> {
    let grant = ReserveCall::new(key, 1).lease_ms(1_000).granted(client).await?;
    ensure!(checkpoint(client, key, &grant.token).await == Ok(Ok(())), "no checkpoint of {key}");
    let unknown = until_unknown(client, key).await?;
    Ok((grant, unknown))
}

async fn until_unknown(client: &Client, key: &str) -> anyhow::Result<api::OutcomeUnknown> {
    ReserveCall::new(key, 2)
        .until(client, "unknown in its outcome", |outcome| match outcome {
            Outcome::OutcomeUnknown(unknown) => Some(unknown),
            _ => None,
        })
        .await
}

#[test]
fn a_worker_claims_a_lapsed_key_and_completes_it() -> anyhow::Result<()> {
    on_one_node(Severity::Critical, async |_world, address| {
        let clients = Client::both(address)?;
        for client in &clients {
            let key = &format!("claimed-{}", client.name());
            let (first, unknown) = lapsed(client, key).await?;
            ensure!(unknown.attempt == 1 && unknown.checkpoint == Some(step()), "{unknown:?}");
            let ClaimOutcome::Claimed(claimed) = claim(client, key, 7).await? else {
                anyhow::bail!("{key} cannot be claimed");
            };
            ensure!(claimed.endpoint == payload::ENDPOINT && claimed.fingerprint_version == 0, "{claimed:?}");
            let sent = match payload::fingerprint(crate::history::Request(0)).kind {
                Some(api::fingerprint::Kind::Digest(digest)) => digest,
                other => anyhow::bail!("{other:?}"),
            };
            ensure!(claimed.fingerprint == sent, "{claimed:?}");
            let grant = claimed.grant.context("no grant")?;
            ensure!(grant.attempt == 2 && fencing(&grant) > fencing(&first), "{grant:?}");
            ensure!(grant.possible_duplicate && grant.checkpoint == Some(step()), "{grant:?}");

            let again = claim(client, key, 7).await?;
            let same = matches!(&again, ClaimOutcome::Claimed(again)
            if again.grant.as_ref().is_some_and(|again| again.token == grant.token && again.repeated));
            ensure!(same, "the same attempt claims again: {again:?}");
            let other = claim(client, key, 8).await?;
            ensure!(
                matches!(&other, ClaimOutcome::NotClaimable(not) if not.state() == api::KeyState::Held),
                "{other:?}"
            );
            let outcome = ReserveCall::new(key, 3).outcome(client).await?;
            ensure!(matches!(outcome, Outcome::InProgress(_)), "{outcome:?}");

            let answer = payload::envelope(1, 100);
            ensure!(complete(client, key, &grant, &answer).await? == api::Recorded::Answer);
            ensure!(replayed_by_both(&clients, &ReserveCall::new(key, 4)).await? == answer);
            // The first attempt was still running.
            ensure!(complete(client, key, &first, &payload::envelope(2, 100)).await? == api::Recorded::Late);
            ensure!(replayed_by_both(&clients, &ReserveCall::new(key, 5)).await? == answer);
            let history = history(address, key).await?;
            let expected = ["granted", "checkpointed", "lapsed", "claimed", "completed", "late"];
            ensure!(history == expected, "{history:?}");
        }
        Ok(())
    })
}

#[test]
fn the_first_attempt_may_still_complete_a_lapsed_key() -> anyhow::Result<()> {
    on_one_node(Severity::Critical, async |_world, address| {
        let clients = Client::both(address)?;
        for client in &clients {
            let key = &format!("late-{}", client.name());
            let grant = ReserveCall::new(key, 1).lease_ms(SHORT_MS).granted(client).await?;
            until_unknown(client, key).await?;
            let outcome = ReserveCall::new(key, 3).another_request().outcome(client).await?;
            ensure!(matches!(outcome, Outcome::OutcomeUnknown(_)), "{outcome:?}");
            let answer = payload::envelope(1, 100);
            ensure!(complete(client, key, &grant, &answer).await? == api::Recorded::Answer);
            ensure!(replayed_by_both(&clients, &ReserveCall::new(key, 4)).await? == answer);
            let claimed = claim(client, key, 9).await?;
            let completed =
                matches!(&claimed, ClaimOutcome::NotClaimable(not) if not.state() == api::KeyState::Completed);
            ensure!(completed, "{claimed:?}");
        }
        Ok(())
    })
}

#[test]
fn an_operator_resolves_a_key_and_the_audit_has_it() -> anyhow::Result<()> {
    on_one_node(Severity::Critical, async |world, address| {
        for client in &Client::both(address)? {
            let key = &format!("executed-{}", client.name());
            let (first, _) = lapsed(client, key).await?;
            let of = first.fencing.context("a grant has a token")?;
            for wrong in [api::FencingToken { sequence: of.sequence + 1, ..of }, api::FencingToken { epoch: 9, ..of }] {
                let stale = resolve(client, key, Some(wrong), None).await?;
                ensure!(stale == Err(api::KeyState::OutcomeUnknown), "another token was looked at: {stale:?}");
            }
            let answer = payload::envelope(1, 6_000);
            let resolved = resolve(client, key, first.fencing, Some(answer.clone())).await?;
            ensure!(resolved == Ok(api::KeyState::Completed), "{resolved:?}");
            let twice = resolve(client, key, first.fencing, None).await?;
            ensure!(twice == Err(api::KeyState::Completed), "what is answered was resolved again: {twice:?}");

            let key = &format!("not-executed-{}", client.name());
            let (first, _) = lapsed(client, key).await?;
            let resolved = resolve(client, key, first.fencing, None).await?;
            ensure!(resolved == Ok(api::KeyState::Released), "{resolved:?}");
            let second = ReserveCall::new(key, 3).granted(client).await?;
            ensure!(second.attempt == 2 && fencing(&second) > fencing(&first), "{second:?}");
            ensure!(!second.possible_duplicate, "the key was resolved as not executed: {second:?}");
            let refused = resolve(client, key, second.fencing, None).await?;
            ensure!(refused == Err(api::KeyState::Held), "a running grant was resolved: {refused:?}");
        }
        world.crash(&[1]).await;
        world.start(&[1]).await;

        until_granted_at(address, world.setting.partitions, "eu").await?;
        let clients = Client::both(address)?;
        for name in ["grpc", "http"] {
            let key = &format!("executed-{name}");
            ensure!(replayed_by_both(&clients, &ReserveCall::new(key, 9)).await? == payload::envelope(1, 6_000));
            let expected = ["granted", "checkpointed", "lapsed", "resolved"];
            ensure!(history(address, key).await? == expected, "{:?}", history(address, key).await?);
            let found = http::get(address, &format!("/v1/keys/acme/{key}")).await?;
            let text = String::from_utf8_lossy(&found.body).into_owned();
            ensure!(text.contains("ada@example.com") && text.contains("the bank's statement"), "who and why: {text}");
        }
        let mut audited = Vec::new();
        for partition in 0..4 {
            let audit = admin(address)?.audit(api::AuditRequest { partition, from: 0 }).await?.into_inner();
            let fields = |entry: api::AuditEntry| {
                ensure!(entry.actor == "ada@example.com" && entry.reason.contains("the bank's statement"), "{entry:?}");
                Ok(format!("{} {}: {}", entry.action, entry.target, entry.detail))
            };
            audited.extend(audit.entries.into_iter().map(fields).collect::<anyhow::Result<Vec<_>>>()?);
        }
        audited.sort();
        let expected = [
            "resolve-key key acme/executed-grpc: executed",
            "resolve-key key acme/executed-http: executed",
            "resolve-key key acme/not-executed-grpc: not executed",
            "resolve-key key acme/not-executed-http: not executed",
        ];
        ensure!(audited == expected, "{audited:?}");
        Ok(())
    })
}
