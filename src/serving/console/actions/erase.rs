//! Erases the responses and checkpoints of a key, a scope or a tenant.

use holdfast_client::proto::v1;
use holdfast_client::proto::v1::erase_request::Keys;
use http::StatusCode;
use maud::html;

use super::{Done, Form, Signer, choice, invalid};
use crate::base::humanize::shell_word;
use crate::serving::api::protection;
use crate::serving::console::layout::Refusal;
use crate::serving::console::visit::Visit;
use crate::serving::console::widgets::{Level, facts, name, notice};

pub(super) fn form(visit: &Visit<'_>) -> Form {
    let (tenant, key) = (visit.params.get("tenant"), visit.params.get("key"));
    let named = [("Tenant", tenant), ("Key", key)].into_iter().filter(|(_, value)| !value.is_empty());
    let explanation = html! {
        (facts(named.map(|(what, value)| (what, name(value)))))
        p {
            "Responses, checkpoints, paths and kept deliveries that are stored so far will be erased in all regions. Records stay until their "
            "retention ends, so a retry is not executed: it gets " code { "replay-unavailable" } "."
        }
    };
    let fields = html! {
        @if key.is_empty() {
            fieldset {
                legend { "Erase those of" }
                (choice(visit, "keys", "scope", "the scope below"))
                (choice(visit, "keys", "all", "all keys of the tenant"))
            }
            label for="scope" { "Scope" }
            input #scope name="scope" value=(visit.params.get("scope")) autocomplete="off" spellcheck="false" dir="auto";
        }
    };
    let selection = if key.is_empty() { "--scope SCOPE".to_owned() } else { format!("--key {}", shell_word(key)) };
    Form {
        title: "Erase stored data".to_owned(),
        explanation,
        subject: &["tenant", "key"],
        seen: String::new(),
        fields,
        confirmation: Some("erase"),
        button: "Erase it",
        command: format!("holdfast ctl data erase {} {selection} --reason TEXT", shell_word(tenant)),
        ..Form::default()
    }
}

pub(super) async fn run(visit: &Visit<'_>, signer: Signer) -> Result<Done, Refusal> {
    let keys = match ["key", "keys", "scope"].map(|name| visit.params.get(name).trim()) {
        ["", "all", ""] => Keys::AllKeys(true),
        ["", "scope", scope] => Keys::Scope(scope.to_owned()),
        ["", _, _] => return Err(invalid("Nothing was done. Choose a scope, or all keys without one.")),
        [key, _, _] => Keys::Key(key.to_owned()),
    };
    let (signature, tenant) = (Some(signer.signature), visit.params.get("tenant").trim().to_owned());
    let erased =
        protection::erase(&visit.console.services, v1::EraseRequest { signature, tenant, keys: Some(keys) }).await?;
    let subject = name(&erased.subject);
    let body = match erased.found {
        true => notice(
            Level::Good,
            html! {
                "Erased: " (subject) ". " code { "holdfast ctl data status" } " shows when the bytes have left all files. "
                "So that no restore undoes it, make a backup now, or save the output of "
                code { "holdfast ctl data erasures" } "."
            },
        ),
        false => notice(
            Level::Warning,
            html! {
                "This node has no record of " (subject) ": check the names. The erasure is requested all the same."
            },
        ),
    };
    Ok(Done { status: StatusCode::OK, body })
}
