//! Verifies a JWT. Signature, issuer and audience are checked once; its times and its key again at each use.

use std::fmt;
use std::sync::{Arc, Weak};

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use jsonwebtoken::errors::ErrorKind;
use jsonwebtoken::jwk::{Jwk, KeyAlgorithm, PublicKeyUse};
use jsonwebtoken::{AlgorithmFamily, DecodingKey, Header, Validation};
use serde_json::Value;

use super::claims;
use super::settings::IssuerSettings;
use crate::base::ids::ClaimValue;
use crate::base::limits;
use crate::rules::cluster_config::access::JwtRefusal;
use crate::rules::cluster_config::credentials::{IssuedName, Proof};

/// What an issuer has signed about a caller. It does not contain the token.
#[derive(Debug)]
pub(crate) struct VerifiedJwt {
    /// `ISSUER:NAME`, for the audit log. No credential has a colon in its name.
    pub(crate) holder: String,
    /// Its subject, then its groups.
    pub(crate) proofs: Vec<Proof>,
    /// Why groups may be missing, for the message of a refusal.
    pub(super) groups_problem: Option<String>,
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

/// Whether a bearer token begins like a JWT: with `{` and a quote or white space, in base64url.
pub(crate) fn is_jwt(token: &str) -> bool {
    matches!(token.get(..2), Some("ey" | "ew"))
}

impl VerifiedJwt {
    pub(super) fn new(token: &str, issuer: &IssuerSettings, keys: &[Arc<SigningKey>]) -> Result<Self, JwtRefusal> {
        // The library does not parse `alg: none`. With HMAC, all who can read the keys could sign.
        let header =
            jsonwebtoken::decode_header(token).ok().filter(|header| header.alg.family() != AlgorithmFamily::Hmac);
        let header = header.ok_or(JwtRefusal::Algorithm)?;
        let mut validation = Validation::new(header.alg);
        validation.set_required_spec_claims(&["sub", "exp"]);
        // Checked below with the issuer, because some providers deviate from the standard.
        validation.validate_aud = false;
        // Left to `check`.
        validation.validate_exp = false;
        for key in keys.iter().filter(|key| key.fits(&header)) {
            match jsonwebtoken::decode::<Value>(token, &key.decoding, &validation).map_err(|error| error.into_kind()) {
                Ok(signed) if !claims::has_issuer(&signed.claims, &issuer.entry.url) => return Err(JwtRefusal::Issuer),
                Ok(signed) if !claims::has_audience(&signed.claims, &issuer.entry.audience) => {
                    return Err(JwtRefusal::Audience);
                }
                Ok(signed) => return Self::from_claims(&signed.claims, issuer, key).ok_or(JwtRefusal::Malformed),
                Err(ErrorKind::InvalidSignature) => {}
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

    /// Takes the name for the audit log from `claims`, if they have a valid one.
    pub(super) fn read_name(&mut self, claims: &Value, issuer: &IssuerSettings) {
        if let Some(name) = claims::texts(claims, &issuer.entry.name_claim).find_map(|text| issued_name(issuer, text)) {
            self.holder = holder(&name);
        }
    }

    /// Adds the groups in `claims`.
    pub(super) fn read_groups(&mut self, claims: &Value, issuer: &IssuerSettings) {
        let path = &issuer.entry.groups_claim;
        let groups = claims::texts(claims, path).take(limits::MAX_JWT_GROUPS);
        self.proofs.extend(groups.filter_map(|text| issued_name(issuer, text)).map(Proof::Group));
        self.groups_problem = claims::groups_problem(claims, path);
    }

    fn from_claims(claims: &Value, issuer: &IssuerSettings, key: &Arc<SigningKey>) -> Option<Self> {
        let unix_ms = |seconds: &Value| seconds.as_f64().map(|seconds| (seconds * 1_000.0) as u64);
        let subject = issued_name(issuer, claims.get("sub")?.as_str()?)?;
        let mut jwt = Self {
            holder: holder(&subject),
            proofs: vec![Proof::Subject(subject)],
            groups_problem: None,
            not_before_unix_ms: claims.get("nbf").map_or(Some(0), unix_ms)?,
            expires_at_unix_ms: unix_ms(claims.get("exp")?)?,
            key: Arc::downgrade(key),
        };
        jwt.read_name(claims, issuer);
        jwt.read_groups(claims, issuer);
        Some(jwt)
    }
}

/// The names that an operator needs to give the holder a role.
impl fmt::Display for VerifiedJwt {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut groups = Vec::new();
        for proof in &self.proofs {
            match proof {
                Proof::Subject(subject) => write!(f, "the subject {:?}", subject.name.as_str())?,
                Proof::Group(group) => groups.push(group.name.as_str()),
                Proof::Token(_) | Proof::Certificate(_) => {}
            }
        }
        match groups.split_at(groups.len().min(limits::MAX_GROUPS_SHOWN)) {
            ([], _) => write!(f, " and no groups")?,
            (all, []) => write!(f, " and the groups {all:?}")?,
            (first, others) => write!(f, ", the groups {first:?} and {} more", others.len())?,
        }
        self.groups_problem.as_ref().map_or(Ok(()), |problem| write!(f, "; {problem}"))
    }
}

impl SigningKey {
    /// `None` for a key of an unknown type or for another use, which must not make the others of its set unusable.
    pub(super) fn parse(jwk: &Value) -> Option<Self> {
        let jwk: Jwk = serde_json::from_value(with_canonical_numbers(jwk.clone())?).ok()?;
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
pub(crate) fn unverified_claims(token: &str) -> Result<Value, JwtRefusal> {
    if token.len() > limits::MAX_JWT_BYTES {
        return Err(JwtRefusal::Malformed);
    }
    jsonwebtoken::dangerous::insecure_decode_claims(token).map_err(|_| JwtRefusal::Malformed)
}

fn issued_name(issuer: &IssuerSettings, text: &str) -> Option<IssuedName> {
    Some(IssuedName { issuer: issuer.name.clone(), name: ClaimValue::parse(text).ok()? })
}

fn holder(issued: &IssuedName) -> String {
    let mut holder = format!("{}:{}", issued.issuer, issued.name);
    holder.truncate(holder.floor_char_boundary(limits::MAX_ACTOR_BYTES));
    holder
}

/// Writes the numbers of a JWK as RFC 7518 section 6 requires: those of RSA without leading zeros, coordinates in the full
/// size of their curve. Some issuers add a sign byte, as Java's `BigInteger` does, or use standard Base64.
fn with_canonical_numbers(mut jwk: Value) -> Option<Value> {
    let size_bytes: usize = match jwk.get("crv").and_then(Value::as_str) {
        Some("P-256" | "Ed25519") => 32,
        Some("P-384") => 48,
        Some(_) | None => 0,
    };
    for field in ["n", "e", "x", "y"] {
        let Some(Value::String(text)) = jwk.get_mut(field) else { continue };
        let bytes = URL_SAFE_NO_PAD.decode(text.trim_end_matches('=').replace('+', "-").replace('/', "_")).ok()?;
        let digits: Vec<u8> = bytes.into_iter().skip_while(|byte| *byte == 0).collect();
        let zeros = vec![0; size_bytes.saturating_sub(digits.len())];
        *text = URL_SAFE_NO_PAD.encode([zeros, digits].concat());
    }
    Some(jwk)
}

#[cfg(test)]
mod tests {
    use base64::engine::general_purpose::STANDARD;
    use proptest::prelude::*;
    use proptest::test_runner::RngSeed;
    use serde_json::json;

    use super::*;

    proptest! {
        #![proptest_config(ProptestConfig { rng_seed: RngSeed::Fixed(5), ..ProptestConfig::default() })]

        #[test]
        fn leading_zeros_and_the_alphabet_do_not_change_a_key(first in 1..=255_u8, rest: [u8; 30], zeros in 0..3_usize) {
            let number = |zeros: usize| [vec![0; zeros], vec![first], rest.to_vec()].concat();
            let written = STANDARD.encode(number(zeros));
            let rsa = with_canonical_numbers(json!({ "n": written })).unwrap();
            let curve = with_canonical_numbers(json!({ "crv": "P-256", "x": written })).unwrap();
            prop_assert_eq!(&rsa["n"], &URL_SAFE_NO_PAD.encode(number(0)));
            prop_assert_eq!(&curve["x"], &URL_SAFE_NO_PAD.encode(number(1)));
        }
    }
}
