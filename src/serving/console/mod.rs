//! The operator's console: HTML pages at `/console/` on the API's port.
//!
//! | step | files |
//! |---|---|
//! | collect | `sampler` (asks all nodes for their `api::node_report`), `history` |
//! | judge | `findings` (adds those on calls and keys to the judgement of `health`) |
//! | admit a request | `guard` (host, origin, token, role), `sessions` |
//! | respond | `pages`, `actions`, with `layout`, `widgets` and `chart` |
//!
//! Pages show what this node has applied and what the sampler has collected. Only the page of a key waits for another
//! node, so the console works without a majority. Actions are calls of the API.

mod actions;
mod chart;
mod findings;
mod guard;
mod history;
mod layout;
mod pages;
mod sampler;
mod sessions;
mod visit;
mod widgets;

use std::fmt;
use std::panic::AssertUnwindSafe;
use std::str::FromStr;
use std::sync::Arc;

use axum::extract::{Request, State};
use axum::middleware::map_response;
use axum::response::{IntoResponse as _, Redirect, Response};
use axum::routing::any;
use futures_util::future::BoxFuture;
use futures_util::{FutureExt as _, StreamExt as _, stream};
use http::{Method, StatusCode, header};
use tokio::sync::{Semaphore, mpsc, oneshot};
use tokio::task::JoinSet;

use self::actions::{Action, LastRun};
use self::layout::Refusal;
use self::pages::PolicyCache;
use self::sampler::Sampler;
use self::sessions::Sessions;
use self::visit::{Params, Visit};
use crate::base::limits;
use crate::serving::api::access::Caller;
use crate::serving::api::grpc::Services;
use crate::serving::issuers::Issuer;

/// The path of the first page, and the prefix of all others.
const ROOT: &str = "/console/";

/// The files of the pages, by name and media type.
const ASSETS: [(&str, &str, &str); 3] = [
    ("console.css", "text/css; charset=utf-8", include_str!("console.css")),
    ("console.js", "text/javascript; charset=utf-8", include_str!("console.js")),
    ("icon.svg", "image/svg+xml", include_str!("icon.svg")),
];

/// What the console permits at most. With `auth = "require"`, the caller's role has to permit it too.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum ConsoleMode {
    /// There is no console.
    #[default]
    Off,
    /// Pages, without stored responses.
    Read,
    /// Also actions, and stored responses on request.
    Act,
}

impl FromStr for ConsoleMode {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let mut modes = [Self::Off, Self::Read, Self::Act].into_iter();
        modes.find(|mode| mode.to_string() == text).ok_or("the modes are off, read and act")
    }
}

impl fmt::Display for ConsoleMode {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Off => "off",
            Self::Read => "read",
            Self::Act => "act",
        })
    }
}

/// Settings of the console.
#[derive(Clone, Debug)]
pub(crate) struct ConsoleSettings {
    /// What it permits.
    pub mode: ConsoleMode,
    /// Host names under which browsers reach it, besides addresses and `localhost`.
    pub hosts: Vec<String>,
    /// Generates the secrets of sessions and forms. Randomness is passed in.
    pub generate_secret: fn() -> std::io::Result<[u8; 32]>,
}

/// What all requests share.
struct Console {
    services: Services,
    settings: ConsoleSettings,
    sessions: Sessions,
    sampler: Sampler,
    last_run: LastRun,
    policies: PolicyCache,
    page_permits: Arc<Semaphore>,
    /// Pages are made by one task, to their end. So they take one processor at most, and a browser that goes away neither
    /// frees a permit nor parts an action from its audit entry.
    pages: mpsc::Sender<BoxFuture<'static, ()>>,
}

/// Returns the routes of the console, and starts its sampler in `tasks`. People can log in at `provider`.
pub(crate) fn start(
    services: Services,
    settings: ConsoleSettings,
    provider: Option<Arc<Issuer>>,
    tasks: &mut JoinSet<()>,
) -> axum::Router {
    let sessions = match settings.mode {
        ConsoleMode::Off => None,
        ConsoleMode::Read | ConsoleMode::Act => Sessions::new(services.router.region().node_id(), &settings, provider)
            .inspect_err(|error| tracing::warn!(%error, "serving without the console: there is no randomness"))
            .ok(),
    };
    let handler = match sessions {
        None => any(async || (StatusCode::NOT_FOUND, OFF)),
        Some(sessions) => {
            let (pages, mut queued) = mpsc::channel(limits::MAX_CONSOLE_PAGES);
            tasks.spawn(
                stream::poll_fn(move |context| queued.poll_recv(context)).for_each_concurrent(None, make_page).boxed(),
            );
            let console = Arc::new(Console {
                services,
                settings,
                sessions,
                sampler: Sampler::default(),
                last_run: LastRun::default(),
                policies: PolicyCache::default(),
                page_permits: Arc::new(Semaphore::new(limits::MAX_CONSOLE_PAGES)),
                pages,
            });
            let shared = Arc::clone(&console);
            tasks.spawn(async move { shared.sampler.run(&shared.services).await });
            any(handle).with_state(console)
        }
    };
    axum::Router::new()
        .route("/console", any(async || Redirect::permanent(ROOT)))
        .route(ROOT, handler.clone())
        .route("/console/{*page}", handler)
        .layer(map_response(guard::add_security_headers))
}

/// A page that panics fails alone.
async fn make_page(page: BoxFuture<'static, ()>) {
    if AssertUnwindSafe(page).catch_unwind().await.is_err() {
        tracing::error!("a page of the console panicked");
    }
}

const OFF: &str = "The console of this node is off. The setting `console` turns it on: docs/guides/console.md\n";

async fn handle(State(console): State<Arc<Console>>, caller: Caller, request: Request) -> Response {
    respond(console, caller, request).await.unwrap_or_else(Refusal::into_response)
}

async fn respond(console: Arc<Console>, caller: Caller, request: Request) -> Result<Response, Refusal> {
    let (head, body) = request.into_parts();
    let host = guard::check_host(&head, &console.settings.hosts)?;
    let path = head.uri.path().strip_prefix(ROOT).unwrap_or_default();
    let is_post = head.method == Method::POST;
    if is_post {
        guard::check_origin(&head.headers, host)?;
    } else if ![Method::GET, Method::HEAD].contains(&head.method) {
        return Err(Refusal::new(StatusCode::METHOD_NOT_ALLOWED, "The console takes GET and POST."));
    } else if let Some((_, kind, text)) = ASSETS.iter().find(|(name, ..)| *name == path) {
        return Ok(([(header::CONTENT_TYPE, *kind), (header::CACHE_CONTROL, "max-age=300")], *text).into_response());
    }
    // Read before a permit is taken, so that a slow sender holds none.
    let params = if is_post { Params::from_form(body).await? } else { Params::from_query(&head.uri) };
    if is_post && path == "login" {
        return Ok(console.sessions.log_in(&caller, &head.headers, &params).await);
    }
    if let Some(provider) = console.sessions.provider.as_deref().filter(|_| path == "oidc") {
        return Ok(if is_post {
            console.sessions.begin_login(provider, &head.headers, &params).await
        } else {
            console.sessions.finish_login(provider, &caller, &head.headers, &params).await
        });
    }
    let Some(viewer) = console.sessions.viewer(caller, &head.headers) else {
        let ended = ("Nothing was done.", "your session had ended: log in, and send the form again");
        return Ok(console
            .sessions
            .login_page(if is_post { ROOT } else { guard::target(&head) }, is_post.then_some(ended)));
    };
    if is_post {
        guard::check_form_token(params.get("token"), &viewer.form_token)?;
        if path == "logout" {
            return Ok(console.sessions.log_out(&head.headers));
        }
    }
    let permit = Arc::clone(&console.page_permits).try_acquire_owned().map_err(|_| Refusal::busy())?;
    let (path, pages, (made, response)) = (path.to_owned(), console.pages.clone(), oneshot::channel());
    let page = async move {
        let visit = Visit::new(&console, viewer, params).await;
        let page = match Action::at(&path) {
            Some(action) => action.respond(&visit, is_post).await,
            None if is_post => Err(Refusal::new(StatusCode::NOT_FOUND, "There is no such action.")),
            None => pages::respond(&visit, &path).await,
        };
        let response = page.unwrap_or_else(Refusal::into_page).respond(&visit, &head.headers);
        drop(permit);
        // The browser may be gone.
        let _ = made.send(response);
    };
    pages.try_send(Box::pin(page)).map_err(|_| Refusal::busy())?;
    let broken = "The node is shutting down, or has failed. If this was an action, it may have been done.";
    response.await.map_err(|_| Refusal::new(StatusCode::SERVICE_UNAVAILABLE, broken))
}
