//! Access tokens: their files, their replacement in a running client, and refusals.

use std::time::Duration;

use anyhow::{Context as _, ensure};
use holdfast_client::client::{AccessToken, BearerAuth, Builder, Certainty, Envelope, Outcome, Transport, codes};

use crate::client::{PATIENCE, TRANSPORTS, granted, reserve_call};
use crate::fake::{Node, Region, token};

fn builder(nodes: &[Node], transport: Transport) -> Builder {
    crate::client::builder(nodes, transport).attempt_timeout(PATIENCE)
}

#[test]
fn a_token_file_is_read_as_editors_save_it() -> anyhow::Result<()> {
    let (file, token) = (tempfile::NamedTempFile::new()?, token('a'));
    let utf16 = format!("\u{feff}{token}\r\n").encode_utf16().flat_map(u16::to_le_bytes).collect();
    for content in [token.clone().into_bytes(), format!("\u{feff} {token}\r\n\r\n").into_bytes(), utf16] {
        std::fs::write(&file, content)?;
        let headers = BearerAuth(Some(AccessToken::from_file(file.path())?)).headers();
        ensure!(headers["authorization"] == format!("Bearer {token}") && headers["authorization"].is_sensitive());
    }
    for content in [String::new(), token.replacen("aa", "a", 1), format!("{token}\n{token}"), token.repeat(100)] {
        std::fs::write(&file, content)?;
        let error = AccessToken::from_file(file.path()).err().context("not a token")?.to_string();
        ensure!(error.starts_with(&*file.path().to_string_lossy()) && !error.contains("aaaa"), "{error}");
    }
    let error = AccessToken::from_file(&token).err().context("not a path")?;
    ensure!(!format!("{error} {error:?}").contains("aaaa"));
    Ok(())
}

#[test]
fn a_token_file_may_hold_a_long_jwt() -> anyhow::Result<()> {
    let (file, unsigned) = (tempfile::NamedTempFile::new()?, format!("eyAi.{}.", "b".repeat(8_000)));
    let jwt = format!("{unsigned}{}", "c".repeat(86));
    std::fs::write(&file, &jwt)?;
    ensure!(
        BearerAuth(Some(AccessToken::from_file(file.path())?)).headers()["authorization"] == format!("Bearer {jwt}")
    );
    ensure!(AccessToken::new(&unsigned).is_err());
    Ok(())
}

#[tokio::test]
async fn a_refused_call_is_resent_only_with_another_token() -> anyhow::Result<()> {
    for transport in TRANSPORTS {
        let ((region, nodes), file) = (Region::start(2)?, tempfile::NamedTempFile::new()?);
        region.require_token(&token('a'));
        std::fs::write(&file, token('a'))?;
        let client = builder(&nodes, transport).token_file(file.path()).connect().await?;
        let grant = granted(&client, "k").await?;
        ensure!(!format!("{client:?} {grant:?}").contains("aaaa"));

        region.require_token(&token('b'));
        std::fs::write(&file, "hfat_bb")?;
        let sent = region.tokens().len();
        let error = grant.complete(Envelope::new(201, "done")).await.err().context("the token is revoked")?;
        ensure!(
            (error.code(), error.certainty(), error.retry_after())
                == (codes::UNAUTHENTICATED, Certainty::Definite, None)
        );
        ensure!(error.message().contains("must hold one access token"), "{error}");
        ensure!(region.tokens().split_off(sent) == [token('a')], "a half-written token is not sent");

        std::fs::write(&file, token('b'))?;
        grant.complete(Envelope::new(201, "done")).await?;
    }
    Ok(())
}

#[tokio::test]
async fn a_changed_file_is_used_while_a_call_in_flight_finishes() -> anyhow::Result<()> {
    for transport in TRANSPORTS {
        let ((region, nodes), file) = (Region::start(1)?, tempfile::NamedTempFile::new()?);
        std::fs::write(&file, token('a'))?;
        let client = builder(&nodes, transport).attempts(1).token_file(file.path()).connect().await?;
        let grant = granted(&client, "k").await?;
        let rotate = tokio::time::timeout(PATIENCE, async {
            std::fs::write(&file, token('b'))?;
            while region.tokens().last() != Some(&token('b')) {
                tokio::time::sleep(Duration::from_millis(20)).await;
                client.lookup("acme", "k").await?;
            }
            anyhow::Ok(grant.complete(Envelope::new(201, "done")).await?)
        });
        let (waited, rotated) = tokio::join!(client.reserve(reserve_call("k").wait(PATIENCE)), rotate);
        rotated??;
        ensure!(matches!(waited?, Outcome::Replay(_)));
    }
    Ok(())
}

#[tokio::test]
async fn calls_that_wait_for_a_session_share_its_refusal() -> anyhow::Result<()> {
    let ((region, nodes), current) = (Region::start(1)?, AccessToken::new(&token('a'))?);
    region.require_token(&token('b'));
    let client = builder(&nodes, Transport::Session).token(current.clone()).connect_lazy()?;
    let results = futures_util::future::join_all((0..20).map(|_| client.lookup("acme", "k"))).await;
    ensure!(results.into_iter().all(|result| result.is_err_and(|error| error.code() == codes::UNAUTHENTICATED)));
    ensure!(region.tokens() == [token('a')]);
    current.replace(&token('b'))?;
    granted(&client, "k").await.map(drop)
}

#[tokio::test]
async fn a_session_ends_when_the_token_that_a_proxy_gave_it_is_revoked() -> anyhow::Result<()> {
    let (region, nodes) = Region::start(1)?;
    let client = builder(&nodes, Transport::Session).connect_lazy()?;
    for letter in ['a', 'b'] {
        region.add_token_in_proxy(&token(letter));
        region.require_token(&token(letter));
        drop(granted(&client, &letter.to_string()).await?);
    }
    region.require_token(&token('c'));
    ensure!(client.lookup("acme", "k").await.is_err_and(|error| error.code() == codes::UNAUTHENTICATED));
    Ok(())
}
