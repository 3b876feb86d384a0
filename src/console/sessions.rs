//! Who looks at the console. With `auth = "require"`, a form exchanges an access token for a session. The session keeps the
//! token's digest and is checked against the credentials at each request, so it ends with their revocation.

use std::cmp::Reverse;
use std::collections::VecDeque;
use std::io;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use axum::response::{IntoResponse as _, Redirect, Response};
use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use hmac::{Hmac, KeyInit as _, Mac as _};
use http::{HeaderMap, HeaderValue, StatusCode, header};
use maud::html;
use sha2::Sha256;

use super::layout::{self, Refusal};
use super::visit::Params;
use super::widgets::{Level, notice, sentence};
use super::{ConsoleSettings, ROOT};
use crate::api::access::Caller;
use crate::clock::{self, Monotonic};
use crate::cluster_config::access::Permission;
use crate::ids::Digest;
use crate::limits;

const LIFETIME: Duration = Duration::from_millis(limits::CONSOLE_SESSION_MS);

/// A caller that may read the console.
pub(super) struct Viewer {
    pub(super) caller: Caller,
    /// The token that its forms have to contain.
    pub(super) form_token: String,
    /// Whether it has logged in, and so can log out.
    pub(super) has_session: bool,
}

struct Session {
    /// Of the cookie's value.
    digest: Digest,
    caller: Caller,
    ends: Monotonic,
}

/// The sessions of this node, oldest first. They end with the process.
pub(super) struct Sessions {
    /// Cookies do not distinguish ports, so tunnels to two nodes need two names.
    cookie_name: String,
    form_key: [u8; 32],
    generate_secret: fn() -> io::Result<[u8; 32]>,
    open: Mutex<VecDeque<Session>>,
}

impl Sessions {
    pub(super) fn new(node_id: u64, settings: &ConsoleSettings) -> io::Result<Self> {
        let (cookie_name, generate_secret) = (format!("holdfast-console-{node_id}"), settings.generate_secret);
        Ok(Self { cookie_name, form_key: generate_secret()?, generate_secret, open: Mutex::default() })
    }

    /// The sessions that have not ended.
    fn open(&self) -> MutexGuard<'_, VecDeque<Session>> {
        let (mut open, now) = (self.open.lock().unwrap_or_else(PoisonError::into_inner), clock::monotonic());
        open.retain(|session| session.ends > now);
        open
    }

    /// The viewer of a request: that of its session, else its own caller. `None` if neither may read.
    pub(super) fn viewer(&self, caller: Caller, headers: &HeaderMap) -> Option<Viewer> {
        let may_read = |caller: &Caller| caller.may(Permission::View, "");
        let digest = self.cookie_digest(headers);
        let of_session =
            self.open().iter().find(|session| Some(session.digest) == digest).map(|open| open.caller.clone());
        if let (Some(caller), Some(digest)) = (of_session.filter(may_read), digest) {
            return Some(Viewer { caller, form_token: self.form_token(&digest.0), has_session: true });
        }
        let form_token = self.form_token(caller.name().unwrap_or_default().as_bytes());
        // A login reads the newest credentials.
        (may_read(&caller) && !caller.may_be_revoked()).then_some(Viewer { caller, form_token, has_session: false })
    }

    /// Begins a session for the token in the form, and leads on to the page that was requested.
    pub(super) async fn log_in(&self, caller: &Caller, headers: &HeaderMap, params: &Params) -> Response {
        let is_own = |next: &&str| next.starts_with(ROOT) && next.bytes().all(|byte| byte.is_ascii_graphic());
        let next = Some(params.get("next")).filter(is_own).unwrap_or(ROOT);
        let caller = match caller.with_token(params.get("access_token"), Permission::View).await {
            Ok(caller) => caller,
            Err(error) => return login_page(next, Some(&error.to_string())),
        };
        let Ok(secret) = (self.generate_secret)().map(|secret| URL_SAFE_NO_PAD.encode(secret)) else {
            return Refusal::busy().into_response();
        };
        let mut open = self.open();
        if open.len() >= limits::MAX_CONSOLE_SESSIONS {
            end_one_session(&mut open);
        }
        open.push_back(Session {
            digest: Digest::of(secret.as_bytes()),
            caller,
            ends: clock::monotonic().plus(LIFETIME),
        });
        self.redirect_with_cookie(next, headers, &secret, LIFETIME)
    }

    /// Ends the session of a request.
    pub(super) fn log_out(&self, headers: &HeaderMap) -> Response {
        let digest = self.cookie_digest(headers);
        self.open().retain(|session| Some(session.digest) != digest);
        self.redirect_with_cookie(ROOT, headers, "", Duration::ZERO)
    }

    fn redirect_with_cookie(&self, to: &str, request: &HeaderMap, value: &str, lifetime: Duration) -> Response {
        // The origin shows whether the browser uses TLS, also if a proxy ends it.
        let is_tls = request.get(header::ORIGIN).is_some_and(|origin| origin.as_bytes().starts_with(b"https:"));
        let (name, seconds, secure) = (&self.cookie_name, lifetime.as_secs(), if is_tls { "; Secure" } else { "" });
        let cookie = format!("{name}={value}; Path={ROOT}; Max-Age={seconds}; HttpOnly; SameSite=Strict{secure}");
        ([(header::SET_COOKIE, cookie)], Redirect::to(to)).into_response()
    }

    fn cookie_digest(&self, headers: &HeaderMap) -> Option<Digest> {
        // Other programs on the same host may have set cookies that are not text.
        let mut cookies =
            headers.get_all(header::COOKIE).iter().flat_map(|line| line.as_bytes().split(|byte| *byte == b';'));
        let value = cookies
            .find_map(|cookie| cookie.trim_ascii().strip_prefix(self.cookie_name.as_bytes())?.strip_prefix(b"="));
        value.map(Digest::of)
    }

    fn form_token(&self, owner: &[u8]) -> String {
        let mac = Hmac::<Sha256>::new_from_slice(&self.form_key).expect("HMAC takes a key of any length");
        URL_SAFE_NO_PAD.encode(mac.chain_update(owner).finalize().into_bytes())
    }
}

/// Ends the oldest session of the caller that has the most, so that one caller's logins end no session of another.
fn end_one_session(open: &mut VecDeque<Session>) {
    let sessions_of = |one: &Session| open.iter().filter(|other| other.caller.name() == one.caller.name()).count();
    let oldest = open.iter().enumerate().min_by_key(|(_, session)| Reverse(sessions_of(session)));
    if let Some((at, _)) = oldest {
        open.remove(at);
    }
}

/// The form that asks for an access token. `next` is the page to show afterwards.
pub(super) fn login_page(next: &str, error: Option<&str>) -> Response {
    let body = html! {
        @if let Some(error) = error { (notice(Level::Urgent, format!("The token was refused. {}", sentence(&error.replace('`', ""))))) }
        form.fields method="post" action="/console/login" {
            input type="hidden" name="next" value=(next);
            label for="access_token" { "Access token" }
            p.hint #token_hint { "With the role viewer or operator. " code { "holdfast ctl token create" } " makes one." }
            input #access_token name="access_token" type="password" autocomplete="current-password" required
                aria-describedby="token_hint";
            button.primary { "Log in" }
        }
    };
    let mut response = layout::bare_page(StatusCode::UNAUTHORIZED, "Log in", &body);
    response.headers_mut().insert(header::WWW_AUTHENTICATE, HeaderValue::from_static("Bearer"));
    response
}
