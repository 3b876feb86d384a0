//! `holdfast ctl key redeliver`: sends the kept events of a webhook to their receiver again.
//!
//! The command acts as the sender, so the receiver reserves each key as usual. It can be killed or run twice at a time, and
//! no gateway or middleware has code for it.

use std::path::PathBuf;
use std::str::FromStr;

use anyhow::anyhow;
use clap::builder::NonEmptyStringValueParser;
use holdfast_client::http::WebhookSender;
use holdfast_client::proto::v1;
use holdfast_client::tls::TlsConnector;
use http::{HeaderMap, HeaderName, HeaderValue, Method, Uri, header};
use serde_json::json;

use crate::base::humanize::counted;
use crate::base::{clock, files, limits};
use crate::cli::client::NodeConnection;
use crate::cli::exit::{CommandError, Exit};
use crate::cli::origin::{Message, Origin, Response};
use crate::cli::output::{self, Output};
use crate::cli::parse;

/// Flags of `holdfast ctl key redeliver`.
#[derive(Debug, clap::Args)]
#[command(after_help = "\
Examples:
  holdfast ctl key redeliver shop --endpoint 'billing stripe' --to http://127.0.0.1:8080 --secret-file stripe.secret

Events are sent one at a time, oldest first, with their first Host header. Those whose key is held wait for their
verdict. The command exits with 1 if an event is left, and can be run again at any time.")]
pub(super) struct Redeliver {
    /// Tenant of the events
    #[arg(value_name = "TENANT", allow_hyphen_values = true)]
    tenant: String,

    /// Name of the webhook's endpoint
    #[arg(long, value_name = "NAME", allow_hyphen_values = true, value_parser = NonEmptyStringValueParser::new())]
    endpoint: String,

    /// The gateway, or the service with the middleware. A path replaces that of each event
    #[arg(long, value_name = "URL")]
    to: Receiver,

    /// File with the signing secrets, one on each line. An event of Stripe, GitHub or Standard Webhooks is verified with
    /// them, and signed again. After a rotation, list the new secret and then the old one
    #[arg(long, value_name = "FILE")]
    secret_file: Option<PathBuf>,

    /// Add a header, such as a credential that the store does not keep. Can be repeated
    #[arg(long = "header", value_name = "NAME:VALUE", value_parser = parse::header)]
    headers: Vec<v1::Header>,
}

/// Where events are sent.
#[derive(Clone, Debug)]
struct Receiver {
    origin: Origin,
    path: Option<String>,
}

/// What has become of an event.
enum Fate {
    Ran,
    /// Its sender has delivered it meanwhile.
    Gone,
    /// It stays, and the next one may well run.
    Waits(String),
    /// It stays, and the receiver may be broken.
    Failed(String),
    /// The receiver has accepted it, and no key records that.
    Unprotected,
}

struct Run<'a> {
    node: &'a NodeConnection,
    flags: &'a Redeliver,
    secrets: Option<Vec<String>>,
    tls: TlsConnector,
}

pub(super) async fn run(node: &NodeConnection, output: Output, flags: Redeliver) -> Result<Exit, CommandError> {
    let secrets = flags.secret_file.as_deref().map(files::read_secrets).transpose();
    let secrets = secrets.map_err(|why| CommandError::usage(anyhow!(why)))?;
    let run = Run { node, flags: &flags, secrets, tls: TlsConnector::default() };
    let keys = run.kept_keys().await?;
    let (mut ran, mut left, mut failures, mut stopped) = (0_u64, keys.len(), 0, None);
    for key in &keys {
        match run.deliver(key).await {
            Ok(Fate::Ran) => (ran, left, failures) = (ran + 1, left - 1, 0),
            Ok(Fate::Gone) => left -= 1,
            Ok(Fate::Waits(why)) => output::emit_stderr(&format!("{key}: {why}")),
            Ok(Fate::Failed(why)) => {
                output::emit_stderr(&format!("{key}: {why}"));
                failures += 1;
            }
            Ok(Fate::Unprotected) => stopped = Some(unprotected(key, &flags.to.origin)),
            Err(error) => stopped = Some(error),
        }
        if failures >= limits::FAILURES_BEFORE_PAUSE {
            stopped =
                Some(anyhow!("{failures} events in a row have failed: remove the cause, and run it again").into());
        }
        if stopped.is_some() {
            break;
        }
    }
    let text = match keys.is_empty() {
        true => format!("No event of {:?} is kept. `holdfast ctl key list --state kept` has all.\n", flags.endpoint),
        false => format!("{} ran, {left} left.\n", counted(ran, "event")),
    };
    output.print(&text, &json!({ "ran": ran, "left": left }))?;
    stopped.map_or(Ok(if left == 0 { Exit::Ok } else { Exit::Failed }), Err)
}

impl Run<'_> {
    /// The keys of the endpoint that have a delivery, oldest first.
    async fn kept_keys(&self) -> Result<Vec<String>, CommandError> {
        let (tenant, endpoint) = (self.flags.tenant.clone(), self.flags.endpoint.clone());
        let limit = Some(*limits::LIST_KEYS.end());
        let mut request = v1::ListKeysRequest { tenant, endpoint, kept: true, limit, ..Default::default() };
        let mut keys = Vec::new();
        loop {
            let page = self.node.response(self.node.queries().list_keys(request.clone()).await)?;
            keys.extend(page.keys.into_iter().map(|key| (key.began_at_unix_ms, key.key)));
            if page.next.is_empty() {
                keys.sort_unstable();
                return Ok(keys.into_iter().map(|(_, key)| key).collect());
            }
            request.after = page.next;
        }
    }

    async fn deliver(&self, key: &str) -> Result<Fate, CommandError> {
        let request = v1::LookupRequest { tenant: self.flags.tenant.clone(), key: key.to_owned() };
        let record = self.node.response(self.node.reservations().lookup(request).await)?.record.unwrap_or_default();
        let Some(delivery) = &record.delivery else { return Ok(Fate::Gone) };
        let obstacle = match record.state() {
            _ if delivery.method.is_empty() => "its delivery was erased: resolve the key as executed to end it",
            v1::KeyState::OutcomeUnknown => "it is held: resolve its key first",
            v1::KeyState::Held => "an attempt is running, or its lease has not ended yet",
            v1::KeyState::Unspecified
            | v1::KeyState::Absent
            | v1::KeyState::Lapsed
            | v1::KeyState::Released
            | v1::KeyState::Completed => return self.send(delivery).await,
        };
        Ok(Fate::Waits(obstacle.to_owned()))
    }

    async fn send(&self, delivery: &v1::Request) -> Result<Fate, CommandError> {
        let Receiver { origin, path } = &self.flags.to;
        let mut headers = header_map(&delivery.headers)?;
        headers.entry(header::HOST).or_insert_with(|| origin.host());
        match (WebhookSender::of_delivery(&headers), &self.secrets) {
            (Some(sender), Some(secrets)) => {
                if let Err(why) = sender.sign_again(secrets, (&mut headers, &delivery.body), clock::wall_unix_ms()) {
                    return Ok(Fate::Waits(format!("it was not sent: {why}")));
                }
            }
            (Some(WebhookSender::GitHub) | None, _) => {}
            (Some(_), None) => {
                let why = anyhow!("the signatures of these events have a time, and expire: add --secret-file");
                return Err(CommandError::usage(why));
            }
        }
        headers.extend(header_map(&self.flags.headers)?);
        let (kept_path, query) = delivery.path.split_at(delivery.path.find('?').unwrap_or(delivery.path.len()));
        let target = [path.as_deref().unwrap_or(kept_path), query].concat();
        let method = Method::from_str(&delivery.method).map_err(anyhow::Error::new)?;
        let message = Message { method: &method, target: &target, headers: &headers, body: &delivery.body };
        let response = async { origin.connect(&self.tls).await?.send(message).await }.await;
        Ok(fate_of(&response.map_err(CommandError::unavailable)?))
    }
}

fn header_map(headers: &[v1::Header]) -> anyhow::Result<HeaderMap> {
    headers.iter().map(|one| Ok((HeaderName::from_str(&one.name)?, HeaderValue::from_bytes(&one.value)?))).collect()
}

fn fate_of(Response { status, headers, body, .. }: &Response) -> Fate {
    let problem = serde_json::from_slice::<serde_json::Value>(body).ok();
    let code = problem.as_ref().and_then(|problem| problem.get("code")?.as_str());
    let answered =
        format!("the receiver has answered {status}{}", code.map(|code| format!(" ({code:?})")).unwrap_or_default());
    match (status.is_success(), headers.get("idempotency-status").map(HeaderValue::as_bytes)) {
        (_, Some(b"released")) => Fate::Waits(format!("{answered}, and has done nothing")),
        (_, Some(b"kept" | b"unknown")) => Fate::Failed(format!("{answered}, and the key is held")),
        (true, Some(b"executed" | b"replayed" | b"unrecorded")) => Fate::Ran,
        (true, _) => Fate::Unprotected,
        (false, _) => Fate::Failed(answered),
    }
}

fn unprotected(key: &str, origin: &Origin) -> CommandError {
    anyhow!(
        "{origin} has accepted {key} without protection, so the event is still kept. If it has run, resolve its key as \
         executed. Then name the gateway or the middleware of this endpoint in --to"
    )
    .into()
}

impl FromStr for Receiver {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let uri = text.parse::<Uri>().ok().filter(|uri| uri.query().is_none());
        let uri = uri.ok_or("write a URL such as http://127.0.0.1:8080, without a query")?;
        Ok(Self { origin: Origin::of(&uri)?, path: Some(uri.path().to_owned()).filter(|path| path != "/") })
    }
}
