//! What an operator can do. Every action has a form that says what will happen, and asks for a name and a reason.
//!
//! The node checks, in this order: the right to act, that what the form showed still holds, the signature, and the word
//! that confirms what cannot be undone.

mod cluster;
mod conflicts;
mod erase;
mod resolve;
mod resolve_all;
mod stored_data;

use holdfast_client::proto::v1;
use http::StatusCode;
use maud::{Html, html};

pub(super) use self::resolve_all::LastRun;
use super::layout::{Page, Refusal};
use super::visit::{Visit, link};
use super::widgets::{Level, notice};
use crate::base::limits;
use crate::rules::cluster_config::audit::AuditAction;
use crate::serving::api::bulk_verdict::Selection;
use crate::serving::api::error::ApiError;
use crate::serving::api::{config, decode};

/// An action.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Action {
    Resolve,
    ResolveAll,
    TakeConflict,
    CloseConflict,
    MoveHome,
    TransferLeaders,
    AcceptClock,
    Erase,
    /// Changes nothing but the audit log.
    ShowResponse,
}

/// Each action with its path, and the section of the navigation that it belongs to.
const ACTIONS: [(Action, &str, &str); 9] = [
    (Action::Resolve, "resolve", "todo"),
    (Action::ResolveAll, "resolve-all", "todo"),
    (Action::TakeConflict, "take-conflict", "todo"),
    (Action::CloseConflict, "close-conflict", "todo"),
    (Action::MoveHome, "move-home", "regions"),
    (Action::TransferLeaders, "transfer-leaders", "nodes"),
    (Action::AcceptClock, "accept-clock", "nodes"),
    (Action::Erase, "erase", "keys"),
    (Action::ShowResponse, "show-response", "keys"),
];

/// The form of an action, for the present state of its subject.
#[derive(Default)]
struct Form {
    title: String,
    /// What holds now, and what will happen.
    explanation: Html,
    /// The parameters that name the subject.
    subject: &'static [&'static str],
    /// The state of the subject, as a text that changes when the explanation does.
    seen: String,
    /// Inputs besides name and reason.
    fields: Html,
    /// The word that has to be typed, if the action cannot be undone.
    confirmation: Option<&'static str>,
    button: &'static str,
    command: String,
    /// The keys that a verdict on many is about.
    keys: Selection,
}

/// The operator who signs an action.
struct Signer {
    /// As typed.
    name: String,
    /// With the authenticated caller as its actor.
    signature: v1::Signature,
}

/// The result of an action.
struct Done {
    status: StatusCode,
    body: Html,
}

impl Done {
    fn success(text: impl maud::ToHtml) -> Self {
        Self { status: StatusCode::OK, body: notice(Level::Good, text) }
    }
}

impl Action {
    /// The action at a path below the root.
    pub(super) fn at(path: &str) -> Option<Self> {
        ACTIONS.iter().find(|(_, known, _)| *known == path).map(|(action, ..)| *action)
    }

    /// Shows the form, or carries it out once it comes back filled in.
    pub(super) async fn respond(self, visit: &Visit<'_>, is_post: bool) -> Result<Page, Refusal> {
        if !visit.may_act() {
            let text = "Nothing was done. Actions need the setting console = \"act\", and with auth the role operator.";
            return Err(Refusal::new(StatusCode::FORBIDDEN, text));
        }
        let mut form = self.form(visit).await?;
        let (_, path, section) = ACTIONS.into_iter().find(|(action, ..)| *action == self).unwrap_or(ACTIONS[0]);
        let page = Page {
            section: Some(section),
            title: form.title.clone(),
            command: form.command.clone(),
            ..Page::default()
        };
        let Some(seen) = visit.params.all("seen").next().filter(|_| is_post) else {
            return Ok(Page { body: form.render(visit, path, section), ..page });
        };
        let keys = std::mem::take(&mut form.keys);
        let done = async {
            match (self == Self::ResolveAll).then(|| resolve_all::repeated(visit)).flatten() {
                Some(done) => Ok(done),
                None => self.run(visit, form.check(visit, seen)?, keys).await,
            }
        };
        Ok(match done.await {
            Ok(Done { status, body }) => {
                let body = html! { (body) p.buttons { a.button href=(way_back(visit, section)) { "Back" } } };
                Page { status, body, ..page }
            }
            Err(refusal) => {
                // The refusal may be due to a change since the form was made.
                let form = if refusal.status == StatusCode::CONFLICT { self.form(visit).await? } else { form };
                Page {
                    status: refusal.status,
                    body: html! { (refusal.notice()) (form.render(visit, path, section)) },
                    ..page
                }
            }
        })
    }

    async fn form(self, visit: &Visit<'_>) -> Result<Form, Refusal> {
        match self {
            Self::Resolve => resolve::form(visit).await,
            Self::ResolveAll => resolve_all::form(visit).await,
            Self::TakeConflict => conflicts::take_form(visit).await,
            Self::CloseConflict => conflicts::close_form(visit).await,
            Self::MoveHome => cluster::move_form(visit),
            Self::TransferLeaders => cluster::transfer_form(visit),
            Self::AcceptClock => cluster::clock_form(visit),
            Self::Erase => Ok(erase::form(visit)),
            Self::ShowResponse => Ok(stored_data::form(visit)),
        }
    }

    async fn run(self, visit: &Visit<'_>, signer: Signer, keys: Selection) -> Result<Done, Refusal> {
        match self {
            Self::Resolve => resolve::run(visit, signer).await,
            Self::ResolveAll => resolve_all::run(visit, signer, keys),
            Self::TakeConflict => conflicts::take(visit, signer).await,
            Self::CloseConflict => conflicts::close(visit, signer).await,
            Self::MoveHome => cluster::move_home(visit, signer).await,
            Self::TransferLeaders => cluster::transfer(visit, signer).await,
            Self::AcceptClock => cluster::accept_clock(visit, signer).await,
            Self::Erase => erase::run(visit, signer).await,
            Self::ShowResponse => stored_data::show(visit, signer).await,
        }
    }
}

impl Form {
    fn check(&self, visit: &Visit<'_>, seen: &str) -> Result<Signer, Refusal> {
        if seen != self.seen {
            let text = "Nothing was done: this has changed since you looked at it. Below is what holds now.";
            return Err(Refusal::new(StatusCode::CONFLICT, text));
        }
        let field = |name| visit.params.get(name).trim().to_owned();
        let (name, reason) = (decode::actor("name", field("name"))?, field("reason"));
        let mut signature = v1::Signature { actor: name.clone(), reason };
        visit.viewer.caller.attribute(&mut signature.actor);
        config::required_signature(Some(signature.clone()))?;
        if let Some(word) = self.confirmation.filter(|word| !field("confirm").eq_ignore_ascii_case(word)) {
            return Err(invalid(format!("Nothing was done. This cannot be undone: type {word} to confirm it.")));
        }
        Ok(Signer { name, signature })
    }

    fn render(&self, visit: &Visit<'_>, path: &str, section: &str) -> Html {
        let params = &visit.params;
        html! {
            div.explanation { (self.explanation) }
            form.fields method="post" action=(link(path, &[])) {
                input type="hidden" name="token" value=(visit.viewer.form_token);
                input type="hidden" name="seen" value=(self.seen);
                @for name in self.subject { @for value in params.all(name) { input type="hidden" name=(name) value=(value); } }
                (self.fields)
                label for="name" { "Your name" }
                input #name name="name" value=(params.get("name")) required maxlength=(limits::MAX_ACTOR_BYTES) autocomplete="name" dir="auto";
                label for="reason" { "Reason" }
                p.hint #reason_hint { "For the audit log: what you checked, or the number of a ticket." }
                input #reason name="reason" value=(params.get("reason")) required maxlength=(limits::MAX_REASON_BYTES) dir="auto"
                    aria-describedby="reason_hint";
                @if let Some(word) = self.confirmation {
                    label for="confirm" { "This cannot be undone. Type " code { (word) } " to confirm it." }
                    input #confirm name="confirm" required autocomplete="off" autocapitalize="off" spellcheck="false";
                }
                p.buttons { button.primary { (self.button) } a.button href=(way_back(visit, section)) { "Cancel" } }
            }
        }
    }
}

/// The page of the key that an action is about, or else that of its section.
fn way_back(visit: &Visit<'_>, section: &str) -> String {
    let (tenant, key) = (visit.params.get("tenant"), visit.params.get("key"));
    if tenant.is_empty() || key.is_empty() {
        return link(section, &[]);
    }
    link("keys", &[("tenant", tenant), ("key", key)])
}

/// One of several choices, none of which is preselected.
fn choice(visit: &Visit<'_>, name: &str, value: &str, text: impl maud::ToHtml) -> Html {
    html! {
        label.choice { input type="radio" name=(name) value=(value) required checked[visit.params.get(name) == value]; span { (text) } }
    }
}

fn invalid(text: impl Into<String>) -> Refusal {
    Refusal::new(StatusCode::BAD_REQUEST, text)
}

/// Writes an audit entry of a kind that only the console makes.
async fn audit(visit: &Visit<'_>, signer: &Signer, action: AuditAction, target: String) -> Result<(), ApiError> {
    let signature = config::required_signature(Some(signer.signature.clone()))?;
    config::write_audit_entry(&visit.console.services, signature, action, target).await
}

/// The result of an action that is done, whether or not it can be audited afterwards.
async fn audited(visit: &Visit<'_>, signer: &Signer, (action, target): (AuditAction, String), text: &str) -> Done {
    let mut done = Done::success(text);
    if let Err(error) = audit(visit, signer, action, target).await {
        tracing::warn!(%error, action = action.as_str(), "cannot write an action of the console to the audit log");
        done.body = html! { (done.body) (notice(Level::Warning, format!("The audit log may lack it: {error}."))) };
    }
    done
}
