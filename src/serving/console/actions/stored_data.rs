//! Shows what the pages hide: the responses of a key or of a conflict, a checkpoint's data, and a kept delivery. Nothing is shown unless the
//! audit log has the request.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use holdfast_client::proto::v1;
use http::StatusCode;
use maud::{Html, html};

use super::conflicts::open_conflict;
use super::{Done, Form, Signer, audit};
use crate::base::humanize::shell_word;
use crate::rules::cluster_config::audit::AuditAction;
use crate::serving::api::error::ApiError;
use crate::serving::console::layout::Refusal;
use crate::serving::console::pages::lookup;
use crate::serving::console::visit::Visit;
use crate::serving::console::widgets::{facts, is_empty, name, time};

pub(super) fn form(visit: &Visit<'_>) -> Form {
    let (tenant, key, id) = (visit.params.get("tenant"), visit.params.get("key"), visit.params.get("id"));
    let named = [("Tenant", tenant), ("Key", key), ("Conflict", id)].into_iter().filter(|(_, value)| !value.is_empty());
    let explanation = html! {
        (facts(named.map(|(what, value)| (what, name(value)))))
        p { "Responses, checkpoints, paths and deliveries may contain the data of your users. The audit log will record that you saw them." }
    };
    let command = match id.is_empty() {
        true => format!("holdfast ctl key show {} {}", shell_word(tenant), shell_word(key)),
        false => "holdfast ctl conflicts --output json".to_owned(),
    };
    let subject = &["tenant", "key", "id"];
    Form { title: "Show stored data".to_owned(), explanation, subject, button: "Show it", command, ..Form::default() }
}

pub(super) async fn show(visit: &Visit<'_>, signer: Signer) -> Result<Done, Refusal> {
    let (target, body) = if visit.params.get("id").is_empty() {
        let (tenant, key) = (visit.params.get("tenant"), visit.params.get("key"));
        let record = lookup(visit, tenant, key).await?.record.ok_or(ApiError::KeyUnknown)?;
        let body = html! {
            @if !record.path.is_empty() {
                h2 { "Request" }
                (facts([("Key", name(key)), ("Path", name(&record.path)), ("Begun", time(record.began_at_unix_ms))]))
            }
            @if let Some(envelope) = &record.envelope { (response("Response", envelope)) }
            @if let Some(step) = &record.checkpoint { h2 { "Checkpoint " (name(&step.name)) } (data(&step.data)) }
            @if let Some(kept) = &record.delivery { (delivery(kept)) }
        };
        (format!("key {tenant}/{key}"), body)
    } else {
        let conflict = open_conflict(visit).await?;
        let body = html! {
            @if let Some(envelope) = &conflict.answer { (response("The response that retries get", envelope)) }
            @for envelope in &conflict.ran { (response("The response of the other attempt", envelope)) }
        };
        (format!("conflict {}", conflict.id), body)
    };
    audit(visit, &signer, AuditAction::ShowResponse, target).await?;
    let body = if is_empty(&body) {
        html! { p.empty { "Nothing is stored." } }
    } else {
        body
    };
    Ok(Done { status: StatusCode::OK, body })
}

fn response(title: &str, envelope: &v1::Envelope) -> Html {
    html! { h2 { (title) } (message(&format!("Status {}", envelope.status), &envelope.headers, &envelope.body)) }
}

fn delivery(v1::Request { method, path, headers, body, .. }: &v1::Request) -> Html {
    html! {
        h2 { "Kept delivery" }
        @if method.is_empty() { p.hint { "It was erased." } } @else { (message(&format!("{method} {path}"), headers, body)) }
    }
}

fn message(first_line: &str, headers: &[v1::Header], body: &[u8]) -> Html {
    html! {
        pre {
            (first_line)
            @for header in headers { "\n" (header.name) ": " (String::from_utf8_lossy(&header.value)) }
        }
        (data(body))
    }
}

fn data(bytes: &[u8]) -> Html {
    let is_printable = |text: &&str| text.chars().all(|character| !character.is_control() || character.is_whitespace());
    html! {
        @match std::str::from_utf8(bytes).ok().filter(is_printable) {
            Some("") => p.hint { "It has no content." },
            Some(text) => pre { (text) },
            None => { p.hint { "It is not text. In Base64:" } pre { (STANDARD.encode(bytes)) } }
        }
    }
}
