//! Authenticates and authorizes callers. [`Gate::admit`] checks the head of each request against the table in `methods`,
//! before its body is read. It leaves a [`Caller`] with the request, with which the handler checks the tenant.
//!
//! The decision itself is [`Credential::authorize`](crate::rules::cluster_config::credentials::Credential::authorize). Calls
//! that other nodes forward are not checked again: TLS between nodes says who they are.

mod caller;
mod identity;
mod methods;
mod rate_limit;
mod signature;

use std::net::{IpAddr, SocketAddr};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use http::HeaderMap;

pub(crate) use self::caller::Caller;
pub(super) use self::caller::read_audit::ReadKind;
use self::caller::read_audit::ReadPeriods;
pub(super) use self::identity::{ADMIN_SOCKET, Origin};
use self::identity::{Identity, presented_jwt};
use self::methods::Rule;
pub(super) use self::methods::{Attempt, KeyRequest};
pub(crate) use self::rate_limit::RateLimit;
pub(super) use self::signature::signed;
use super::AuthMode;
use super::error::ApiError;
use crate::base::clock::{self, Monotonic};
use crate::base::ids::Digest;
use crate::base::limits;
use crate::base::telemetry::LogThrottle;
use crate::region::failure::Cause;
use crate::router::Router;
use crate::rules::cluster_config::access::{AccessRefusal, JwtRefusal, Permission};
use crate::serving::issuers::{Issuers, VerifiedJwt};

/// Shortest time between two reads of the newest credentials. Each is a log entry, and any caller can cause one.
const CATCH_UP_PERIOD: Duration = Duration::from_millis(100);
/// Time limit of such a read.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(2);
/// Shortest time between two log messages about refused callers.
const LOG_PERIOD: Duration = Duration::from_secs(1);

/// Admits the requests of a node.
pub(super) struct Gate {
    router: Router,
    issuers: Issuers,
    /// `false` with `auth = "observe"`: refusals are counted and logged, and the call is served.
    is_enforced: bool,
    /// When the last read of the newest credentials began, and whether it succeeded: `None` if its request was
    /// cancelled. Locked while one runs.
    last_catch_up: tokio::sync::Mutex<Option<(Monotonic, Option<bool>)>>,
    refusal_log: Mutex<LogThrottle>,
    read_periods: ReadPeriods,
    /// JWTs that no key fits, by their sender and the digest of their header. The header names the key, so wrong JWTs do
    /// not count against one with a new key, even if both come through one proxy.
    wrong_jwts: RateLimit<(Option<IpAddr>, Digest)>,
}

impl Gate {
    /// `None` if callers are not checked.
    pub(super) fn new(router: Router, mode: AuthMode, issuers: Issuers) -> Option<Arc<Self>> {
        let is_enforced = match mode {
            AuthMode::Off => return None,
            AuthMode::Observe => false,
            AuthMode::Require => true,
        };
        let refusal_log = Mutex::new(LogThrottle::new(LOG_PERIOD));
        let read_periods = ReadPeriods::default();
        let wrong_jwts = RateLimit::per_second(limits::WRONG_JWTS_PER_SECOND);
        Some(Arc::new(Self {
            router,
            issuers,
            is_enforced,
            last_catch_up: None.into(),
            refusal_log,
            read_periods,
            wrong_jwts,
        }))
    }

    /// Returns the caller of a request, if it may call the path.
    pub(super) async fn admit(
        self: Arc<Self>,
        origin: &Origin,
        path: &str,
        headers: &HeaderMap,
    ) -> Result<Caller, ApiError> {
        let permission = match methods::rule(path) {
            None if self.is_enforced => return Err(ApiError::PathUnknown { path: path.to_owned() }),
            None | Some(Rule::Public) => None,
            // Counted by the handler, which knows the tenant and the client's version.
            Some(Rule::OnKey(_)) if !self.is_enforced => None,
            Some(Rule::Needs(permission) | Rule::OnKey(permission)) => Some(permission),
        };
        let identity = match presented_jwt(origin, headers) {
            Some(token) => self.verify_jwt(origin, token, permission.is_some() && self.is_enforced).await,
            None => Identity::of(origin, headers),
        };
        self.identify(identity, origin.address(), permission).await
    }

    /// The identity of a caller with a JWT. An unknown key may be new, so the issuer is asked if the call depends on it.
    async fn verify_jwt(&self, origin: &Origin, token: &str, is_required: bool) -> Identity {
        let mut verified = self.issuers.verify(token);
        if is_required && matches!(verified, Err(JwtRefusal::Key)) {
            verified = self.verify_with_new_keys(origin, token).await;
        }
        verified.map_or_else(|refusal| Identity::Missing(AccessRefusal::Jwt(refusal)), Identity::Jwt)
    }

    /// Reads the issuer's keys and verifies a JWT again, unless that has often failed for its sender.
    async fn verify_with_new_keys(&self, origin: &Origin, token: &str) -> Result<Arc<VerifiedJwt>, JwtRefusal> {
        let header = token.split('.').next().unwrap_or_default();
        let sender = (origin.address().map(|address| address.ip()), Digest::of(header.as_bytes()));
        let verified = if self.wrong_jwts.is_reached(&sender, clock::monotonic()) {
            // The issuer may still publish the key.
            self.issuers.request_refresh_for(token);
            Err(JwtRefusal::KeyRepeatedly)
        } else {
            let is_current = self.issuers.refresh_for(token).await;
            match self.issuers.verify(token) {
                // No outage of the store: a service that fails open would execute every request unprotected.
                Err(JwtRefusal::Key) if !is_current => Err(JwtRefusal::KeysUnavailable),
                verified => verified,
            }
        };
        verified.inspect_err(|_| self.wrong_jwts.count(sender, clock::monotonic()))
    }

    /// Returns the caller with an identity, if it has the permission.
    async fn identify(
        self: Arc<Self>,
        identity: Identity,
        address: Option<SocketAddr>,
        permission: Option<Permission>,
    ) -> Result<Caller, ApiError> {
        if permission.is_some() && self.is_enforced && self.may_be_outdated_for(&identity) && !self.catch_up().await {
            return Err(Cause::NotApplied("the latest credentials".to_owned()).definite().into());
        }
        let caller = Caller::new(self, identity, address);
        if let Some(permission) = permission {
            caller.check(Attempt::new(permission))?;
        }
        Ok(caller)
    }

    /// Whether this node's credentials cannot decide on a caller. One that it lacks may be new, and after a crash it may
    /// have one again whose revocation it had applied.
    fn may_be_outdated_for(&self, identity: &Identity) -> bool {
        let region = self.router.region();
        match identity.credential(&region.cluster_config().credentials) {
            Ok(_) => !matches!(identity, Identity::AdminSocket) && !region.config().is_recovered(),
            Err(refusal) => matches!(
                refusal,
                AccessRefusal::UnknownToken | AccessRefusal::UnknownCertificate | AccessRefusal::UnknownSubject
            ),
        }
    }

    /// Waits until this node has every change of credentials that was made before the call. Returns `false` if it cannot
    /// get them. Concurrent callers share one read.
    async fn catch_up(&self) -> bool {
        let called = clock::monotonic();
        let mut last = self.last_catch_up.lock().await;
        if let Some((begun, succeeded)) = *last {
            if let Some(succeeded) = succeeded.filter(|_| begun > called) {
                return succeeded;
            }
            tokio::time::sleep(begun.plus(CATCH_UP_PERIOD).since(clock::monotonic())).await;
        }
        let begun = clock::monotonic();
        *last = Some((begun, None));
        let succeeded = self.router.catch_up_config(begun.plus(CATCH_UP_TIMEOUT)).await.is_ok();
        *last = Some((begun, Some(succeeded)));
        succeeded
    }
}

/// Whether every caller may request a path.
pub(super) fn is_public(path: &str) -> bool {
    methods::rule(path) == Some(Rule::Public)
}
