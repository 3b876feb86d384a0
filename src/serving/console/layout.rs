//! The frame of every page: navigation, the node that answered, the age of the figures, the command that shows the same.

use axum::response::{self, IntoResponse as _, Response};
use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use http::{HeaderMap, HeaderName, HeaderValue, StatusCode, header};
use maud::{DOCTYPE, Html, html};

use super::visit::{Visit, link};
use super::widgets::{Level, notice, sentence, time, user};
use crate::base::clock;
use crate::base::ids::Digest;
use crate::serving::api::error::ApiError;

/// Request header with which the script asks for the changing part only.
const LIVE: HeaderName = HeaderName::from_static("holdfast-live");
/// Response header with the age of the figures, in milliseconds.
const AGE: HeaderName = HeaderName::from_static("holdfast-age");

/// The pages of the navigation, by path and name.
const SECTIONS: [(&str, &str); 10] = [
    ("", "Now"),
    ("todo", "To do"),
    ("nodes", "Nodes"),
    ("regions", "Regions"),
    ("endpoints", "Endpoints"),
    ("keys", "Keys"),
    ("tenants", "Tenants"),
    ("policies", "Policies"),
    ("governance", "Governance"),
    ("audit", "Audit"),
];

/// A page without its frame.
#[derive(Default)]
pub(super) struct Page {
    pub(super) status: StatusCode,
    /// The path of the entry of the navigation that it belongs to.
    pub(super) section: Option<&'static str>,
    pub(super) title: String,
    /// The question that it answers.
    pub(super) question: &'static str,
    /// The command that shows or does the same.
    pub(super) command: String,
    /// When its figures were read, in milliseconds since the Unix epoch. `None` if it has none, and does not change.
    pub(super) read_at: Option<u64>,
    /// What stands above the changing part, such as a form.
    pub(super) controls: Html,
    pub(super) body: Html,
    /// The file that is sent in place of the page.
    pub(super) download: Option<Download>,
}

/// A file that the browser saves.
pub(super) struct Download {
    pub(super) file_name: String,
    pub(super) media_type: &'static str,
    pub(super) text: String,
}

impl Page {
    /// A page of the navigation.
    pub(super) fn of_section(path: &'static str, question: &'static str, command: String, read_at: u64) -> Self {
        let title = SECTIONS.iter().find(|(section, _)| *section == path).map_or("", |(_, name)| name).to_owned();
        Self { section: Some(path), title, question, command, read_at: Some(read_at), ..Self::default() }
    }

    /// The whole page, or its changing part if the script asks for that.
    pub(super) fn respond(self, visit: &Visit<'_>, request: &HeaderMap) -> Response {
        if let Some(Download { file_name, media_type, text }) = self.download {
            let disposition = format!("attachment; filename=\"{file_name}\"");
            return ([(header::CONTENT_TYPE, media_type), (header::CONTENT_DISPOSITION, &disposition)], text)
                .into_response();
        }
        let age_ms = self.read_at.map(|read_at| clock::wall_unix_ms().saturating_sub(read_at));
        let tag = format!("\"{}\"", URL_SAFE_NO_PAD.encode(Digest::of(self.body.clone().into_string().as_bytes()).0));
        let Some(age_ms) = age_ms.filter(|_| request.contains_key(LIVE)) else {
            return (self.status, response::Html(self.framed(visit, age_ms, &tag).into_string())).into_response();
        };
        let is_unchanged = request.get(header::IF_NONE_MATCH).is_some_and(|known| *known == tag);
        let headers = [(header::ETAG, tag), (AGE, age_ms.to_string()), (header::VARY, LIVE.to_string())];
        match is_unchanged {
            true => (StatusCode::NOT_MODIFIED, headers).into_response(),
            false => (self.status, headers, response::Html(self.body.into_string())).into_response(),
        }
    }

    fn framed(&self, visit: &Visit<'_>, age_ms: Option<u64>, tag: &str) -> Html {
        let (region, viewer) = (visit.region, &visit.viewer);
        let sections = SECTIONS.iter().filter(|(path, _)| *path != "regions" || !region.is_single_region());
        let header = html! {
            nav aria-label="Pages" {
                @for (path, name) in sections {
                    a href=(link(path, &[])) aria-current=[(self.section == Some(*path)).then_some("page")] { (name) }
                }
            }
            div.viewer {
                @if let Some(name) = viewer.caller.name() { span { (user(name)) } }
                @if !visit.may_act() { span.tag { "read only" } }
                @if viewer.has_session {
                    form method="post" action="/console/logout" {
                        input type="hidden" name="token" value=(viewer.form_token);
                        button { "Log out" }
                    }
                }
            }
        };
        let cluster_id = &visit.console.services.cluster.peers().facts().cluster_id;
        let is_generated = uuid::Uuid::try_parse(cluster_id).is_ok();
        let main = html! {
            div.title {
                div {
                    h1 { (user(&self.title)) }
                    @if !self.question.is_empty() { p.question { (self.question) } }
                }
                div.source {
                    p { "Node " (region.node_id()) " in " (region.name()) @if !is_generated { ", cluster " (cluster_id) } }
                    @if let (Some(read_at), Some(age_ms)) = (self.read_at, age_ms) {
                        p #age data-ms=(age_ms) { "Figures of " (time(read_at)) }
                        label #refresh hidden {
                            "Refresh "
                            select {
                                option value="5" { "every 5 s" }
                                option value="15" { "every 15 s" }
                                option value="60" { "every 60 s" }
                                option value="0" { "paused" }
                            }
                        }
                    }
                }
            }
            div #stale role="alert" {}
            (self.controls)
            div #live data-tag=(tag) { (self.body) }
            @if !self.command.is_empty() { p.command { "In a terminal: " code { (self.command) } } }
        };
        document(&self.title, &header, &main)
    }
}

/// Why a request gets no page of its own.
#[derive(Debug)]
pub(super) struct Refusal {
    pub(super) status: StatusCode,
    pub(super) text: String,
}

impl Refusal {
    pub(super) fn new(status: StatusCode, text: impl Into<String>) -> Self {
        Self { status, text: text.into() }
    }

    pub(super) fn busy() -> Self {
        Self::new(StatusCode::SERVICE_UNAVAILABLE, "This node is making too many pages at once. Try again in a moment.")
    }

    pub(super) fn notice(&self) -> Html {
        notice(Level::Urgent, user(&self.text))
    }

    /// A page with the navigation, for a viewer that was admitted.
    pub(super) fn into_page(self) -> Page {
        Page { status: self.status, title: self.title().to_owned(), body: self.notice(), ..Page::default() }
    }

    /// A page that shows nothing of the node.
    pub(super) fn into_response(self) -> Response {
        let mut response = bare_page(self.status, self.title(), &self.notice());
        match self.status {
            StatusCode::SERVICE_UNAVAILABLE => response.headers_mut().insert(header::RETRY_AFTER, HeaderValue::from(1)),
            StatusCode::METHOD_NOT_ALLOWED => {
                response.headers_mut().insert(header::ALLOW, HeaderValue::from_static("GET, HEAD, POST"))
            }
            _ => None,
        };
        response
    }

    fn title(&self) -> &'static str {
        self.status.canonical_reason().unwrap_or_default()
    }
}

impl From<ApiError> for Refusal {
    fn from(error: ApiError) -> Self {
        let problem = error.to_problem();
        let unknown =
            if problem.definite { "" } else { "It is unknown whether this was done: check before you repeat it. " };
        Self::new(error.code().facts().http, format!("{unknown}{}", sentence(&problem.detail)))
    }
}

/// A page without navigation.
pub(super) fn bare_page(status: StatusCode, title: &str, body: &Html) -> Response {
    let main = html! { div.title { h1 { (title) } } (body) };
    (status, response::Html(document(title, &Html::default(), &main).into_string())).into_response()
}

fn document(title: &str, header: &Html, main: &Html) -> Html {
    html! {
        (DOCTYPE)
        html lang="en" {
            head {
                meta charset="utf-8";
                meta name="viewport" content="width=device-width, initial-scale=1";
                title { (title) " · Holdfast" }
                link rel="icon" href="/console/icon.svg";
                link rel="stylesheet" href="/console/console.css";
                script src="/console/console.js" defer {}
            }
            body {
                header {
                    a.skip href="#main" { "Skip to the content" }
                    a.brand href="/console/" { img src="/console/icon.svg" alt="" width="22" height="22"; "Holdfast" }
                    (header)
                }
                main #main { (main) }
            }
        }
    }
}
