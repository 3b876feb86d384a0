//! Takes and closes a conflict. The typed name is that of the worker, as in `holdfast ctl conflict`.

use holdfast_client::proto::v1;
use http::StatusCode;
use maud::{Html, html};

use super::{Done, Form, Signer, audited, choice, invalid};
use crate::rules::cluster_config::audit::AuditAction;
use crate::serving::api::conflicts;
use crate::serving::console::layout::Refusal;
use crate::serving::console::visit::{Visit, link};
use crate::serving::console::widgets::{cell, facts, fencing, key_link, listed, name, time, user};

/// The conflict that the request names, if it is still open.
pub(super) async fn open_conflict(visit: &Visit<'_>) -> Result<v1::Conflict, Refusal> {
    let id = conflicts::parse_conflict_id(visit.params.get("id"))?;
    let found = visit.read(move |region| conflicts::find_open(region, id)).await?;
    found.ok_or_else(|| {
        Refusal::new(StatusCode::CONFLICT, "Nothing was done: this conflict is closed or withdrawn by now.")
    })
}

/// The parts that both forms have. `seen` ends with the worker.
fn form(conflict: &v1::Conflict, consequence: Html) -> Form {
    let v1::Conflict { id, tenant, key, endpoint, ran, answer, worker, .. } = conflict;
    let statuses = |responses: &[v1::Envelope]| listed(responses.iter().map(|response| response.status));
    let second = html! {
        @if ran.is_empty() { "It is unknown whether it ran." } @else { "It ran, with status " (statuses(ran)) "." }
        @if conflict.fencing.is_some() { " Its fencing token is " code { (fencing(conflict.fencing)) } "." }
    };
    let explanation = html! {
        (facts([
            ("Key", key_link(tenant, key)),
            ("Tenant", name(tenant)),
            ("Endpoint", name(endpoint)),
            ("Found", time(conflict.found_at_unix_ms)),
            ("Retries get", html! { @if let Some(answer) = answer { "status " (answer.status) } @else { "no response yet" } }),
            ("The other attempt", second),
            ("Responses", html! { a href=(link("show-response", &[("id", id)])) { "Show stored data" } }),
            ("Taken by", if worker.is_empty() { cell("not taken") } else { user(worker) }),
            ("Conflict", name(id)),
        ]))
        p { (consequence) }
    };
    Form { explanation, subject: &["id"], seen: format!("{} {worker}", ran.len()), ..Form::default() }
}

pub(super) async fn take_form(visit: &Visit<'_>) -> Result<Form, Refusal> {
    let conflict = open_conflict(visit).await?;
    let consequence = html! {
        "The conflict will be yours" @if !conflict.worker.is_empty() { ", in place of " (user(&conflict.worker)) }
        ", so that no other operator undoes the same effect. Only your name can close it then."
    };
    let command = format!("holdfast ctl conflict take {} --actor NAME", conflict.id);
    Ok(Form { title: "Take a conflict".to_owned(), button: "Take it", command, ..form(&conflict, consequence) })
}

pub(super) async fn take(visit: &Visit<'_>, signer: Signer) -> Result<Done, Refusal> {
    let (id, worker) = (visit.params.get("id").to_owned(), signer.name.clone());
    let instead_of = visit.params.get("seen").split_once(' ').unwrap_or_default().1.to_owned();
    let request = v1::TakeConflictRequest { id: id.clone(), worker, instead_of };
    conflicts::take(&visit.console.services.router, &visit.viewer.caller, request).await?;
    let text = "The conflict is yours. Undo the second effect, with the conflict's name as the idempotency key. Then close it.";
    Ok(audited(visit, &signer, (AuditAction::TakeConflict, format!("conflict {id}")), text).await)
}

pub(super) async fn close_form(visit: &Visit<'_>) -> Result<Form, Refusal> {
    let conflict = open_conflict(visit).await?;
    let consequence = html! {
        "The conflict will leave the list. Closing undoes nothing: two charges remain two charges."
        @if !conflict.worker.is_empty() { " Only " (user(&conflict.worker)) " can close it." }
    };
    let fields = html! {
        fieldset {
            legend { "What became of the second effect?" }
            (choice(visit, "verdict", "compensated", html! { strong { "It was undone," } " for example by a refund." }))
            (choice(visit, "verdict", "not-needed", html! { strong { "There was none." } }))
        }
    };
    Ok(Form {
        title: "Close a conflict".to_owned(),
        fields,
        confirmation: Some("close"),
        button: "Close it",
        command: format!("holdfast ctl conflict close {} (--compensated | --not-needed) --reason TEXT", conflict.id),
        ..form(&conflict, consequence)
    })
}

pub(super) async fn close(visit: &Visit<'_>, signer: Signer) -> Result<Done, Refusal> {
    let (id, verdict) = (visit.params.get("id").to_owned(), visit.params.get("verdict"));
    if !["compensated", "not-needed"].contains(&verdict) {
        return Err(invalid("Choose what became of the second effect."));
    }
    let signature = Some(v1::Signature { actor: signer.name.clone(), reason: signer.signature.reason.clone() });
    let request = v1::CloseConflictRequest { id: id.clone(), compensated: verdict == "compensated", signature };
    conflicts::close(&visit.console.services.router, &visit.viewer.caller, request).await?;
    let entry = (AuditAction::CloseConflict, format!("conflict {id}, {verdict}"));
    Ok(audited(visit, &signer, entry, "The conflict is closed.").await)
}
