//! The caller of a request or a session. Each check reads the credentials as they are applied at that moment, so a
//! revocation or an expiry also reaches open sessions.

pub(super) mod read_audit;

use std::convert::Infallible;
use std::net::{IpAddr, SocketAddr};
use std::sync::{Arc, PoisonError};
use std::time::Duration;

use axum::extract::FromRequestParts;
use holdfast_client::proto::v1;
use holdfast_client::proto::v1::session_call::Call;
use http::Extensions;
use http::request::Parts;

use super::identity::Identity;
use super::{Attempt, Gate, KeyRequest};
use crate::base::ids::CredentialName;
use crate::base::telemetry::metrics;
use crate::base::{clock, limits};
use crate::rules::cluster_config::access::{AccessRefusal, Permission};
use crate::rules::cluster_config::credentials::Proof;
use crate::serving::api::error::ApiError;
use crate::serving::issuers::VerifiedJwt;

/// The name of a caller without a credential, which `auth = "observe"` serves.
const UNAUTHENTICATED: &str = "(unauthenticated)";

/// How often an open session is checked, whether or not it has calls.
const SESSION_CHECK_PERIOD: Duration = Duration::from_secs(5);

/// Who has sent a request. With `auth = "off"` that is unknown, and every check passes. Cheap to clone.
#[derive(Clone)]
pub(crate) struct Caller(Option<Arc<CheckedCaller>>);

struct CheckedCaller {
    gate: Arc<Gate>,
    identity: Identity,
    /// The name of its credential when the request arrived.
    name: Option<CredentialName>,
    address: Option<SocketAddr>,
}

impl Caller {
    pub(super) fn new(gate: Arc<Gate>, identity: Identity, address: Option<SocketAddr>) -> Self {
        let config = gate.router.region().cluster_config();
        let name = identity.credential(&config.credentials).ok().map(|credential| credential.name.clone());
        Self(Some(Arc::new(CheckedCaller { gate, identity, name, address })))
    }

    /// The caller of the request that has these extensions.
    pub(crate) fn of(extensions: &Extensions) -> Self {
        extensions.get().cloned().unwrap_or(Self(None))
    }

    /// The same sender with an access token that it has entered, if that has the permission.
    pub(crate) async fn with_token(&self, token: &str, permission: Permission) -> Result<Self, ApiError> {
        let Some(caller) = &self.0 else { return Ok(self.clone()) };
        let identity =
            Proof::from_token(token.trim()).map_or(Identity::Missing(AccessRefusal::UnknownToken), Identity::Token);
        Arc::clone(&caller.gate).identify(identity, caller.address, Some(permission)).await
    }

    /// The same sender with the ID token of its login, if that has the permission.
    pub(crate) async fn with_jwt(&self, jwt: VerifiedJwt, permission: Permission) -> Result<Self, ApiError> {
        let Some(caller) = &self.0 else { return Ok(self.clone()) };
        Arc::clone(&caller.gate).identify(Identity::Jwt(Arc::new(jwt)), caller.address, Some(permission)).await
    }

    /// Whether this node may lack the revocation of the caller's credential, because it is recovering from a crash.
    pub(crate) fn may_be_revoked(&self) -> bool {
        self.0
            .as_ref()
            .is_some_and(|caller| caller.gate.is_enforced && caller.gate.may_be_outdated_for(&caller.identity))
    }

    /// The caller's name, unless `auth` is off: the holder of its JWT, else that of its credential.
    pub(crate) fn name(&self) -> Option<&str> {
        let caller = self.0.as_ref()?;
        let credential = caller.name.as_ref().map_or(UNAUTHENTICATED, CredentialName::as_str);
        Some(caller.identity.jwt().map_or(credential, |jwt| jwt.holder.as_str()))
    }

    /// The address from which the request came, unless `auth` is off or it came through the Unix socket.
    pub(crate) fn ip(&self) -> Option<IpAddr> {
        self.0.as_ref()?.address.map(|address| address.ip())
    }

    /// Whether the caller has no credential where one is required, so that it reaches public paths only.
    pub(in crate::serving::api) fn is_anonymous(&self) -> bool {
        self.0.as_ref().is_some_and(|caller| caller.gate.is_enforced && caller.name.is_none())
    }

    /// Returns the request, if the caller may make it.
    pub(in crate::serving::api) fn authorize<R: KeyRequest>(&self, request: R) -> Result<R, ApiError> {
        self.check(request.attempt()).map(|()| request)
    }

    /// Checks a call of a session, and makes the caller its actor if it has one.
    pub(in crate::serving::api) fn authorize_in_session(&self, call: &mut v1::SessionCall) -> Result<(), ApiError> {
        if let Some(Call::Resolve(request)) = &mut call.call {
            self.attribute(&mut request.actor);
        }
        call.call.as_ref().map_or(Ok(()), |call| self.check(call.into()))
    }

    /// Returns when the caller's sessions should end, which take places of other callers. Until then each of their calls
    /// gets its own, definite refusal.
    pub(in crate::serving::api) async fn session_expired(self) {
        let Some(caller) = self.0.filter(|caller| caller.gate.is_enforced) else { return std::future::pending().await };
        while caller.decide(Attempt::new(Permission::FinishGrant)).is_ok()
            && caller.identity.jwt().is_none_or(|jwt| jwt.check(0, clock::wall_unix_ms()).is_ok())
        {
            tokio::time::sleep(SESSION_CHECK_PERIOD).await;
        }
        tokio::time::sleep(SESSION_CHECK_PERIOD).await;
    }

    /// Checks an attempt. Counts and logs a refusal, also one that is not enforced.
    pub(in crate::serving::api) fn check(&self, attempt: Attempt<'_>) -> Result<(), ApiError> {
        let Some(caller) = &self.0 else { return Ok(()) };
        let Attempt { permission, tenant, client_version } = attempt;
        let Err(refusal) = caller.decide(attempt) else { return Ok(()) };
        let (error, enforced) = (ApiError::from(refusal), caller.gate.is_enforced);
        metrics::count_access_refusal(
            tenant.unwrap_or_default(),
            client_version.unwrap_or_default(),
            error.code().facts().code,
            enforced,
        );
        let count = caller.gate.refusal_log.lock().unwrap_or_else(PoisonError::into_inner).count();
        if let Some(count) = count {
            let (name, address) = (self.name(), caller.address.map(tracing::field::display));
            let jwt = caller.identity.jwt().map(tracing::field::display);
            tracing::warn!(count, name, address, jwt, ?permission, reason = %refusal, enforced, "a caller has no access");
        }
        if enforced { Err(error) } else { Ok(()) }
    }

    /// Whether the caller is served what needs a permission for a tenant. For filtering lists: nothing is counted.
    pub(crate) fn may(&self, permission: Permission, tenant: &str) -> bool {
        let attempt = Attempt { tenant: Some(tenant), ..Attempt::new(permission) };
        self.0.as_ref().is_none_or(|caller| !caller.gate.is_enforced || caller.decide(attempt).is_ok())
    }

    /// Replaces the actor that a request names with the caller: `NAME`, or `NAME for ACTOR`.
    pub(crate) fn attribute(&self, actor: &mut String) {
        let Some(name) = self.name() else { return };
        // An actor of valid length stays valid, and one that is too long is still refused.
        let most = actor.len().max(limits::MAX_ACTOR_BYTES);
        *actor = if actor.is_empty() || actor == name { name.to_owned() } else { format!("{name} for {actor}") };
        actor.truncate(actor.floor_char_boundary(most));
    }
}

impl CheckedCaller {
    fn decide(&self, attempt: Attempt<'_>) -> Result<(), AccessRefusal> {
        let config = self.gate.router.region().cluster_config();
        self.identity.authorize(&config.credentials, attempt.permission, attempt.tenant, clock::wall_unix_ms())?;
        let is_suspended = self.name.as_ref().is_some_and(|name| config.losses.suspends(name, attempt.permission));
        match is_suspended && !matches!(self.identity, Identity::AdminSocket) && !attempt.is_refused_later() {
            true => Err(AccessRefusal::Restored),
            false => Ok(()),
        }
    }
}

impl<S: Sync> FromRequestParts<S> for Caller {
    type Rejection = Infallible;

    async fn from_request_parts(head: &mut Parts, _: &S) -> Result<Self, Infallible> {
        Ok(Self::of(&head.extensions))
    }
}
