//! Who looks at the console. With `auth = "require"`, a form exchanges an access token for a session. The session keeps the
//! token's digest and is checked against the credentials at each request, so it ends with their revocation.
//! `provider_login` begins a session with an ID token instead.

mod provider_login;

use std::cmp::Reverse;
use std::collections::VecDeque;
use std::io;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use axum::response::{IntoResponse as _, Redirect, Response};
use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use hmac::{Hmac, KeyInit as _, Mac as _};
use http::{HeaderMap, HeaderValue, StatusCode, header};
use maud::html;
use sha2::Sha256;

use self::provider_login::LoginLimits;
use super::layout::{self, Refusal};
use super::visit::Params;
use super::widgets::{Level, notice, sentence};
use super::{ConsoleSettings, ROOT};
use crate::base::clock::{self, Monotonic};
use crate::base::ids::Digest;
use crate::base::limits;
use crate::rules::cluster_config::access::Permission;
use crate::serving::api::access::Caller;
use crate::serving::issuers::Issuer;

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
    /// Where people can log in without an access token.
    pub(super) provider: Option<Arc<Issuer>>,
    login_limits: LoginLimits,
}

impl Sessions {
    pub(super) fn new(node_id: u64, settings: &ConsoleSettings, provider: Option<Arc<Issuer>>) -> io::Result<Self> {
        let (cookie_name, generate_secret) = (format!("holdfast-console-{node_id}"), settings.generate_secret);
        Ok(Self {
            cookie_name,
            form_key: generate_secret()?,
            generate_secret,
            open: Mutex::default(),
            provider,
            login_limits: LoginLimits::new(),
        })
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
            return Some(Viewer { caller, form_token: self.mac(&digest.0), has_session: true });
        }
        let form_token = self.mac(caller.name().unwrap_or_default().as_bytes());
        // A login reads the newest credentials.
        (may_read(&caller) && !caller.may_be_revoked()).then_some(Viewer { caller, form_token, has_session: false })
    }

    /// Begins a session for the token in the form, and leads on to the page that was requested.
    pub(super) async fn log_in(&self, caller: &Caller, headers: &HeaderMap, params: &Params) -> Response {
        let next = next_page(params);
        let caller = match caller.with_token(params.get("access_token"), Permission::View).await {
            Ok(caller) => caller,
            Err(error) => return self.login_page(next, Some(("The token was refused.", error.to_string().as_str()))),
        };
        let Some(secret) = self.begin_session(caller) else { return Refusal::busy().into_response() };
        self.redirect_with_cookie(next, headers, &secret, LIFETIME)
    }

    /// Ends the session of a request.
    pub(super) fn log_out(&self, headers: &HeaderMap) -> Response {
        let digest = self.cookie_digest(headers);
        self.open().retain(|session| Some(session.digest) != digest);
        self.redirect_with_cookie(ROOT, headers, "", Duration::ZERO)
    }

    /// The forms for a login. `next` is the page to show afterwards, `error` what has failed and why.
    pub(super) fn login_page(&self, next: &str, error: Option<(&str, &str)>) -> Response {
        let body = html! {
            @if let Some((what, why)) = error { (notice(Level::Urgent, format!("{what} {}", sentence(&why.replace('`', ""))))) }
            @if let Some(provider) = &self.provider {
                form.buttons method="post" action="/console/oidc" {
                    input type="hidden" name="next" value=(next);
                    button.primary { "Log in with " (provider.name()) }
                }
            }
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

    /// Returns the value of the new session's cookie. `None` if there is no randomness.
    fn begin_session(&self, caller: Caller) -> Option<String> {
        let secret = self.new_secret()?;
        let mut open = self.open();
        if open.len() >= limits::MAX_CONSOLE_SESSIONS {
            end_one_session(&mut open);
        }
        open.push_back(Session {
            digest: Digest::of(secret.as_bytes()),
            caller,
            ends: clock::monotonic().plus(LIFETIME),
        });
        Some(secret)
    }

    fn new_secret(&self) -> Option<String> {
        (self.generate_secret)().ok().map(|secret| URL_SAFE_NO_PAD.encode(secret))
    }

    fn redirect_with_cookie(&self, to: &str, request: &HeaderMap, value: &str, lifetime: Duration) -> Response {
        let cookie = self.session_cookie(origin_of(request), value, lifetime);
        ([(header::SET_COOKIE, cookie)], Redirect::to(to)).into_response()
    }

    fn session_cookie(&self, origin: &str, value: &str, lifetime: Duration) -> String {
        let (name, seconds, secure) = (&self.cookie_name, lifetime.as_secs(), secure_attribute(origin));
        format!("{name}={value}; Path={ROOT}; Max-Age={seconds}; HttpOnly; SameSite=Strict{secure}")
    }

    fn cookie_digest(&self, headers: &HeaderMap) -> Option<Digest> {
        cookie_value(headers, &self.cookie_name).map(Digest::of)
    }

    fn mac(&self, message: &[u8]) -> String {
        let mac = Hmac::<Sha256>::new_from_slice(&self.form_key).expect("HMAC takes a key of any length");
        URL_SAFE_NO_PAD.encode(mac.chain_update(message).finalize().into_bytes())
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

/// The page to show after a login: one of the console.
fn next_page(params: &Params) -> &str {
    let is_own = |next: &&str| next.starts_with(ROOT) && next.bytes().all(|byte| byte.is_ascii_graphic());
    Some(params.get("next")).filter(is_own).unwrap_or(ROOT)
}

fn origin_of(headers: &HeaderMap) -> &str {
    headers.get(header::ORIGIN).and_then(|origin| origin.to_str().ok()).unwrap_or_default()
}

/// The origin shows whether the browser uses TLS, also if a proxy ends it.
fn secure_attribute(origin: &str) -> &'static str {
    if origin.starts_with("https:") { "; Secure" } else { "" }
}

fn cookie_value<'a>(headers: &'a HeaderMap, name: &str) -> Option<&'a [u8]> {
    // Other programs on the same host may have set cookies that are not text.
    let mut cookies =
        headers.get_all(header::COOKIE).iter().flat_map(|line| line.as_bytes().split(|byte| *byte == b';'));
    cookies.find_map(|cookie| cookie.trim_ascii().strip_prefix(name.as_bytes())?.strip_prefix(b"="))
}
