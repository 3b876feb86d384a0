//! Resolves keys whose outcome is unknown. Each is a call of its own, with the grant that the operator saw, so each has its
//! own result and its own audit entry.

use futures_util::future::join_all;
use holdfast_client::proto::v1;
use holdfast_client::proto::v1::resolve_request::Verdict;
use holdfast_client::proto::v1::resolve_response::Outcome;
use http::StatusCode;
use maud::{Markup, html};

use super::{Done, Form, Signer, choice, invalid};
use crate::base::humanize::shell_word;
use crate::base::limits;
use crate::serving::api::config::default_deadline;
use crate::serving::api::decode;
use crate::serving::api::error::ApiError;
use crate::serving::console::layout::Refusal;
use crate::serving::console::pages::doubt;
use crate::serving::console::visit::Visit;
use crate::serving::console::widgets::Column::{Optional, Text};
use crate::serving::console::widgets::{
    Level, badge, counted, fencing, key_link, key_state, name, notice, table, user,
};

/// A key that the operator has selected.
struct Selected<'a> {
    tenant: &'a str,
    key: &'a str,
    fencing: v1::FencingToken,
}

fn selection<'a>(visit: &'a Visit<'_>) -> Result<Vec<Selected<'a>>, Refusal> {
    let parse = |value: &'a str| {
        let [token, tenant, key] = value.splitn(3, ' ').collect::<Vec<_>>().try_into().ok()?;
        let (epoch, sequence) = token.split_once('.')?;
        Some(Selected {
            tenant,
            key,
            fencing: v1::FencingToken { epoch: epoch.parse().ok()?, sequence: sequence.parse().ok()? },
        })
    };
    let keys: Option<Vec<_>> = visit.params.all("key").take(limits::CONSOLE_ROWS + 1).map(parse).collect();
    keys.filter(|keys| (1..=limits::CONSOLE_ROWS).contains(&keys.len()))
        .ok_or_else(|| invalid(format!("Select 1 to {} keys on the page To do.", limits::CONSOLE_ROWS)))
}

pub(super) async fn form(visit: &Visit<'_>) -> Result<Form, Refusal> {
    let (keys, params) = (selection(visit)?, &visit.params);
    let names: Vec<_> = keys.iter().map(|one| (one.tenant, one.key)).collect();
    let in_doubt = doubt::among(visit, &names).await;
    let backlog = visit.console.backlog.latest();
    let rows = keys.iter().map(|one| {
        let listed = backlog.oldest.iter().find(|(tenant, summary)| tenant.as_str() == one.tenant && summary.key == one.key);
        let summary = listed.map(|(_, summary)| summary);
        [
            key_link(one.tenant, one.key),
            name(one.tenant),
            html! { @if let Some(summary) = summary { (name(&summary.endpoint)) } },
            html! { @if let Some(step) = summary.and_then(|summary| summary.checkpoint_name.as_ref()) { (name(step)) } },
            html! { code { (fencing(Some(one.fencing))) } },
        ]
    });
    let explanation = html! {
        p {
            "Check with the target of the side effect first, such as the bank, and make sure that the attempt has stopped. "
            "If you record that a request did not run although it did, or still does, its retry runs it a second time. "
            "A key that has changed since you looked is left as it is."
        }
        (table([Text("Key"), Text("Tenant"), Optional("Endpoint"), Optional("Checkpoint"), Text("Grant")], rows, ""))
    };
    // A field that the operator has emptied stays empty when the form comes back.
    let or = |name, default| params.all(name).next().unwrap_or(default);
    let fields = html! {
        fieldset {
            legend { "What happened?" }
            @if in_doubt.is_empty() {
                (choice(visit, "verdict", "not-executed", html! { strong { "It did not run." } " The next retry will run it from the start: a checkpoint is removed." }))
            } @else {
                p.hint {
                    "In doubt: " @for listed in &in_doubt { (name(listed.key.key.as_str())) ". " }
                    "Such a key can only be resolved as executed until its region is back or declared lost, because its attempt may still run."
                }
            }
            (choice(visit, "verdict", "executed", html! {
                strong { "It ran." } " Every retry will get the response below" @if keys.len() > 1 { ", the same for all of these keys" } "."
            }))
            div.if-executed {
                label for="status" { "Status" }
                input #status name="status" type="number" min="100" max="599" value=(or("status", "200"));
                label for="content_type" { "Content type" }
                input #content_type name="content_type" value=(or("content_type", "application/json")) spellcheck="false";
                label for="body" { "Body" }
                textarea #body name="body" rows="4" spellcheck="false" { (params.get("body")) }
            }
        }
    };
    let subject = match keys.as_slice() {
        [one] => format!("{} {} --fencing {}", shell_word(one.tenant), shell_word(one.key), fencing(Some(one.fencing))),
        _ => "TENANT KEY".to_owned(),
    };
    let flags =
        if in_doubt.is_empty() { "(--not-executed | --executed-status STATUS)" } else { "--executed-status STATUS" };
    Ok(Form {
        title: format!("Resolve {}", counted(keys.len(), "key")),
        explanation,
        subject: &["key"],
        fields,
        confirmation: Some("resolve"),
        button: "Resolve",
        command: format!("holdfast ctl key resolve {subject} {flags} --reason TEXT"),
        ..Form::default()
    })
}

fn verdict(visit: &Visit<'_>) -> Result<Verdict, Refusal> {
    let params = &visit.params;
    match params.get("verdict") {
        "not-executed" => Ok(Verdict::NotExecuted(v1::NotExecuted {})),
        "executed" => {
            let status = params.get("status").parse().map_err(|_| invalid("Enter a status from 100 to 599."))?;
            let content_type = Some(params.get("content_type").trim()).filter(|text| !text.is_empty());
            let header = |text: &str| v1::Header { name: "content-type".to_owned(), value: text.to_owned().into() };
            // Browsers send every line end of a text area as CR LF.
            let body = params.get("body").replace("\r\n", "\n");
            if let Some(why) = content_type.and_then(|content_type| body_mismatch(status, content_type, &body)) {
                return Err(invalid(format!(
                    "Nothing was done. {why}, so callers could not read the response to any retry. Enter the body that \
                     the service would have sent, or change or empty the content type."
                )));
            }
            Ok(Verdict::Executed(v1::Envelope {
                status,
                headers: content_type.map(header).into_iter().collect(),
                body: body.into(),
            }))
        }
        _ => Err(invalid("Choose whether it ran.")),
    }
}

/// Why a body is not of its type. A verdict cannot be corrected, so every retry would get that body until the key expires.
fn body_mismatch(status: u32, content_type: &str, body: &str) -> Option<String> {
    // Callers read no body after these statuses.
    if body.is_empty() && matches!(status, 204 | 205 | 304) {
        return None;
    }
    let essence = content_type.split(';').next().unwrap_or_default().trim().to_ascii_lowercase();
    match essence.rsplit(['/', '+']).next() {
        Some("json" | "xml") if body.trim().is_empty() => Some(format!("An empty body is not {essence}")),
        Some("json") => {
            serde_json::from_str::<serde::de::IgnoredAny>(body).err().map(|why| format!("The body is not JSON ({why})"))
        }
        Some("xml") => (!body.trim_start().starts_with('<')).then(|| "The body is not XML".to_owned()),
        Some(_) | None => None,
    }
}

pub(super) async fn run(visit: &Visit<'_>, signer: Signer) -> Result<Done, Refusal> {
    let (keys, verdict, services) = (selection(visit)?, verdict(visit)?, &visit.console.services);
    let decoded = keys.iter().map(|one| {
        let v1::Signature { actor, reason } = signer.signature.clone();
        let (tenant, key, verdict) = (one.tenant.to_owned(), one.key.to_owned(), Some(verdict.clone()));
        let request = v1::ResolveRequest { tenant, key, fencing: Some(one.fencing), verdict, actor, reason };
        decode::resolve(request, services.max_envelope_body_bytes)
    });
    let calls = decoded.collect::<Result<Vec<_>, _>>()?;
    let answers = join_all(calls.iter().map(|call| services.router.call(call, default_deadline()))).await;
    let results: Vec<_> = answers.into_iter().map(|answer| KeyResult::of(answer.map_err(ApiError::from))).collect();
    let mut rows = Vec::new();
    for (one, result) in keys.iter().zip(&results) {
        if result.status == StatusCode::OK {
            visit.console.backlog.remove(one.tenant, one.key);
        }
        rows.push([key_link(one.tenant, one.key), name(one.tenant), result.text.clone()]);
    }
    let body = html! { (summary(&results)) (table([Text("Key"), Text("Tenant"), Text("Result")], rows, "")) };
    Ok(Done { status: results.iter().map(|result| result.status).max().unwrap_or_default(), body })
}

/// What became of the call for one key.
struct KeyResult {
    status: StatusCode,
    /// The call got no outcome, so the key may be resolved all the same.
    is_unknown: bool,
    text: Markup,
}

impl KeyResult {
    fn of(answer: Result<v1::ResolveResponse, ApiError>) -> Self {
        let now = |state| {
            let (word, meaning) = key_state(state);
            html! { div { "It is now " (word) ". " (meaning) } }
        };
        let outcome = answer.and_then(|response| response.outcome.ok_or(ApiError::ResponseIncomplete));
        let is_unknown = outcome.as_ref().is_err_and(|error| !error.to_problem().definite);
        let (status, text) = match outcome.map_err(Refusal::from) {
            Ok(Outcome::Resolved(resolved)) => {
                (StatusCode::OK, html! { (badge(Level::Good, "resolved")) (now(resolved.state())) })
            }
            Ok(Outcome::StaleToken(stale)) => {
                let text = html! { (badge(Level::Warning, "not changed")) " It was resolved, completed or granted again since you looked." };
                (StatusCode::CONFLICT, html! { (text) (now(stale.state())) })
            }
            Err(refusal) => {
                let word = if is_unknown { "may be resolved" } else { "failed" };
                (refusal.status, html! { (badge(Level::Urgent, word)) " " (user(&refusal.text)) })
            }
        };
        Self { status, is_unknown, text }
    }
}

fn summary(results: &[KeyResult]) -> Markup {
    let resolved = results.iter().filter(|result| result.status == StatusCode::OK).count();
    let (unknown, all) = (results.iter().filter(|result| result.is_unknown).count(), counted(results.len(), "key"));
    match unknown {
        0 if resolved == results.len() => notice(Level::Good, format!("Resolved {all}.")),
        0 => notice(Level::Urgent, format!("Resolved {resolved} of {all}.")),
        _ => notice(Level::Urgent, format!("Resolved at least {resolved} of {all}: {unknown} more may be resolved.")),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::region::failure::{Cause, Failure};

    #[test]
    fn a_call_without_an_outcome_is_not_shown_as_failed() {
        let shown = |failure: Failure| {
            let result = KeyResult::of(Err(failure.into()));
            format!("{} {}", result.text.0, summary(std::slice::from_ref(&result)).0)
        };
        let unknown = shown(Cause::NotReplicated.indefinite());
        assert!(!unknown.contains("failed") && unknown.contains("at least 0 of 1 key: 1 more may"), "{unknown}");
        let refused = shown(Cause::NotReplicated.definite());
        assert!(refused.contains("failed") && refused.contains("Resolved 0 of 1 key."), "{refused}");
    }
}
