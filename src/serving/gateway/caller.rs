//! Names the caller of a request in the way that its route has chosen, so that a retry with renewed credentials gets its
//! response. Nothing is refused here: a request that names nobody is compared by its credentials.

use std::fmt;
use std::path::PathBuf;
use std::sync::OnceLock;

use http::header::{ACCEPT, ACCEPT_ENCODING, AUTHORIZATION};
use http::request::Parts;
use http::uri::PathAndQuery;
use http::{HeaderMap, HeaderName, HeaderValue, Method, StatusCode};
use serde_json::Value;
use tokio::task::JoinSet;

use super::proxy::{KEY_HEADERS, RequestContext};
use super::route_keys::header_name;
use super::upstream_client::UpstreamClient;
use crate::base::{clock, limits};
use crate::rules::cluster_config::access::JwtRefusal;
use crate::serving::issuers::{IssuerSettings, Issuers, unverified_claims};

/// Claims that differ between the tokens of one caller: those of the standards, and of Entra ID, Cognito, Keycloak, Clerk
/// and Supabase. Any other may choose an account, so it is a part of the name.
const OF_ONE_TOKEN: &str = "aal acr aio amr at_hash auth_time c_hash cnf event_id exp fva iat ipaddr jti nbf nonce origin_jti \
    rh s_hash session_id session_state sid uti xms_ftd";
const ORIGINAL_METHOD: HeaderName = HeaderName::from_static("x-original-method");
const ORIGINAL_URI: HeaderName = HeaderName::from_static("x-original-uri");

/// Who says who the caller is: an `issuer` of JWTs, the upstream's `login`, or else a proxy that sets `header`.
#[derive(Clone, Debug, PartialEq, Eq, serde::Deserialize, serde::Serialize, schemars::JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct CallerSettings {
    header: Option<String>,
    issuer: Option<String>,
    audience: Option<String>,
    keys_url: Option<String>,
    ca_file: Option<PathBuf>,
    claims: Option<Vec<String>>,
    login: Option<String>,
    member: Option<String>,
}

/// Request extension: who has sent the request.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Caller {
    Named(String),
    Anonymous,
    /// The issuer or the login does not answer.
    Unknown,
}

/// These settings, validated.
#[derive(Debug)]
pub(super) enum CallerSource {
    Header(HeaderName),
    Jwt(Box<JwtSource>),
    Login { path: PathAndQuery, id: LoginId },
}

/// Where the response of a login has the id.
#[derive(Debug)]
pub(super) enum LoginId {
    Header(HeaderName),
    /// A JSON pointer.
    Member(String),
}

pub(super) struct JwtSource {
    settings: IssuerSettings,
    header: HeaderName,
    claims: Option<Vec<String>>,
    /// Started by the first request, because settings are also loaded where no issuer may be called.
    running: OnceLock<(Issuers, JoinSet<()>)>,
}

impl CallerSource {
    /// # Errors
    /// The mistake.
    pub(super) fn load(settings: &CallerSettings) -> Result<Self, String> {
        let CallerSettings { header, issuer, audience, keys_url, ca_file, claims, login, member } = settings.clone();
        let header = header.as_deref().map(header_name).transpose()?;
        let is_for_jwts = audience.is_some() || keys_url.is_some() || ca_file.is_some() || claims.is_some();
        let login = |id| {
            let path = login.as_deref().filter(|path| path.starts_with('/')).and_then(|path| path.parse().ok());
            Ok(Self::Login { path: path.ok_or("login: write a path of the upstream, such as \"/me\"")?, id })
        };
        match (issuer, settings.login.is_some(), header, member) {
            (Some(url), false, header, None) => {
                let audience = audience.ok_or("issuer needs audience: write what the claim aud of its tokens has")?;
                if claims.as_ref().is_some_and(Vec::is_empty) {
                    return Err("claims is empty: name some, such as [\"sub\", \"org_id\"], or omit it".to_owned());
                }
                let settings = IssuerSettings::of_callers(&url, &audience, keys_url, ca_file)?;
                let header = header.unwrap_or(AUTHORIZATION);
                Ok(Self::Jwt(Box::new(JwtSource { settings, header, claims, running: OnceLock::new() })))
            }
            (None, false, Some(header), None) if !is_for_jwts => Ok(Self::Header(header)),
            (None, true, Some(header), None) if !is_for_jwts => login(LoginId::Header(header)),
            (None, true, None, Some(member)) if !is_for_jwts => match member.starts_with('/') {
                true => login(LoginId::Member(member)),
                false => Err(format!("member = {member:?}: write a JSON pointer, such as \"/user/id\"")),
            },
            _ => Err("write either header, or issuer and audience, or login with header or member".to_owned()),
        }
    }

    /// Names the caller of a request that may have a key.
    pub(super) async fn name(&self, upstreams: &UpstreamClient, context: &RequestContext, head: &Parts) -> Caller {
        let has_own_source = context.route.settings.key.is_some() && !head.method.is_safe();
        if !has_own_source && !KEY_HEADERS.iter().any(|name| head.headers.contains_key(*name)) {
            return Caller::Anonymous;
        }
        match self {
            Self::Header(name) => named(only_value(&head.headers, name).map(str::to_owned)),
            Self::Jwt(source) => source.name(&head.headers).await,
            Self::Login { path, id } => {
                let limit = context.route.settings.upstream_timeout.duration();
                let asked = tokio::time::timeout(limit, ask_login(upstreams, context, head, path, id)).await;
                asked.ok().flatten().unwrap_or(Caller::Unknown)
            }
        }
    }
}

impl JwtSource {
    async fn name(&self, headers: &HeaderMap) -> Caller {
        let Some(token) = only_value(headers, &self.header).and_then(|value| value.rsplit(' ').next()) else {
            return Caller::Anonymous;
        };
        let (issuers, _) = self.running.get_or_init(|| {
            let mut tasks = JoinSet::new();
            (Issuers::start(std::slice::from_ref(&self.settings), None, &mut tasks), tasks)
        });
        let verified = match issuers.verify(token) {
            Err(JwtRefusal::Key) => {
                let is_read = issuers.refresh_for(token).await;
                match issuers.verify(token) {
                    Err(JwtRefusal::Key) if !is_read => return Caller::Unknown,
                    verified => verified,
                }
            }
            verified => verified,
        };
        let claims =
            verified.and_then(|jwt| jwt.check(0, clock::wall_unix_ms())).and_then(|()| unverified_claims(token));
        named(claims.ok().and_then(|claims| name_in(claims, self.claims.as_deref())))
    }
}

impl fmt::Debug for JwtSource {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.settings.fmt(f)
    }
}

/// The claims that say who acts, and for whom. `None` if the first of the `chosen` ones is missing: all such tokens would be
/// one caller.
fn name_in(mut claims: Value, chosen: Option<&[String]>) -> Option<String> {
    let members = claims.as_object_mut()?;
    if chosen.and_then(<[String]>::first).is_some_and(|first| members.get(first).is_none_or(Value::is_null)) {
        return None;
    }
    members.retain(|name, _| match chosen {
        Some(chosen) => name == "iss" || chosen.contains(name),
        None => !OF_ONE_TOKEN.split(' ').any(|listed| listed == name),
    });
    claims.sort_all_objects();
    Some(claims.to_string())
}

/// Sends `GET` with the headers of the request, as nginx's `auth_request` does. `None` if the login does not answer.
async fn ask_login(
    upstreams: &UpstreamClient,
    context: &RequestContext,
    head: &Parts,
    path: &PathAndQuery,
    id: &LoginId,
) -> Option<Caller> {
    // A signature may cover any header, so the login gets them all.
    let mut headers = head.headers.clone();
    match id {
        // A login that sends the headers of its request back would let a client choose its name.
        LoginId::Header(name) => drop(headers.remove(name)),
        LoginId::Member(_) => {
            headers.remove(ACCEPT_ENCODING);
            headers.insert(ACCEPT, HeaderValue::from_static("application/json, */*"));
        }
    }
    headers.insert(ORIGINAL_METHOD, head.method.as_str().parse().ok()?);
    headers.insert(ORIGINAL_URI, head.uri.path_and_query()?.as_str().parse().ok()?);
    let limit = context.route.settings.upstream_timeout.duration();
    let (answer, body) = context.ask_upstream(upstreams, Method::GET, path, headers, limit).await?.into_parts();
    match (answer.status, id) {
        (StatusCode::REQUEST_TIMEOUT | StatusCode::TOO_MANY_REQUESTS, _) => None,
        (status, _) if status.is_server_error() => None,
        (status, _) if !status.is_success() => Some(Caller::Anonymous),
        (_, LoginId::Header(name)) => Some(named(only_value(&answer.headers, name).map(str::to_owned))),
        (_, LoginId::Member(pointer)) => {
            let body =
                axum::body::to_bytes(axum::body::Body::new(body), limits::MAX_LOGIN_RESPONSE_BYTES).await.ok()?;
            let document: Value = serde_json::from_slice(&body).unwrap_or_default();
            let id = document.pointer(pointer);
            Some(named(id.and_then(|id| id.as_str().map(str::to_owned).or_else(|| Some(id.as_number()?.to_string())))))
        }
    }
}

fn named(id: Option<String>) -> Caller {
    id.filter(|id| !id.is_empty()).map_or(Caller::Anonymous, Caller::Named)
}

/// `None` for several lines: one of them may be the client's own.
fn only_value<'a>(headers: &'a HeaderMap, name: &HeaderName) -> Option<&'a str> {
    let mut values = headers.get_all(name).iter();
    str::from_utf8(values.next().filter(|_| values.next().is_none())?.as_bytes()).ok()
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn a_renewed_token_has_the_same_name_and_one_for_another_account_has_not() {
        let name = |claims| name_in(claims, None);
        let ada = name(json!({"iss": "a", "sub": "ada", "exp": 1, "jti": "x"}));
        assert_eq!(name(json!({"sub": "ada", "iss": "a", "exp": 2, "sid": "y"})), ada);
        assert_ne!(name(json!({"iss": "a", "sub": "ada", "shop": 2})), ada);
        assert_ne!(name(json!({"iss": "a", "sub": "bob"})), ada);
        let chosen = |claims| name_in(claims, Some(&["email".to_owned(), "shop".to_owned()]));
        assert_eq!(chosen(json!({"email": "ada", "roles": [1]})), chosen(json!({"email": "ada", "roles": [2]})));
        assert_ne!(chosen(json!({"email": "ada", "shop": 1})), chosen(json!({"email": "ada", "shop": 2})));
        assert_eq!(chosen(json!({"sub": "ada", "shop": 1})), None);
    }

    #[test]
    fn a_mistake_in_the_settings_is_named() {
        for (text, advice) in [
            ("", "either header"),
            ("issuer = 'https://id.example'", "needs audience"),
            ("issuer = 'http://id.example'\naudience = 'a'", "use https://"),
            ("issuer = 'https://id.example'\naudience = 'a'\nclaims = []", "name some"),
            ("header = 'x-user'\naudience = 'a'", "either header"),
            ("login = '/me'", "login with header or member"),
            ("login = 'https://shop.example/me'\nheader = 'x-user'", "a path of the upstream"),
            ("login = '/me'\nmember = 'id'", "JSON pointer"),
        ] {
            let error = CallerSource::load(&toml::from_str(text).unwrap()).unwrap_err();
            assert!(error.contains(advice), "{text}: {error}");
        }
    }
}
