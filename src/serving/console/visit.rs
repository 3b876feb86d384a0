//! One request of an admitted viewer, with its parameters and the sample that its page shows.

use std::sync::Arc;

use axum::body::Body;
use http::{StatusCode, Uri};
use maud::{Html, html};

use super::layout::Refusal;
use super::sampler::Sample;
use super::sessions::Viewer;
use super::{Console, ConsoleMode, ROOT};
use crate::base::{clock, humanize, limits, platform};
use crate::region::Region;
use crate::region::failure::{Failure, unexpected_reply};
use crate::rules::cluster_config::access::Permission;
use crate::serving::api::error::ApiError;

/// The fields of a query or a form, in their order.
#[derive(Debug, Default)]
pub(super) struct Params(Vec<(String, String)>);

impl Params {
    pub(super) fn from_query(uri: &Uri) -> Self {
        Self(serde_urlencoded::from_str(uri.query().unwrap_or_default()).unwrap_or_default())
    }

    pub(super) async fn from_form(body: Body) -> Result<Self, Refusal> {
        let most = limits::MAX_CONSOLE_FORM_BYTES;
        let bytes = axum::body::to_bytes(body, most).await.map_err(|_| {
            let text = format!("Nothing was done: the form is incomplete, or has over {most} bytes. Use holdfast ctl.");
            Refusal::new(StatusCode::PAYLOAD_TOO_LARGE, text)
        })?;
        Ok(Self(serde_urlencoded::from_bytes(&bytes).unwrap_or_default()))
    }

    /// All values of a field.
    pub(super) fn all<'a>(&'a self, name: &str) -> impl Iterator<Item = &'a str> {
        self.0.iter().filter(move |(field, _)| field == name).map(|(_, value)| value.as_str())
    }

    /// The first value of a field. Empty if there is none.
    pub(super) fn get(&self, name: &str) -> &str {
        self.all(name).next().unwrap_or_default()
    }
}

/// The address of a page with these parameters.
pub(super) fn link(page: &str, params: &[(&str, &str)]) -> String {
    let query = serde_urlencoded::to_string(params).unwrap_or_default();
    format!("{ROOT}{page}{}{query}", if query.is_empty() { "" } else { "?" })
}

/// What a page is made from.
pub(super) struct Visit<'a> {
    pub(super) console: &'a Console,
    pub(super) region: &'a Arc<Region>,
    pub(super) viewer: Viewer,
    pub(super) params: Params,
    pub(super) sample: Arc<Sample>,
    pub(super) now_unix_ms: u64,
}

impl<'a> Visit<'a> {
    pub(super) async fn new(console: &'a Console, viewer: Viewer, params: Params) -> Self {
        let (region, sample) = (console.services.router.region(), console.sampler.latest().await);
        Self { console, region, viewer, params, sample, now_unix_ms: clock::wall_unix_ms() }
    }

    /// Whether both the setting and the viewer's role permit actions.
    pub(super) fn may_act(&self) -> bool {
        self.console.settings.mode == ConsoleMode::Act && self.viewer.caller.may(Permission::Operate, "")
    }

    /// Reads from the store on a thread that may block.
    pub(super) async fn read<T: Send + 'static>(
        &self,
        read: impl FnOnce(&Region) -> Result<T, Failure> + Send + 'static,
    ) -> Result<T, ApiError> {
        let region = Arc::clone(self.region);
        Ok(platform::run_blocking(move || read(&region)).await.map_err(|panicked| unexpected_reply(&panicked))??)
    }

    /// The address of the same page with another value of the parameter `cursor`.
    pub(super) fn link_with(&self, cursor: &str, value: &str) -> String {
        let others = self.params.0.iter().filter(|(name, _)| name != cursor);
        let params: Vec<_> =
            others.map(|(name, value)| (name.as_str(), value.as_str())).chain([(cursor, value)]).collect();
        format!("?{}", serde_urlencoded::to_string(params).unwrap_or_default())
    }

    /// The part of a list that the parameter `cursor` selects, and the links to the other parts.
    pub(super) fn window<'r, T>(&self, cursor: &str, rows: &'r [T]) -> (&'r [T], Html) {
        let start = self.params.get(cursor).parse().ok().filter(|start| *start < rows.len()).unwrap_or(0);
        let end = rows.len().min(start + limits::CONSOLE_ROWS);
        let count = |number: usize| humanize::count(number as u64);
        let links = html! {
            @if start > 0 || end < rows.len() {
                p.pager {
                    span { "Rows " (count(start + 1)) " to " (count(end)) " of " (count(rows.len())) }
                    @if start > 0 {
                        a href=(self.link_with(cursor, &start.saturating_sub(limits::CONSOLE_ROWS).to_string())) { "Previous" }
                    }
                    @if end < rows.len() { a href=(self.link_with(cursor, &end.to_string())) { "Next" } }
                }
            }
        };
        (rows.get(start..end).unwrap_or_default(), links)
    }
}
