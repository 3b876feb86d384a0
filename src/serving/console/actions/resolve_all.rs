//! Resolves all keys that match a filter. The run outlasts its page, and To do shows how far it is.

use std::hash::{DefaultHasher, Hash as _, Hasher as _};
use std::sync::{Arc, Mutex, PoisonError};

use futures_util::FutureExt as _;
use futures_util::future::BoxFuture;
use holdfast_client::proto::v1;
use http::StatusCode;
use maud::{Html, html};

use super::{Done, Form, Signer, invalid, resolve};
use crate::serving::api::bulk_verdict::{self, CallFailure, KeyCalls, Progress, Selection, Subject};
use crate::serving::api::config::default_deadline;
use crate::serving::api::error::ApiError;
use crate::serving::api::grpc::Services;
use crate::serving::api::{decode, queries};
use crate::serving::console::layout::Refusal;
use crate::serving::console::pages::key_list;
use crate::serving::console::visit::{Visit, link};
use crate::serving::console::widgets::Column::{Number, Text};
use crate::serving::console::widgets::{Level, count, facts, key_link, name, notice, sentence, table, time, user};

/// Begins the state of a form that has not counted all keys. The store's time of its count follows.
const AS_OF: &str = "as-of-";

/// The running or the last run on this node.
#[derive(Default)]
pub(in crate::serving::console) struct LastRun(Mutex<Option<Arc<Run>>>);

struct Run {
    /// What [`sent`] was for the form that has started it.
    sent: [String; 4],
    /// The report stays until the next run, and must not pass for that of a later incident.
    began_at_unix_ms: u64,
    template: v1::ResolveRequest,
    progress: Mutex<Progress>,
}

pub(super) async fn form(visit: &Visit<'_>) -> Result<Form, Refusal> {
    let filter = key_list::filter(visit)?;
    let (subject, flag) = match ["sagas", "with_failures"].map(|name| !visit.params.get(name).is_empty()) {
        [true, _] => (Subject::Sagas, " --sagas"),
        [false, true] => (Subject::WithFailures, " --with-failures"),
        [false, false] => (Subject::Held, ""),
    };
    let as_of_unix_ms = visit.params.get("seen").strip_prefix(AS_OF).and_then(|unix_ms| unix_ms.parse().ok());
    let selection = bulk_verdict::select(&visit.console.services, &filter, (subject, as_of_unix_ms), |_| ()).await;
    let selection = selection.map_err(|failure| match failure {
        CallFailure::Later(why) => Refusal::new(StatusCode::SERVICE_UNAVAILABLE, sentence(&why)),
        CallFailure::OfKey(why) | CallFailure::Fatal(why) => invalid(sentence(&why)),
    })?;
    let is_sent = visit.params.all("seen").next().is_some();
    if selection.keys.is_empty() && !is_sent {
        return Err(invalid(format!("No key matches. {}", String::from_iter(selection.notes()))));
    }
    let mut seen = DefaultHasher::new();
    (&filter.tenant, &selection.keys).hash(&mut seen);
    let shown = |(label, field)| (label, user(visit.params.get(field).trim()));
    let rows = selection.endpoints.iter().map(|(endpoint, keys)| [name(endpoint), count(*keys)]);
    let explanation = html! {
        p { "Matching: " strong { (selection.summary()) } ". " @for note in selection.notes() { (note) " " } (resolve::CAUTION) }
        (facts([("Tenant", "tenant"), ("Cause", "cause"), ("Begun since", "since"), ("Begun before", "until")].map(shown)))
        (table([Text("Endpoint"), Number("Keys")], rows, ""))
    };
    let endpoints = selection.endpoints.keys().map(|endpoint| (filter.tenant.as_str(), endpoint.as_str()));
    Ok(Form {
        title: "Resolve all that match".to_owned(),
        explanation,
        subject: &["tenant", "endpoint", "cause", "since", "until", "with_failures", "sagas"],
        seen: selection.as_of_unix_ms.map_or_else(|| seen.finish().to_string(), |unix_ms| format!("{AS_OF}{unix_ms}")),
        fields: resolve::verdict_fields(visit, selection.keys.len(), endpoints, None),
        confirmation: Some("resolve"),
        button: "Resolve",
        command: format!(
            "holdfast ctl key resolve-all {}{flag} (--not-executed | --executed-status STATUS) --reason TEXT",
            key_list::filter_flags(visit)
        ),
        keys: selection,
    })
}

/// Starts the run.
pub(super) fn run(visit: &Visit<'_>, signer: Signer, selection: Selection) -> Result<Done, Refusal> {
    if selection.keys.is_empty() {
        return Err(invalid("Nothing was done: no key matches."));
    }
    let (console, v1::Signature { actor, reason }) = (visit.console, signer.signature);
    let (tenant, verdict) = (visit.params.get("tenant").trim().to_owned(), Some(resolve::verdict(visit)?));
    let template = v1::ResolveRequest { tenant, verdict, actor, reason, ..v1::ResolveRequest::default() };
    let mut last = console.last_run.0.lock().unwrap_or_else(PoisonError::into_inner);
    if last.as_ref().is_some_and(|run| !bulk_verdict::lock(&run.progress).is_over()) {
        return Err(invalid("Nothing was done: this node is still resolving other keys. To do shows how far it is."));
    }
    let progress = Mutex::new(Progress::of(&selection));
    let (sent, services) = (sent(visit), console.services.clone());
    let run = Arc::new(Run { sent, began_at_unix_ms: visit.now_unix_ms, template, progress });
    let shared = Arc::clone(&run);
    let work = async move { bulk_verdict::apply(&services, &shared.template, selection, &shared.progress).await };
    console.pages.try_send(work.boxed()).map_err(|_| Refusal::busy())?;
    *last = Some(run);
    Ok(started())
}

/// The result of a form that is sent a second time, as by a double click or a reload. `None` for any other form, and after a
/// run that has stopped or has changed no key: the operator may repeat that with the same form.
pub(super) fn repeated(visit: &Visit<'_>) -> Option<Done> {
    let run = visit.console.last_run.0.lock().unwrap_or_else(PoisonError::into_inner).clone()?;
    let progress = bulk_verdict::lock(&run.progress).clone();
    let has_failed = progress.stopped.is_some() || progress.left == progress.total;
    let is_same = sent(visit) == run.sent && run.template.verdict == resolve::verdict(visit).ok();
    (is_same && !has_failed).then(started)
}

/// The state that a form has shown, who has sent it, and why.
fn sent(visit: &Visit<'_>) -> [String; 4] {
    let [seen, name, reason] = ["seen", "name", "reason"].map(|field| visit.params.get(field).trim().to_owned());
    let mut caller = String::new();
    visit.viewer.caller.attribute(&mut caller);
    [seen, name, reason, caller]
}

fn started() -> Done {
    Done::success(
        html! { "The verdict is being recorded. " a href=(link("todo", &[])) { "To do" } " shows how far that is." },
    )
}

impl LastRun {
    /// How far the run is, or how it has ended. Empty if there was none.
    pub(in crate::serving::console) fn report(&self) -> Html {
        let Some(run) = self.0.lock().unwrap_or_else(PoisonError::into_inner).clone() else { return Html::default() };
        let (progress, request) = (bulk_verdict::lock(&run.progress).clone(), &run.template);
        let (level, end) = match &progress.stopped {
            Some(why) => (Level::Urgent, format!(". The run has stopped, and can be repeated. {}", sentence(why))),
            None if !progress.is_over() => (Level::Neutral, " so far.".to_owned()),
            None => (if progress.left == 0 { Level::Good } else { Level::Warning }, ".".to_owned()),
        };
        let rows = progress.examples.iter().map(|(key, why)| [key_link(&request.tenant, key), user(&sentence(why))]);
        html! {
            (notice(level, html! { (time(run.began_at_unix_ms)) ": " (progress.summary()) (end) " The verdict is by " (user(&request.actor)) ": " (user(&request.reason)) }))
            @for note in &progress.notes { p.hint { (note) } }
            @if progress.left > 0 { (table([Text("Unchanged key"), Text("Why")], rows, "")) }
        }
    }
}

impl KeyCalls for Services {
    fn list(&self, request: v1::ListKeysRequest) -> BoxFuture<'_, Result<v1::ListKeysResponse, CallFailure>> {
        async { queries::list_keys(&self.router, request).await.map_err(failure) }.boxed()
    }

    fn resolve(&self, request: v1::ResolveRequest) -> BoxFuture<'_, Result<v1::ResolveResponse, CallFailure>> {
        async {
            let call = decode::resolve(request, self.max_envelope_body_bytes).map_err(failure)?;
            self.router.call(&call, default_deadline()).await.map_err(|error| failure(error.into()))
        }
        .boxed()
    }

    fn lookup(&self, request: v1::LookupRequest) -> BoxFuture<'_, Result<v1::LookupResponse, CallFailure>> {
        async move {
            let call = decode::lookup(&request).map_err(failure)?;
            self.router.call(&call, default_deadline()).await.map_err(|error| failure(error.into()))
        }
        .boxed()
    }
}

fn failure(error: ApiError) -> CallFailure {
    let facts = error.code().facts();
    CallFailure::of(facts.code, error.to_problem().detail, facts.retryable)
}
