//! Login at an OpenID Connect provider. The node keeps nothing while the person is there: `state`, `nonce` and the PKCE
//! verifier are MACs of a random cookie. So only that browser can finish the login, and unfinished ones fill no table.

use axum::response::{AppendHeaders, IntoResponse as _, Response};
use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use http::{HeaderMap, StatusCode, header};
use maud::html;

use super::{LIFETIME, Sessions, cookie_value, next_page, origin_of, secure_attribute};
use crate::api::access::Caller;
use crate::cluster_config::access::Permission;
use crate::console::ROOT;
use crate::console::layout::{self, Refusal};
use crate::console::visit::Params;
use crate::ids::Digest;
use crate::issuers::{Issuer, LoginRequest};
use crate::limits;

const FAILED: &str = "The login failed.";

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
    pub(in crate::console) async fn begin_login(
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
            Err(why) => self.login_page(next, Some((FAILED, why.as_str()))),
        }
    }

    /// Begins a session for the person with whose code the browser has returned, and leads on to the requested page.
    pub(in crate::console) async fn finish_login(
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
            return self.login_page(ROOT, Some((FAILED, why)));
        };
        let person = match self.identify(provider, caller, &pending, params).await {
            Ok(person) => person,
            Err(why) => return self.login_page(&pending.next, Some((FAILED, why.as_str()))),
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
            return Err(format!("the provider has refused it: {:.64}", params.get("error")));
        }
        let _permit = self.login_permits.try_acquire().map_err(|_| "too many logins are running: log in again")?;
        let jwt = self.login_request(pending).redeem(provider, params.get("code")).await?;
        caller.with_jwt(jwt, Permission::View).await.map_err(|error| error.to_string())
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

impl PendingLogin {
    fn encode(&self) -> String {
        URL_SAFE_NO_PAD.encode(serde_json::to_vec(self).expect("strings are JSON"))
    }

    fn decode(cookie: &[u8]) -> Option<Self> {
        serde_json::from_slice(&URL_SAFE_NO_PAD.decode(cookie).ok()?).ok()
    }
}

/// A page that leads on at once. A redirect would not do: on the way to the provider `form-action 'self'` forbids it, and
/// on the way back the browser would follow it without the session's cookie, which is `SameSite=Strict`.
fn forwarding_page(to: &str) -> Response {
    let page = layout::bare_page(StatusCode::OK, "Logging in", &html! { p { a href=(to) { "Continue" } } });
    ([(header::REFRESH, format!("0; url={to}"))], page).into_response()
}
