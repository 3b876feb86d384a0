//! Finds the key of a webhook's event for the receiver that got it. Services that share a tenant and an endpoint name
//! each have to run the event, and one service must not run it again under a new secret or another host name.
//!
//! The first receiver uses the key and the fingerprint of version 0.3, so that both versions can run side by side.
//! While it holds the first grant, and before it executes, it writes an *owner record* with its mark. A receiver that
//! finds another's mark goes on to the next key. A key without an owner record counts as every receiver's own.
//! Marks cannot tell two receivers from one that has moved, so only the first run of an event is without the flag.

use std::sync::Arc;
use std::time::Duration;

use axum::extract::NestedPath;
use http::request::Parts;

use super::comparison::ReserveInput;
use super::protected_request::fails_open;
use super::service::Endpoint;
use crate::client::{Envelope, Error, Grant, Outcome, Reserve, ReserveResponse};
use crate::http::receiver::{self, Identity, ReceiverMark};
use crate::http::{RECEIVERS_ENDPOINT, single_header};
use crate::keys::IdempotencyKey;

/// The delivery of a signed event to one receiver.
pub(super) struct Delivery {
    /// The key without a scope.
    event: IdempotencyKey,
    scope: String,
    mark: ReceiverMark,
}

impl Delivery {
    /// `None` unless the layer verifies the requests of the endpoint.
    pub(super) fn of(endpoint: &Endpoint, event: &IdempotencyKey, parts: &Parts) -> Option<Self> {
        let webhook = endpoint.rules.key_source().as_webhook()?;
        let authority = parts.uri.authority().map(|authority| authority.as_str());
        let host = authority.or_else(|| single_header(&parts.headers, "host")).unwrap_or_default();
        // Within `Router::nest` the path lacks the prefix, which may be all that tells two receivers apart.
        let prefix = parts.extensions.get::<NestedPath>().map_or("", |nested| nested.as_str().trim_end_matches('/'));
        let mark = ReceiverMark::new(webhook, host, &format!("{prefix}{}", parts.uri.path()), event);
        Some(Self { event: event.clone(), scope: endpoint.scope(parts)?, mark })
    }

    /// Reserves this receiver's key, and leaves that key in `input`. If other receivers own all keys, the outcome is a
    /// mismatch.
    pub(super) async fn reserve(
        &self,
        endpoint: &Arc<Endpoint>,
        input: &mut ReserveInput,
    ) -> Result<ReserveResponse, Error> {
        // No receiver waits before it knows that the running attempt is its own.
        let first = input.reserve_first(endpoint, Duration::ZERO, || self.second_key()).await?;
        self.find_own_key(endpoint, input, first).await.map_err(Error::without_failing_open)
    }

    /// Whether a grant needs the flag because another receiver, which may be this one after a move, has the event.
    pub(super) async fn may_have_run_elsewhere(&self, endpoint: &Endpoint, grant: &Grant) -> bool {
        let is_first = self.event.scoped(&self.scope).is_some_and(|first| first.as_str() == grant.key());
        let was_released = grant.attempt() > 1 && !grant.possible_duplicate();
        let is_shared = !is_first || (was_released && self.may_have_second_receiver(endpoint, grant.tenant()).await);
        if is_shared {
            endpoint.shared.warnings.other_receiver(&endpoint.name);
        }
        is_shared
    }

    /// Also true if the store does not say.
    pub(super) async fn may_have_second_receiver(&self, endpoint: &Endpoint, tenant: &str) -> bool {
        let Some(second) = self.second_key() else { return false };
        !matches!(endpoint.shared.client.lookup(tenant, &second).await, Ok(None))
    }

    fn second_key(&self) -> Option<String> {
        receiver::keys(&self.event, &self.scope).nth(1).map(|key| key.as_str().to_owned())
    }

    async fn find_own_key(
        &self,
        endpoint: &Arc<Endpoint>,
        input: &mut ReserveInput,
        mut response: ReserveResponse,
    ) -> Result<ReserveResponse, Error> {
        let wait = endpoint.rules.wait();
        let mut later_keys = receiver::keys(&self.event, &self.scope).skip(1);
        loop {
            let mut is_own = self.owns_key(endpoint, input, &response.outcome).await?;
            if is_own && matches!(response.outcome, Outcome::InProgress { .. }) && !wait.is_zero() {
                response = input.reserve(endpoint, wait).await?;
                is_own = self.owns_key(endpoint, input, &response.outcome).await?;
            }
            if is_own {
                return Ok(response);
            }
            let Some(key) = later_keys.next() else {
                return Ok(ReserveResponse { outcome: Outcome::Mismatch, ..response });
            };
            input.key.key = key;
            response = input.reserve(endpoint, Duration::ZERO).await?;
        }
    }

    /// Returns whether the outcome applies to this receiver. Unless it does, a grant is released.
    async fn owns_key(&self, endpoint: &Endpoint, input: &ReserveInput, outcome: &Outcome) -> Result<bool, Error> {
        match outcome {
            Outcome::Granted(grant) => match self.record_owner(endpoint, input, grant).await {
                Ok(true) => Ok(true),
                Err(error) if fails_open(&error, &endpoint.rules) => Ok(true),
                unusable @ (Ok(false) | Err(_)) => {
                    let _lapses = grant.release().await;
                    unusable
                }
            },
            Outcome::Replay(_) | Outcome::InProgress { .. } | Outcome::OutcomeUnknown { .. } => {
                self.matches_owner(endpoint, input).await
            }
            Outcome::Mismatch
            | Outcome::InDoubt { .. }
            | Outcome::Superseded { .. }
            | Outcome::Expired
            | Outcome::Limited { .. } => Ok(true),
        }
    }

    /// Makes this receiver the owner of a granted key that has none. Returns whether it may use the key.
    async fn record_owner(&self, endpoint: &Endpoint, input: &ReserveInput, grant: &Grant) -> Result<bool, Error> {
        // The earlier attempt may be another receiver's, of version 0.3. Under a new key it would lose its flag.
        if grant.attempt() > 1 && grant.possible_duplicate() {
            return self.matches_owner(endpoint, input).await;
        }
        let key = receiver::owner_key(&input.key.key);
        let mut reserve = Reserve::new(input.tenant.as_str(), key.as_str()).endpoint(RECEIVERS_ENDPOINT);
        reserve.fails_closed = endpoint.fails_closed();
        match endpoint.shared.client.reserve(reserve.digest(self.mark.to_vec())).await? {
            Outcome::Granted(record) => {
                let envelope = Envelope::new(204, "");
                // If this fails, the record lapses, and still has the mark.
                let _lapses = record.complete_for(envelope, endpoint.rules.window()).await;
                Ok(true)
            }
            Outcome::Replay(_) => Ok(true),
            Outcome::Mismatch | Outcome::InProgress { .. } | Outcome::OutcomeUnknown { .. } => {
                self.matches_owner(endpoint, input).await
            }
            refused @ (Outcome::InDoubt { .. }
            | Outcome::Superseded { .. }
            | Outcome::Expired
            | Outcome::Limited { .. }) => {
                Err(Error::unavailable(format!("the owner record of a webhook's event was not granted: {refused:?}")))
            }
        }
    }

    async fn matches_owner(&self, endpoint: &Endpoint, input: &ReserveInput) -> Result<bool, Error> {
        let key = receiver::owner_key(&input.key.key);
        let Some(record) = endpoint.shared.client.lookup(&input.tenant, key.as_str()).await? else { return Ok(true) };
        let identity = self.mark.compare(&record.fingerprint);
        if identity == Identity::Assumed {
            endpoint.shared.warnings.assumed_receiver(&endpoint.name);
        }
        Ok(identity != Identity::Other)
    }
}
