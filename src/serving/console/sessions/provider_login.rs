//! Login at an OpenID Connect provider. The node keeps nothing while the person is there: `state`, `nonce` and the PKCE
//! verifier are MACs of a random cookie. So only that browser can finish the login, and unfinished ones fill no table.

use std::net::IpAddr;

use axum::response::{AppendHeaders, IntoResponse as _, Response};
use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use http::{HeaderMap, StatusCode, header};
use maud::html;
use tokio::sync::{Semaphore, SemaphorePermit};

use super::{LIFETIME, Sessions, cookie_value, next_page, origin_of, secure_attribute};
use crate::base::ids::Digest;
use crate::base::{clock, limits};
use crate::rules::cluster_config::access::Permission;
use crate::serving::api::access::{Caller, RateLimit};
use crate::serving::console::ROOT;
use crate::serving::console::layout::{self, Refusal};
use crate::serving::console::visit::Params;
use crate::serving::issuers::{Issuer, LoginRequest, provider_error};

/// Limits what logins cost the provider and the log. Any caller can begin one, and return with an invented code.
pub(super) struct LoginLimits {
    /// By the digest of `state`.
    per_login: RateLimit<Digest>,
    per_address: RateLimit<Option<IpAddr>>,
    running: Semaphore,
    logged_failures: RateLimit<()>,
}

/// The content of the cookie. A change of any field changes `state`.
#[derive(serde::Deserialize, serde::Serialize)]
struct PendingLogin {
    random: String,
    /// Scheme, host and port under which the browser reaches the console.
    origin: String,
    next: String,
}

impl Sessions {
    /// Sends the browser to the provider. The origin of the request has been checked.
    pub(in crate::serving::console) async fn begin_login(
        &self,
        provider: &Issuer,
        headers: &HeaderMap,
        params: &Params,
    ) -> Response {
        let next = Some(next_page(params)).filter(|next| next.len() <= limits::MAX_LOGIN_TARGET_BYTES).unwrap_or(ROOT);
        let Some(random) = self.new_secret() else { return Refusal::busy().into_response() };
        let pending = PendingLogin { random, origin: origin_of(headers).to_owned(), next: next.to_owned() };
        let request = self.login_request(&pending);
        match request.authorization_url(provider).await {
            Ok(url) => {
                let cookie = self.login_cookie(&pending.origin, &pending.encode(), limits::CONSOLE_LOGIN_MS);
                ([(header::SET_COOKIE, cookie)], forwarding_page(&url)).into_response()
            }
            Err(why) => self.refuse_login(next, &why),
        }
    }

    /// Begins a session for the person with whose code the browser has returned, and leads on to the requested page.
    pub(in crate::serving::console) async fn finish_login(
        &self,
        provider: &Issuer,
        caller: &Caller,
        headers: &HeaderMap,
        params: &Params,
    ) -> Response {
        // The time to compare two digests says nothing about the state.
        let state = Digest::of(params.get("state").as_bytes());
        let pending = cookie_value(headers, &self.login_cookie_name())
            .and_then(PendingLogin::decode)
            .filter(|pending| Digest::of(self.login_request(pending).state.as_bytes()) == state);
        let Some(pending) = pending else {
            let why = "it took too long, or began in another browser or on another node: log in again";
            return self.refuse_login(ROOT, why);
        };
        let Some(_permit) = self.login_limits.admit(state, caller.ip()) else {
            self.log_failure("there are too many logins");
            return waiting_page();
        };
        let person = match self.identify(provider, caller, &pending, params).await {
            Ok(person) => person,
            Err(why) => return self.refuse_login(&pending.next, &why),
        };
        tracing::info!(name = person.name(), "a person has logged in to the console");
        let Some(secret) = self.begin_session(person) else { return Refusal::busy().into_response() };
        let cookies =
            [self.session_cookie(&pending.origin, &secret, LIFETIME), self.login_cookie(&pending.origin, "", 0)];
        (AppendHeaders(cookies.map(|cookie| (header::SET_COOKIE, cookie))), forwarding_page(&pending.next))
            .into_response()
    }

    async fn identify(
        &self,
        provider: &Issuer,
        caller: &Caller,
        pending: &PendingLogin,
        params: &Params,
    ) -> Result<Caller, String> {
        if params.get("code").is_empty() {
            let error = provider_error(params.get("error"), params.get("error_description"));
            return Err(format!("the provider has refused it: {error}"));
        }
        let jwt = self.login_request(pending).redeem(provider, params.get("code")).await?;
        let received = format!("The issuer {} has sent {jwt}", provider.name());
        caller.with_jwt(jwt, Permission::View).await.map_err(|error| format!("{error}. {received}"))
    }

    /// Tells the person and the log why a login has failed.
    fn refuse_login(&self, next: &str, why: &str) -> Response {
        self.log_failure(why);
        self.login_page(next, Some(("The login failed.", why)))
    }

    fn log_failure(&self, reason: &str) {
        if self.login_limits.logged_failures.admit((), clock::monotonic()) {
            tracing::warn!(%reason, "a login to the console has failed");
        }
    }

    fn login_request(&self, pending: &PendingLogin) -> LoginRequest {
        // No caller's name has a line break, so none of these is the token of a form.
        let derive = |purpose: &str| self.mac(format!("{purpose}\n{}", pending.encode()).as_bytes());
        LoginRequest {
            redirect_uri: format!("{}{ROOT}oidc", pending.origin),
            state: derive("state"),
            nonce: derive("nonce"),
            code_verifier: derive("verifier"),
        }
    }

    fn login_cookie_name(&self) -> String {
        format!("{}-login", self.cookie_name)
    }

    /// It is `Lax`, because the browser returns from another site.
    fn login_cookie(&self, origin: &str, value: &str, lifetime_ms: u64) -> String {
        let (name, seconds, secure) = (self.login_cookie_name(), lifetime_ms / 1_000, secure_attribute(origin));
        format!("{name}={value}; Path={ROOT}oidc; Max-Age={seconds}; HttpOnly; SameSite=Lax{secure}")
    }
}

impl LoginLimits {
    pub(super) fn new() -> Self {
        Self {
            per_login: RateLimit::per_second(1),
            per_address: RateLimit::per_second(limits::LOGINS_PER_ADDRESS_PER_SECOND),
            running: Semaphore::new(limits::MAX_CONSOLE_LOGINS),
            logged_failures: RateLimit::per_second(limits::LOGGED_LOGIN_FAILURES_PER_SECOND),
        }
    }

    /// Returns the permit to call the provider. The narrowest limit comes first, so that a client that repeats one
    /// request does not use up the rate of the people who share its address.
    fn admit(&self, state: Digest, address: Option<IpAddr>) -> Option<SemaphorePermit<'_>> {
        let now = clock::monotonic();
        if !self.per_login.admit(state, now) || !self.per_address.admit(address, now) {
            return None;
        }
        self.running.try_acquire().ok()
    }
}

impl PendingLogin {
    fn encode(&self) -> String {
        URL_SAFE_NO_PAD.encode(serde_json::to_vec(self).expect("strings are JSON"))
    }

    fn decode(cookie: &[u8]) -> Option<Self> {
        serde_json::from_slice(&URL_SAFE_NO_PAD.decode(cookie).ok()?).ok()
    }
}

/// A page that repeats its request after a second. The code has not been used, so the login then goes on.
fn waiting_page() -> Response {
    let body = html! { p { "This node receives too many logins. Yours continues in a moment." } };
    let page = layout::bare_page(StatusCode::TOO_MANY_REQUESTS, "Logging in", &body);
    ([(header::REFRESH, "1"), (header::RETRY_AFTER, "1")], page).into_response()
}

/// A page that leads on at once. A redirect would not do: on the way to the provider `form-action 'self'` forbids it, and
/// on the way back the browser would follow it without the session's cookie, which is `SameSite=Strict`.
fn forwarding_page(to: &str) -> Response {
    let page = layout::bare_page(StatusCode::OK, "Logging in", &html! { p { a href=(to) { "Continue" } } });
    ([(header::REFRESH, format!("0; url={to}"))], page).into_response()
}
