//! The authorization code flow of OpenID Connect (Core section 3.1), with PKCE (RFC 7636). The console binds it to a
//! browser. The ID token says who the person is. UserInfo adds the name and the groups, if the ID token lacks them.

use base64::Engine as _;
use base64::engine::general_purpose::{STANDARD, URL_SAFE_NO_PAD};
use serde_json::Value;

use super::claims;
use super::client::{current_secret, fetch};
use super::issuer::Issuer;
use super::jwt::{VerifiedJwt, unverified_claims};
use super::settings::parse_url;
use crate::base::ids::Digest;
use crate::rules::cluster_config::access::JwtRefusal;

/// The values of one login, which are the same in both of its steps.
pub(crate) struct LoginRequest {
    pub(crate) redirect_uri: String,
    pub(crate) state: String,
    pub(crate) nonce: String,
    pub(crate) code_verifier: String,
}

#[derive(serde::Deserialize)]
struct TokenResponse {
    id_token: String,
    access_token: Option<String>,
}

impl LoginRequest {
    /// The page of the provider at which the person logs in.
    pub(crate) async fn authorization_url(&self, provider: &Issuer) -> Result<String, String> {
        if provider.discovery().is_none() {
            provider.refresh().await;
        }
        let endpoint = provider.discovery().and_then(|found| found.authorization_endpoint);
        let endpoint = endpoint.ok_or_else(|| no_endpoint(provider))?;
        let separator = if parse_url(&endpoint)?.query().is_some() { '&' } else { '?' };
        let entry = &provider.settings.entry;
        let scope = format!("openid {}", entry.scopes.as_ref().map_or_else(|| "email".to_owned(), |all| all.join(" ")));
        let challenge = URL_SAFE_NO_PAD.encode(Digest::of(self.code_verifier.as_bytes()).0);
        let query = encode_form(&[
            ("response_type", "code"),
            ("client_id", entry.audience.as_str()),
            ("redirect_uri", self.redirect_uri.as_str()),
            ("scope", scope.trim_end()),
            ("state", self.state.as_str()),
            ("nonce", self.nonce.as_str()),
            ("code_challenge", challenge.as_str()),
            ("code_challenge_method", "S256"),
        ]);
        Ok(format!("{endpoint}{separator}{query}"))
    }

    /// Exchanges the code with which the browser has returned for the person's ID token.
    pub(crate) async fn redeem(&self, provider: &Issuer, code: &str) -> Result<VerifiedJwt, String> {
        let endpoint = provider.discovery().and_then(|found| found.token_endpoint);
        let endpoint = endpoint.ok_or_else(|| no_endpoint(provider))?;
        let (entry, tls) = (&provider.settings.entry, &provider.settings.tls);
        let client_id = entry.audience.as_str();
        let basic = current_secret(entry.client_secret_file.clone()).await?.map(|secret| {
            // Both parts are escaped as in a form (RFC 6749 section 2.3.1), so the only `=` is the one between them.
            format!("Basic {}", STANDARD.encode(encode_form(&[(client_id, secret.as_str())]).replace('=', ":")))
        });
        let mut fields = vec![
            ("grant_type", "authorization_code"),
            ("code", code),
            ("redirect_uri", self.redirect_uri.as_str()),
            ("code_verifier", self.code_verifier.as_str()),
        ];
        if basic.is_none() {
            fields.push(("client_id", client_id));
        }
        let response: TokenResponse = fetch(tls, &endpoint, basic.as_deref(), Some(encode_form(&fields))).await?;
        let token = response.id_token;
        let claims = unverified_claims(&token).map_err(|refusal| refusal.to_string())?;
        let is_for_other_client = claims.get("azp").is_some_and(|party| party.as_str() != Some(client_id));
        if is_for_other_client || claims.get("nonce").and_then(Value::as_str) != Some(self.nonce.as_str()) {
            return Err("the ID token belongs to another login: log in again".to_owned());
        }
        let mut verified = provider.verify(&token);
        if matches!(verified, Err(JwtRefusal::Key)) && provider.refresh().await {
            verified = provider.verify(&token);
        }
        let mut jwt = verified.map_err(|refusal| refusal.to_string())?;
        if let Some(access_token) = &response.access_token {
            add_user_info(&mut jwt, &claims, provider, access_token).await;
        }
        Ok(jwt)
    }
}

/// Adds what the claims of the ID token lack: a provider may return those of a scope only from UserInfo (Core section
/// 5.4). If that fails, the login goes on, because the ID token alone may have a role.
async fn add_user_info(jwt: &mut VerifiedJwt, id_claims: &Value, provider: &Issuer, access_token: &str) {
    let settings = &provider.settings;
    let lacks_name = claims::find(id_claims, &settings.entry.name_claim).is_none();
    let lacks_groups = claims::find(id_claims, &settings.entry.groups_claim).is_none();
    let endpoint = provider.discovery().and_then(|found| found.userinfo_endpoint);
    let Some(endpoint) = endpoint.filter(|_| lacks_name || lacks_groups) else { return };
    let bearer = format!("Bearer {access_token}");
    let error = match fetch::<Value>(&settings.tls, &endpoint, Some(&bearer), None).await {
        // Core section 5.3.2 requires this check.
        Ok(info) if info.get("sub") != id_claims.get("sub") => format!("{endpoint} describes another subject"),
        Ok(info) => {
            if lacks_name {
                jwt.read_name(&info, settings);
            }
            if lacks_groups && claims::find(&info, &settings.entry.groups_claim).is_some() {
                jwt.read_groups(&info, settings);
            }
            return;
        }
        Err(error) => error,
    };
    tracing::warn!(issuer = provider.name(), name = jwt.holder, %error, "cannot read the user info of a login");
    if let Some(problem) = jwt.groups_problem.as_mut().filter(|_| lacks_groups) {
        *problem = format!("UserInfo, which may have the groups, failed: {error}; in the ID token, {problem}");
    }
}

fn no_endpoint(provider: &Issuer) -> String {
    let cause = provider.failure().map(|failure| format!(" ({failure})")).unwrap_or_default();
    format!("the provider does not respond, or offers no login{cause}: use an access token")
}

fn encode_form(fields: &[(&str, &str)]) -> String {
    serde_urlencoded::to_string(fields).expect("pairs of strings are a form")
}
