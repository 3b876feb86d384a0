//! Signs and verifies the tokens of grants, with the cluster keys in the state of partition 0.

use std::sync::{Arc, PoisonError, RwLock};

use holdfast_client::keys;

use crate::base::ids::{HomeId, Nonce, PartitionId, RecordKey, RegionName};
use crate::base::limits;
use crate::region::failure::InvalidInput;
use crate::rules::ending::AfterFailure;
use crate::rules::reservation::reply::Grant;
use crate::storage::codec::token::{self, Claims, ClusterKey, TokenError};

/// The valid cluster keys, the current one first.
#[derive(Default)]
pub(crate) struct TokenSigner {
    keys: RwLock<Arc<[ClusterKey]>>,
}

/// Why a token is not verified.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum VerifyError {
    /// It was not issued by this cluster, or it is for another idempotency key.
    Invalid(InvalidInput),
    /// It is signed with a newer cluster key than this node has applied.
    NewerKey(TokenError),
}

impl TokenSigner {
    fn valid_keys(&self) -> Arc<[ClusterKey]> {
        Arc::clone(&self.keys.read().unwrap_or_else(PoisonError::into_inner))
    }

    /// Copies the cluster keys from the state of partition 0. Returns whether they have changed.
    pub(crate) fn update_keys(&self, keys: &[ClusterKey]) -> bool {
        if *self.valid_keys() == *keys {
            return false;
        }
        *self.keys.write().unwrap_or_else(PoisonError::into_inner) = keys.into();
        true
    }

    /// The number of the current cluster key.
    pub(crate) fn current_key(&self) -> Option<u32> {
        self.valid_keys().first().map(|key| key.id)
    }

    /// Signs the token of a grant. `None` if there is no cluster key yet.
    pub(crate) fn sign(
        &self,
        key: &RecordKey,
        grant: &Grant,
        (nonce, after_failure): (Option<&Nonce>, AfterFailure),
        place: &GrantLocation<'_>,
    ) -> Option<String> {
        let claims = Claims {
            fencing: grant.token,
            tenant: key.tenant.clone(),
            key_hash: keys::key_hash(key.tenant.as_str(), &key.key),
            home: place.home.clone(),
            region: place.region.clone(),
            partition: place.partition,
            fingerprint: grant.fingerprint.clone(),
            endpoint: grant.endpoint.clone(),
            policy_revision: grant.policy_revision,
            nonce: nonce.cloned(),
            after_failure,
            is_crowded: grant.possible_duplicate && grant.attempt > limits::MAX_LAPSING_ATTEMPT,
        };
        self.valid_keys().first().map(|current| token::mint(current, &claims))
    }

    /// Returns the claims of a token that this cluster issued for this key.
    pub(crate) fn verify(&self, key: &RecordKey, text: &str) -> Result<Claims, VerifyError> {
        let valid = self.valid_keys();
        let claims = token::verify(&valid, text).map_err(|error| match error {
            TokenError::UnknownKey(id) if valid.iter().all(|known| known.id < id) => VerifyError::NewerKey(error),
            TokenError::UnknownKey(_) | TokenError::Shape | TokenError::Claims | TokenError::Mac => {
                VerifyError::Invalid(InvalidInput::Token(error.to_string()))
            }
        })?;
        let hash = keys::key_hash(key.tenant.as_str(), &key.key);
        if claims.tenant != key.tenant || claims.key_hash != hash {
            return Err(VerifyError::Invalid(InvalidInput::TokenForAnotherKey));
        }
        Ok(claims)
    }
}

/// Where a grant is made.
pub(crate) struct GrantLocation<'a> {
    pub(crate) home: &'a HomeId,
    pub(crate) region: &'a RegionName,
    pub(crate) partition: PartitionId,
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::base::ids::{EndpointName, Epoch, FencingToken, Fingerprint, IdempotencyKey, TenantId};
    use crate::base::time::LogTime;

    fn stored(id: u32) -> ClusterKey {
        ClusterKey { id, secret: [u8::try_from(id).unwrap(); 32], created_at: LogTime::default() }
    }

    fn key(name: &str) -> RecordKey {
        RecordKey { tenant: TenantId::parse("acme").unwrap(), key: IdempotencyKey::parse(name).unwrap() }
    }

    fn token(tokens: &TokenSigner) -> String {
        let grant = Grant {
            holds: false,
            token: FencingToken { epoch: Epoch(1), sequence: 1 },
            lease_ms: 1,
            lease_revision: 0,
            attempt: 1,
            checkpoint: None,
            possible_duplicate: false,
            repeated: false,
            fingerprint: Fingerprint { version: 0, selection: 0, digest: [1].into(), owner: None },
            endpoint: EndpointName::parse("default").unwrap(),
            policy_revision: 0,
        };
        let eu = RegionName::parse("eu").unwrap();
        let place = GrantLocation { home: &eu.home(), region: &eu, partition: PartitionId(0) };
        tokens.sign(&key("a"), &grant, (None, AfterFailure::Held), &place).unwrap()
    }

    #[test]
    fn a_newer_cluster_key_is_not_called_invalid_and_an_older_one_is() {
        let (ahead, behind) = (TokenSigner::default(), TokenSigner::default());
        ahead.update_keys(&[stored(2), stored(1)]);
        let text = token(&ahead);
        assert!(matches!(behind.verify(&key("a"), &text), Err(VerifyError::NewerKey(_))), "it has no cluster key yet");
        behind.update_keys(&[stored(1)]);
        assert!(matches!(behind.verify(&key("a"), &text), Err(VerifyError::NewerKey(_))));
        behind.update_keys(&[stored(2), stored(1)]);
        assert!(behind.verify(&key("a"), &text).is_ok());
        assert_eq!(behind.verify(&key("b"), &text), Err(VerifyError::Invalid(InvalidInput::TokenForAnotherKey)));
        behind.update_keys(&[stored(4), stored(3)]);
        assert!(
            matches!(behind.verify(&key("a"), &text), Err(VerifyError::Invalid(InvalidInput::Token(_)))),
            "an old key"
        );
    }
}
