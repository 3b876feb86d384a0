//! Verifies a JWT. Signature, issuer and audience are checked once; its times and its key again at each use.

use std::sync::{Arc, Weak};

use jsonwebtoken::errors::ErrorKind;
use jsonwebtoken::jwk::{Jwk, KeyAlgorithm, PublicKeyUse};
use jsonwebtoken::{AlgorithmFamily, DecodingKey, Header, Validation};
use serde_json::Value;

use super::settings::IssuerSettings;
use crate::cluster_config::access::JwtRefusal;
use crate::cluster_config::credentials::{IssuedName, Proof};
use crate::ids::ClaimValue;
use crate::limits;

/// What an issuer has signed about a caller. It does not contain the token.
#[derive(Debug)]
pub(crate) struct VerifiedJwt {
    /// `ISSUER:NAME`, for the audit log. No credential has a colon in its name.
    pub(crate) holder: String,
    /// Its subject, then its groups.
    pub(crate) proofs: Vec<Proof>,
    not_before_unix_ms: u64,
    expires_at_unix_ms: u64,
    key: Weak<SigningKey>,
}

/// A key of an issuer.
#[derive(Debug)]
pub(super) struct SigningKey {
    jwk: Jwk,
    decoding: DecodingKey,
}

/// Whether a bearer token begins like a JWT: with `{"` in base64url.
pub(crate) fn is_jwt(token: &str) -> bool {
    token.starts_with("eyJ")
}

impl VerifiedJwt {
    pub(super) fn new(token: &str, issuer: &IssuerSettings, keys: &[Arc<SigningKey>]) -> Result<Self, JwtRefusal> {
        // The library does not parse `alg: none`. With HMAC, all who can read the keys could sign.
        let header =
            jsonwebtoken::decode_header(token).ok().filter(|header| header.alg.family() != AlgorithmFamily::Hmac);
        let header = header.ok_or(JwtRefusal::Algorithm)?;
        let mut validation = Validation::new(header.alg);
        validation.set_required_spec_claims(&["iss", "aud", "sub", "exp"]);
        validation.set_issuer(&[&issuer.entry.url]);
        validation.set_audience(&[&issuer.entry.audience]);
        // Left to `check`.
        validation.validate_exp = false;
        for key in keys.iter().filter(|key| key.fits(&header)) {
            match jsonwebtoken::decode::<Value>(token, &key.decoding, &validation).map_err(|error| error.into_kind()) {
                Ok(signed) => return Self::from_claims(&signed.claims, issuer, key).ok_or(JwtRefusal::Malformed),
                Err(ErrorKind::InvalidSignature) => {}
                Err(ErrorKind::InvalidIssuer) => return Err(JwtRefusal::Issuer),
                Err(ErrorKind::InvalidAudience) => return Err(JwtRefusal::Audience),
                Err(_) => return Err(JwtRefusal::Malformed),
            }
        }
        Err(JwtRefusal::Key)
    }

    /// Checks that the token is valid now, or expired less than `grace_ms` ago.
    pub(crate) fn check(&self, grace_ms: u64, now_unix_ms: u64) -> Result<(), JwtRefusal> {
        if !self.has_current_key() {
            return Err(JwtRefusal::Key);
        }
        if now_unix_ms.saturating_add(limits::JWT_CLOCK_SKEW_MS) < self.not_before_unix_ms {
            return Err(JwtRefusal::NotYetValid);
        }
        if self.expires_at_unix_ms.saturating_add(grace_ms) <= now_unix_ms {
            return Err(JwtRefusal::Expired);
        }
        Ok(())
    }

    /// Whether the issuer still has the key that signed it.
    pub(super) fn has_current_key(&self) -> bool {
        self.key.strong_count() > 0
    }

    fn from_claims(claims: &Value, issuer: &IssuerSettings, key: &Arc<SigningKey>) -> Option<Self> {
        let issued = |text: &str| Some(IssuedName { issuer: issuer.name.clone(), name: ClaimValue::parse(text).ok()? });
        let unix_ms = |seconds: &Value| seconds.as_f64().map(|seconds| (seconds * 1_000.0) as u64);
        let subject = issued(claims.get("sub")?.as_str()?)?;
        let groups = texts(claims, issuer.entry.groups_claim.as_deref().unwrap_or("groups"));
        let groups = groups.take(limits::MAX_JWT_GROUPS).filter_map(issued).map(Proof::Group);

        let name_claim = issuer.entry.name_claim.as_deref().unwrap_or("email");
        // A person may have entered the address of another one. Some issuers write the flag as a string.
        let is_unverified = name_claim == "email"
            && claims
                .get("email_verified")
                .is_some_and(|flag| flag.as_bool() != Some(true) && flag.as_str() != Some("true"));
        let name = texts(claims, name_claim).find(|name| !is_unverified && ClaimValue::parse(name).is_ok());
        let mut holder = format!("{}:{}", issuer.name, name.unwrap_or(subject.name.as_str()));
        holder.truncate(holder.floor_char_boundary(limits::MAX_ACTOR_BYTES));
        Some(Self {
            holder,
            proofs: std::iter::once(Proof::Subject(subject)).chain(groups).collect(),
            not_before_unix_ms: claims.get("nbf").map_or(Some(0), unix_ms)?,
            expires_at_unix_ms: unix_ms(claims.get("exp")?)?,
            key: Arc::downgrade(key),
        })
    }
}

impl SigningKey {
    /// `None` for a key of an unknown type or for another use, which must not make the others of its set unusable.
    pub(super) fn parse(jwk: &Value) -> Option<Self> {
        let jwk: Jwk = serde_json::from_value(jwk.clone()).ok()?;
        let decoding = DecodingKey::from_jwk(&jwk).ok()?;
        matches!(jwk.common.public_key_use, None | Some(PublicKeyUse::Signature)).then_some(Self { jwk, decoding })
    }

    pub(super) fn is_same(&self, other: &Self) -> bool {
        self.jwk == other.jwk
    }

    fn fits(&self, header: &Header) -> bool {
        let common = &self.jwk.common;
        self.decoding.family() == header.alg.family()
            && common.key_algorithm.is_none_or(|only| only == KeyAlgorithm::from(header.alg))
            && (header.kid.is_none() || header.kid == common.key_id)
    }
}

/// The claims of a token, whether or not its signature is valid.
pub(super) fn unverified_claims(token: &str) -> Result<Value, JwtRefusal> {
    if token.len() > limits::MAX_JWT_BYTES {
        return Err(JwtRefusal::Malformed);
    }
    jsonwebtoken::dangerous::insecure_decode_claims(token).map_err(|_| JwtRefusal::Malformed)
}

/// The values of a claim that is a string or a list of strings.
pub(super) fn texts<'a>(claims: &'a Value, claim: &str) -> impl Iterator<Item = &'a str> + use<'a> {
    let values: &[Value] = match claims.get(claim) {
        Some(Value::Array(values)) => values,
        Some(value) => std::slice::from_ref(value),
        None => &[],
    };
    values.iter().filter_map(Value::as_str)
}
