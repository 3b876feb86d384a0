//! The authorization code flow of OpenID Connect (Core section 3.1), with PKCE (RFC 7636). The console binds it to a
//! browser. Only the ID token is used.

use base64::Engine as _;
use base64::engine::general_purpose::{STANDARD, URL_SAFE_NO_PAD};
use serde_json::Value;

use super::client::{current_secret, fetch};
use super::issuer::Issuer;
use super::jwt::{VerifiedJwt, unverified_claims};
use super::settings::parse_url;
use crate::cluster_config::access::JwtRefusal;
use crate::ids::Digest;

const NO_ENDPOINT: &str =
    "the provider does not respond, or offers no login: see the node's log, or use an access token";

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
}

impl LoginRequest {
    /// The page of the provider at which the person logs in.
    pub(crate) async fn authorization_url(&self, provider: &Issuer) -> Result<String, String> {
        if provider.discovery().is_none() {
            provider.refresh().await;
        }
        let endpoint = provider.discovery().and_then(|found| found.authorization_endpoint).ok_or(NO_ENDPOINT)?;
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
        let endpoint = provider.discovery().and_then(|found| found.token_endpoint).ok_or(NO_ENDPOINT)?;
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
        verified.map_err(|refusal| refusal.to_string())
    }
}

fn encode_form(fields: &[(&str, &str)]) -> String {
    serde_urlencoded::to_string(fields).expect("pairs of strings are a form")
}
