//! Resolves keys whose outcome is unknown, or corrects their outcome. Each is a call of its own, with the grant that the operator saw, so each has its
//! own result and its own audit entry.

use futures_util::future::join_all;
use holdfast_client::proto::v1;
use holdfast_client::proto::v1::resolve_request::Verdict;
use holdfast_client::proto::v1::resolve_response::Outcome;
use http::StatusCode;
use maud::{Html, html};

use super::{Done, Form, Signer, choice, invalid};
use crate::base::humanize::shell_word;
use crate::base::ids::RecordKey;
use crate::base::limits;
use crate::rules::policy::response_filter::ResponseFilter;
use crate::serving::api::bulk_verdict::has_verdict;
use crate::serving::api::config::default_deadline;
use crate::serving::api::decode;
use crate::serving::api::error::ApiError;
use crate::serving::console::layout::Refusal;
use crate::serving::console::pages::{doubt, lookup, meaning};
use crate::serving::console::visit::Visit;
use crate::serving::console::widgets::Column::{Optional, Text};
use crate::serving::console::widgets::{
    Level, badge, counted, fencing, key_link, key_state, name, notice, table, user,
};

pub(super) const CAUTION: &str = "Check with the target of the side effect first, such as the bank, and make sure that the \
    attempt has stopped. If you record that a request did not run although it did, or still does, its retry runs it a \
    second time. A key that has changed since you looked is left as it is.";

/// A key that the operator has selected.
struct Selected<'a> {
    tenant: &'a str,
    key: &'a str,
    fencing: v1::FencingToken,
    /// Of the outcome to correct.
    revision: Option<u32>,
}

fn selection<'a>(visit: &'a Visit<'_>) -> Result<Vec<Selected<'a>>, Refusal> {
    let parse = |value: &'a str| {
        let [token, tenant, key] = value.splitn(3, ' ').collect::<Vec<_>>().try_into().ok()?;
        let (token, revision) =
            token.split_once('@').map_or((token, None), |(token, revision)| (token, Some(revision)));
        let (epoch, sequence) = token.split_once('.')?;
        Some(Selected {
            revision: revision.map(str::parse).transpose().ok()?,
            tenant,
            key,
            fencing: v1::FencingToken { epoch: epoch.parse().ok()?, sequence: sequence.parse().ok()? },
        })
    };
    let keys: Option<Vec<_>> = visit.params.all("key").take(limits::CONSOLE_ROWS + 1).map(parse).collect();
    keys.filter(|keys| (1..=limits::CONSOLE_ROWS).contains(&keys.len()))
        .ok_or_else(|| invalid(format!("Select 1 to {} keys in the list.", limits::CONSOLE_ROWS)))
}

pub(super) async fn form(visit: &Visit<'_>) -> Result<Form, Refusal> {
    let keys = selection(visit)?;
    let names: Vec<_> = keys.iter().map(|one| (one.tenant, one.key)).collect();
    let in_doubt = doubt::among(visit, &names).await;
    let named = keys
        .iter()
        .map(|one| decode::lookup(&v1::LookupRequest { tenant: one.tenant.to_owned(), key: one.key.to_owned() }));
    let named: Vec<RecordKey> = named.map(|call| call.map(|call| call.0)).collect::<Result<_, _>>()?;
    let summaries = visit.region.key_queries().summarize(named, default_deadline()).await.unwrap_or_default();
    let summary_of = |one: &Selected<'_>| summaries.iter().find(|summary| summary.key == one.key);
    let rows = keys.iter().map(|one| {
        let summary = summary_of(one);
        [
            key_link(one.tenant, one.key),
            name(one.tenant),
            html! { @if let Some(summary) = summary { (name(&summary.endpoint)) } },
            user(summary.and_then(|summary| summary.cause.as_deref()).unwrap_or_default()),
            html! { @if let Some(step) = summary.and_then(|summary| summary.checkpoint_name.as_ref()) { (name(step)) } },
            html! { code { (fencing(Some(one.fencing))) } },
        ]
    });
    let is_correction = keys.iter().any(|one| one.revision.is_some());
    let columns =
        [Text("Key"), Text("Tenant"), Optional("Endpoint"), Optional("Cause"), Optional("Checkpoint"), Text("Grant")];
    let explanation = html! {
        p { @if is_correction { "This replaces a stored failure or an earlier verdict, which callers may have received. " } (CAUTION) }
        (table(columns, rows, ""))
    };
    let doubt = (!in_doubt.is_empty()).then(|| html! {
        "In doubt: " @for listed in &in_doubt { (name(listed.key.key.as_str())) ". " }
        "Such a key can only be resolved as executed until its region is back or declared lost, because its attempt may still run."
    });
    let endpoints = keys.iter().filter_map(|one| Some((one.tenant, summary_of(one)?.endpoint.as_str())));
    let fields = verdict_fields(visit, keys.len(), endpoints, doubt);
    let correct = if is_correction { " --correct" } else { "" };
    let subject = match keys.as_slice() {
        [one] => format!("{} {} --fencing {}", shell_word(one.tenant), shell_word(one.key), fencing(Some(one.fencing))),
        _ => "TENANT KEY".to_owned(),
    };
    let flags =
        if in_doubt.is_empty() { "(--not-executed | --executed-status STATUS)" } else { "--executed-status STATUS" };
    Ok(Form {
        title: format!("{} {}", if is_correction { "Correct" } else { "Resolve" }, counted(keys.len(), "key")),
        explanation,
        subject: &["key"],
        fields,
        confirmation: Some("resolve"),
        button: "Resolve",
        command: format!("holdfast ctl key resolve {subject}{correct} {flags} --reason TEXT"),
        ..Form::default()
    })
}

/// The inputs of a verdict on so many keys of these tenants and endpoints. `doubt` says why they cannot be released.
pub(super) fn verdict_fields<'a>(
    visit: &Visit<'_>,
    keys: usize,
    endpoints: impl Iterator<Item = (&'a str, &'a str)>,
    doubt: Option<Html>,
) -> Html {
    let filters: Vec<_> = endpoints.filter_map(|(tenant, endpoint)| response_filter(visit, tenant, endpoint)).collect();
    // A field that the operator has emptied stays empty when the form comes back.
    let or = |name, default| visit.params.all(name).next().unwrap_or(default);
    html! {
        fieldset {
            legend { "What happened?" }
            @if let Some(doubt) = doubt { p.hint { (doubt) } } @else {
                (choice(visit, "verdict", "not-executed", html! { strong { "It did not run." } " The next retry will run it from the start: a checkpoint is removed." }))
            }
            (choice(visit, "verdict", "executed", html! {
                strong { "It ran." }
                @if filters.iter().any(|filter| filter.outcome_only) {
                    " The policy stores only the status, so retries will get 409 replay-unavailable with the status below."
                } @else {
                    " Every retry will get the response below" @if keys > 1 { ", the same for all of these keys" } "."
                    @if filters.iter().any(|filter| filter.may_withhold()) {
                        " The policy leaves members out of it. If the body is not JSON, retries will get 409 replay-unavailable."
                    }
                }
            }))
            div.if-executed {
                label for="status" { "Status" }
                // The node checks it. A browser would refuse to send the form, without a word, while this field is hidden.
                input #status name="status" inputmode="numeric" size="3" value=(or("status", "200"));
                label for="content_type" { "Content type" }
                input #content_type name="content_type" value=(or("content_type", "application/json")) spellcheck="false";
                label for="body" { "Body" }
                textarea #body name="body" rows="4" spellcheck="false" { (visit.params.get("body")) }
            }
        }
    }
}

pub(super) fn verdict(visit: &Visit<'_>) -> Result<Verdict, Refusal> {
    let params = &visit.params;
    match params.get("verdict") {
        "not-executed" => Ok(Verdict::NotExecuted(v1::NotExecuted {})),
        "executed" => {
            let status = params.get("status").trim().parse().ok().filter(|status| (200..600).contains(status));
            let status = status.ok_or_else(|| invalid("Nothing was done. Enter a status from 200 to 599."))?;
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

/// Why a body is not of its type. Every retry would get that body, and its caller may not retry again.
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
    let requests = Vec::from_iter(keys.iter().map(|one| {
        let v1::Signature { actor, reason } = signer.signature.clone();
        let (tenant, key, verdict) = (one.tenant.to_owned(), one.key.to_owned(), Some(verdict.clone()));
        v1::ResolveRequest { tenant, key, fencing: Some(one.fencing), verdict, actor, reason, corrects: one.revision }
    }));
    let decoded = requests.iter().map(|request| decode::resolve(request.clone(), services.max_envelope_body_bytes));
    let calls = decoded.collect::<Result<Vec<_>, _>>()?;
    let results = join_all(calls.iter().zip(&requests).map(|(call, request)| async move {
        let answer = services.router.call(call, default_deadline()).await.map_err(ApiError::from);
        let found = if answer.is_ok() { lookup(visit, &request.tenant, &request.key).await.ok() } else { None };
        let record = found.and_then(|found| found.record);
        let is_resend = record.as_ref().is_some_and(|record| is_recorded(visit, record, request));
        KeyResult::of(answer, request, record.as_ref(), is_resend)
    }));
    let results = results.await;
    let rows = keys
        .iter()
        .zip(&results)
        .map(|(one, result)| [key_link(one.tenant, one.key), name(one.tenant), result.text.clone()]);
    let body = html! { (summary(&results)) (table([Text("Key"), Text("Tenant"), Text("Result")], rows, "")) };
    Ok(Done { status: results.iter().map(|result| result.status).max().unwrap_or_default(), body })
}

fn response_filter(visit: &Visit<'_>, tenant: &str, endpoint: &str) -> Option<ResponseFilter> {
    let (tenant, endpoint) = (decode::tenant(tenant).ok()?, decode::endpoint(endpoint).ok()?);
    let (contract, ..) = visit.region.config().contract(&tenant, &endpoint).ok()?;
    Some(contract.response_filter)
}

/// Whether a record has the verdict of a request, with its response. An operator who goes back in the browser and edits the
/// response must not be told that it is stored.
fn is_recorded(visit: &Visit<'_>, record: &v1::Record, request: &v1::ResolveRequest) -> bool {
    let has_response = match (&request.verdict, &record.envelope) {
        (Some(Verdict::Executed(sent)), Some(stored)) => {
            let filter = response_filter(visit, &request.tenant, &record.endpoint).unwrap_or_default();
            let content_type = |of: &v1::Envelope| {
                of.headers.iter().find(|one| one.name == "content-type").map(|one| one.value.clone())
            };
            let is_same = sent.body == stored.body && content_type(sent) == content_type(stored);
            sent.status == stored.status && (is_same || filter.may_withhold())
        }
        (Some(Verdict::Executed(_) | Verdict::NotExecuted(_)) | None, _) => true,
    };
    has_response && has_verdict(record, request)
}

/// What became of the call for one key.
struct KeyResult {
    status: StatusCode,
    /// The call got no outcome, so the key may be resolved all the same.
    is_unknown: bool,
    text: Html,
}

impl KeyResult {
    /// `record` was read after the call. `is_resend`: it has the verdict of `request`.
    fn of(
        answer: Result<v1::ResolveResponse, ApiError>,
        request: &v1::ResolveRequest,
        record: Option<&v1::Record>,
        is_resend: bool,
    ) -> Self {
        let now = |state| {
            let (word, meaning) =
                record.map_or_else(|| key_state(state), |record| (key_state(record.state()).0, meaning(record)));
            html! { div { "It is now " (word) ". " (meaning) } }
        };
        let outcome = answer.and_then(|response| response.outcome.ok_or(ApiError::ResponseIncomplete));
        let is_unknown = outcome.as_ref().is_err_and(|error| !error.to_problem().definite);
        let (status, text) = match outcome.map_err(Refusal::from) {
            Ok(Outcome::Resolved(resolved)) => {
                (StatusCode::OK, html! { (badge(Level::Good, "resolved")) (now(resolved.state())) })
            }
            // A double click or a reload has sent the form again.
            Ok(Outcome::StaleToken(stale)) if is_resend => {
                let text = html! { (badge(Level::Good, "resolved")) " It had this verdict already, with your name and reason." };
                (StatusCode::OK, html! { (text) (now(stale.state())) })
            }
            Ok(Outcome::StaleToken(stale)) => {
                let is_unchanged =
                    request.corrects.is_some() && record.is_some_and(|now| now.revision == request.corrects);
                let why = match is_unchanged {
                    true => {
                        "It has this verdict already, or an attempt has reported a response or may still run: see its history."
                    }
                    false => "It was resolved, completed or granted again since you looked.",
                };
                let text = html! { (badge(Level::Warning, "not changed")) " " (why) };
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

fn summary(results: &[KeyResult]) -> Html {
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
            let result = KeyResult::of(Err(failure.into()), &v1::ResolveRequest::default(), None, false);
            html! { (result.text) " " (summary(std::slice::from_ref(&result))) }.into_string()
        };
        let unknown = shown(Cause::NotReplicated.indefinite());
        assert!(!unknown.contains("failed") && unknown.contains("at least 0 of 1 key: 1 more may"), "{unknown}");
        let refused = shown(Cause::NotReplicated.definite());
        assert!(refused.contains("failed") && refused.contains("Resolved 0 of 1 key."), "{refused}");
    }
}
