//! A grant's token: `<epoch>.<sequence>.<base64url of claims and MAC>`.
//!
//! The claims describe the grant, so that any region can verify that it was made, and record its completion without
//! knowing it.
//!
//! The MAC is HMAC-SHA-256, truncated to 16 bytes, over the domain `holdfast-token-v1`, epoch, sequence and claims.

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use bytes::Bytes;
use hmac::{Hmac, KeyInit as _, Mac as _};
use sha2::Sha256;

use crate::base::ids::{
    EndpointName, Epoch, FencingToken, Fingerprint, HomeId, Nonce, PartitionId, RegionName, TenantId,
};
use crate::base::limits;
use crate::base::time::LogTime;
use crate::rules::ending::AfterFailure;
use crate::storage::codec::record::{endpoint_from, fingerprint_from, nonce_from};
use crate::storage::codec::{FORMAT, decode_message, pb, wire};

const DOMAIN: &[u8] = b"holdfast-token-v1";
const MAC_BYTES: usize = 16;
const USUAL_TOKEN_BYTES: usize = 256;
const WHAT: &str = "a token";

/// A key that signs tokens.
#[derive(Clone, PartialEq, Eq)]
pub struct ClusterKey {
    /// Its number, which every token names.
    pub id: u32,
    /// Its secret.
    pub secret: [u8; 32],
    /// When it was created. 0 if that is not recorded.
    pub created_at: LogTime,
}

impl std::fmt::Debug for ClusterKey {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "ClusterKey({})", self.id)
    }
}

/// The contents of a token.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Claims {
    /// The fencing token.
    pub fencing: FencingToken,
    /// The tenant of the key.
    pub tenant: TenantId,
    /// SHA-256 of the tenant, a zero byte and the key.
    pub key_hash: [u8; 32],
    /// The key's home.
    pub home: HomeId,
    /// The region that made the grant.
    pub region: RegionName,
    /// The key's partition.
    pub partition: PartitionId,
    /// The fingerprint of the request.
    pub fingerprint: Fingerprint,
    /// The endpoint.
    pub endpoint: EndpointName,
    /// The policy revision.
    pub policy_revision: u32,
    /// The random name of the attempt.
    pub nonce: Option<Nonce>,
    /// What follows a failure of the attempt. It depends on the request's path and on earlier grants, which an End lacks.
    pub after_failure: AfterFailure,
    /// The key has so many attempts that have lapsed that a failure releases this one.
    pub is_crowded: bool,
}

/// Why a token is refused.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum TokenError {
    /// The text is not `<epoch>.<sequence>.<base64url>`.
    #[error("it is not <epoch>.<sequence>.<claims>: send the token as it was granted")]
    Shape,
    /// The claims cannot be decoded.
    #[error("its claims do not decode: send the token as it was granted")]
    Claims,
    /// The cluster key that signed it is no longer valid.
    #[error("it was signed with the cluster key {0}, which is no longer valid")]
    UnknownKey(u32),
    /// The MAC is wrong.
    #[error("its MAC is wrong: it was not granted by this cluster, or was changed")]
    Mac,
}

fn mac(key: &ClusterKey, fencing: FencingToken, claims: &[u8]) -> Option<Hmac<Sha256>> {
    let mut mac = Hmac::<Sha256>::new_from_slice(&key.secret).ok()?;
    mac.update(DOMAIN);
    mac.update(&fencing.epoch.0.to_be_bytes());
    mac.update(&fencing.sequence.to_be_bytes());
    mac.update(claims);
    Some(mac)
}

/// Creates a token, signed with a cluster key.
#[must_use]
pub fn mint(key: &ClusterKey, claims: &Claims) -> String {
    // The fields of `pb::TokenClaims`, written without a copy of each.
    let mut bytes = Vec::with_capacity(USUAL_TOKEN_BYTES);
    bytes.push(FORMAT);
    wire::number(&mut bytes, 1, key.id.into());
    wire::bytes(&mut bytes, 2, claims.tenant.as_str().as_bytes());
    wire::bytes(&mut bytes, 3, &claims.key_hash);
    wire::bytes(&mut bytes, 4, claims.home.as_str().as_bytes());
    wire::bytes(&mut bytes, 5, claims.region.as_str().as_bytes());
    wire::number(&mut bytes, 6, claims.partition.0.into());
    wire::fingerprint(&mut bytes, 7, &claims.fingerprint);
    wire::bytes(&mut bytes, 8, claims.endpoint.as_str().as_bytes());
    wire::number(&mut bytes, 9, claims.policy_revision.into());
    wire::nonce(&mut bytes, 10, claims.nonce.as_ref());
    let after_failure = match claims.after_failure {
        AfterFailure::Held => 0,
        AfterFailure::Stored => 1,
        AfterFailure::Repeated => 2,
    };
    wire::number(&mut bytes, 11, after_failure);
    wire::number(&mut bytes, 12, claims.is_crowded.into());
    if let Some(mac) = mac(key, claims.fencing, &bytes) {
        bytes.extend(mac.finalize().into_bytes().iter().take(MAC_BYTES));
    }
    let mut text = format!("{}.{}.", claims.fencing.epoch, claims.fencing.sequence);
    URL_SAFE_NO_PAD.encode_string(&bytes, &mut text);
    text
}

/// Whether a token claims to be of a `local` grant, which only its region knows. Does not check the MAC: [`verify`]
/// does.
#[must_use]
pub(crate) fn is_local(text: &str) -> bool {
    text.starts_with("0.")
}

/// Parses a token and checks its MAC with the valid cluster keys.
///
/// # Errors
/// If it cannot be parsed, names an unknown cluster key, or has a wrong MAC.
pub fn verify(keys: &[ClusterKey], text: &str) -> Result<Claims, TokenError> {
    if text.len() > limits::MAX_TOKEN_BYTES {
        return Err(TokenError::Shape);
    }
    let mut parts = text.splitn(3, '.');
    let (Some(epoch), Some(sequence), Some(rest)) = (parts.next(), parts.next(), parts.next()) else {
        return Err(TokenError::Shape);
    };
    let fencing = FencingToken { epoch: Epoch(number(epoch)?), sequence: number(sequence)? };
    let mut signed = Bytes::from(URL_SAFE_NO_PAD.decode(rest).map_err(|_| TokenError::Shape)?);
    let tag = signed.split_off(signed.len().checked_sub(MAC_BYTES).ok_or(TokenError::Shape)?);
    let message: pb::TokenClaims = decode_message(WHAT, signed.clone()).map_err(|_| TokenError::Claims)?;
    let key = keys.iter().find(|key| key.id == message.key_id).ok_or(TokenError::UnknownKey(message.key_id))?;
    mac(key, fencing, &signed).ok_or(TokenError::Mac)?.verify_truncated_left(&tag).map_err(|_| TokenError::Mac)?;
    claims(fencing, message).ok_or(TokenError::Claims)
}

/// Parses a decimal number in the canonical form that `mint` writes.
fn number(text: &str) -> Result<u64, TokenError> {
    let canonical = text.bytes().all(|byte| byte.is_ascii_digit()) && (text == "0" || !text.starts_with('0'));
    if !canonical {
        return Err(TokenError::Shape);
    }
    text.parse().map_err(|_| TokenError::Shape)
}

fn text(name: &[u8]) -> Option<&str> {
    std::str::from_utf8(name).ok()
}

fn claims(fencing: FencingToken, message: pb::TokenClaims) -> Option<Claims> {
    Some(Claims {
        fencing,
        tenant: TenantId::parse(text(&message.tenant)?).ok()?,
        key_hash: message.key_hash.as_ref().try_into().ok()?,
        home: HomeId::parse(text(&message.home)?).ok()?,
        region: RegionName::parse(text(&message.region)?).ok()?,
        partition: PartitionId(u16::try_from(message.partition).ok()?),
        fingerprint: fingerprint_from(message.fingerprint, WHAT).ok()?,
        endpoint: endpoint_from(text(&message.endpoint)?, WHAT).ok()?,
        policy_revision: message.policy_revision,
        nonce: nonce_from(&message.nonce, WHAT).ok()?,
        after_failure: match message.after_failure {
            1 => AfterFailure::Stored,
            2 => AfterFailure::Repeated,
            _ => AfterFailure::Held,
        },
        is_crowded: message.crowded,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn claims() -> Claims {
        Claims {
            fencing: FencingToken { epoch: Epoch(1), sequence: 7 },
            tenant: TenantId::parse("acme").unwrap(),
            key_hash: [9; 32],
            home: HomeId::parse("eu").unwrap(),
            region: RegionName::parse("eu").unwrap(),
            partition: PartitionId(3),
            fingerprint: Fingerprint { version: 1, selection: 1, digest: [4; 32].into(), owner: None },
            endpoint: EndpointName::parse("POST /v1/charges").unwrap(),
            policy_revision: 2,
            nonce: Some(Nonce::parse(&[1, 2, 3]).unwrap()),
            after_failure: AfterFailure::Held,
            is_crowded: false,
        }
    }

    #[test]
    fn a_token_is_valid_only_as_it_was_signed() {
        let old = ClusterKey { id: 1, secret: [1; 32], created_at: LogTime::default() };
        let new = ClusterKey { id: 2, secret: [2; 32], created_at: LogTime::default() };
        let text = mint(&old, &claims());
        assert_eq!(verify(&[new.clone(), old.clone()], &text), Ok(claims()));
        assert_eq!(verify(&[new], &text), Err(TokenError::UnknownKey(1)));
        assert_eq!(verify(std::slice::from_ref(&old), &text.replacen("1.7.", "1.8.", 1)), Err(TokenError::Mac));
        assert_eq!(verify(std::slice::from_ref(&old), &text.replacen("1.7.", "1.07.", 1)), Err(TokenError::Shape));
        assert_eq!(verify(&[old], "nonsense"), Err(TokenError::Shape));
    }

    #[test]
    fn every_flipped_character_is_refused() {
        let key = ClusterKey { id: 1, secret: [1; 32], created_at: LogTime::default() };
        let text = mint(&key, &claims());
        for at in 0..text.len() {
            for replacement in ['A', 'z', '0', '.', '-'] {
                let mut other: Vec<char> = text.chars().collect();
                if other[at] == replacement {
                    continue;
                }
                other[at] = replacement;
                let other: String = other.into_iter().collect();
                assert!(verify(std::slice::from_ref(&key), &other).is_err(), "accepted {other}");
            }
        }
    }

    #[test]
    fn the_longest_claims_fit() {
        let mut claims = claims();
        claims.tenant = TenantId::parse(&"t".repeat(limits::MAX_TENANT_BYTES)).unwrap();
        claims.endpoint = EndpointName::parse(&"e".repeat(limits::MAX_ENDPOINT_BYTES)).unwrap();
        claims.region = RegionName::parse(&"h".repeat(32)).unwrap();
        claims.home = claims.region.home();
        claims.fingerprint.digest = [7; limits::MAX_FINGERPRINT_BYTES].into();
        claims.nonce = Some(Nonce::parse(&[5; limits::MAX_NONCE_BYTES]).unwrap());
        claims.fencing = FencingToken { epoch: Epoch(u64::MAX), sequence: u64::MAX };
        let key = ClusterKey { id: u32::MAX, secret: [1; 32], created_at: LogTime::default() };
        let text = mint(&key, &claims);
        assert!(text.len() <= limits::MAX_TOKEN_BYTES, "{}", text.len());
        assert_eq!(verify(&[key], &text), Ok(claims));
    }
}
