//! The issuers of JWTs that a node trusts. This module says who presents a JWT; the credentials of the cluster say what
//! that caller may do.
//!
//! `settings` parses the issuers file. `issuer` keeps the keys of one issuer current, `jwt` verifies a token with them,
//! and `claims` reads what it says. `code_flow` gets the ID token of a person. `client` makes the HTTP requests, through
//! a `proxy` if there is one.
//!
//! A JWT whose key the node knows never waits for its issuer. No address or key in a token's header is used.

mod claims;
mod client;
mod code_flow;
mod issuer;
mod jwt;
mod settings;

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::{Arc, PoisonError, RwLock};

use futures_util::FutureExt as _;
use futures_util::future::join_all;
use tokio::task::JoinSet;

pub(crate) use self::client::provider_error;
pub(crate) use self::code_flow::LoginRequest;
pub(crate) use self::issuer::Issuer;
pub(crate) use self::jwt::{VerifiedJwt, is_jwt, unverified_claims};
pub(crate) use self::settings::IssuerSettings;
use crate::base::ids::Digest;
use crate::base::limits;
use crate::rules::cluster_config::access::JwtRefusal;

/// All issuers of a node.
pub(crate) struct Issuers {
    all: Vec<Arc<Issuer>>,
    /// By the digest of the token. Verifying a signature costs more than the rest of a call.
    verified: RwLock<BTreeMap<Digest, Arc<VerifiedJwt>>>,
}

impl Issuers {
    /// Loads the keys that are stored in the data directory, if there is one, and keeps them current in `tasks`.
    pub(crate) fn start(settings: &[IssuerSettings], data_dir: Option<&Path>, tasks: &mut JoinSet<()>) -> Self {
        let all: Vec<_> = settings.iter().map(|one| Arc::new(Issuer::load(one.clone(), data_dir))).collect();
        for issuer in &all {
            tasks.spawn(Arc::clone(issuer).run().boxed());
        }
        Self { all, verified: RwLock::default() }
    }

    /// Their names in the issuers file.
    pub(crate) fn names(&self) -> Vec<String> {
        self.all.iter().map(|issuer| issuer.name().to_owned()).collect()
    }

    /// The issuer at which people log in to the console.
    pub(crate) fn login_provider(&self) -> Option<Arc<Issuer>> {
        self.all.iter().find(|issuer| issuer.settings.entry.login).cloned()
    }

    /// Verifies a token with the keys that this node has. [`VerifiedJwt::check`] says whether it is valid at a moment.
    pub(crate) fn verify(&self, token: &str) -> Result<Arc<VerifiedJwt>, JwtRefusal> {
        let digest = Digest::of(token.as_bytes());
        let cached = self.verified.read().unwrap_or_else(PoisonError::into_inner).get(&digest).cloned();
        if let Some(jwt) = cached.filter(|jwt| jwt.has_current_key()) {
            return Ok(jwt);
        }
        let mut result = Err(JwtRefusal::Issuer);
        for issuer in self.named_by(token)? {
            result = result.or_else(|_| issuer.verify(token));
        }
        let jwt = Arc::new(result?);
        let mut verified = self.verified.write().unwrap_or_else(PoisonError::into_inner);
        if verified.len() >= limits::MAX_CACHED_JWTS {
            // Most have been replaced by now. The others are verified once more.
            verified.clear();
        }
        verified.insert(digest, Arc::clone(&jwt));
        Ok(jwt)
    }

    /// Reads the keys of a token's issuer again. Returns whether that succeeded in time.
    pub(crate) async fn refresh_for(&self, token: &str) -> bool {
        let reads: Vec<_> = self.named_by(token).unwrap_or_default().into_iter().map(Issuer::refresh).collect();
        !join_all(reads).await.contains(&false)
    }

    /// Has the keys of a token's issuer read again, and does not wait for that.
    pub(crate) fn request_refresh_for(&self, token: &str) {
        self.named_by(token).unwrap_or_default().into_iter().for_each(Issuer::request_refresh);
    }

    /// The issuers whose URL and audience a token names. There can be several: Kubernetes clusters have the same URL by
    /// default.
    fn named_by(&self, token: &str) -> Result<Vec<&Issuer>, JwtRefusal> {
        let claims = unverified_claims(token)?;
        let mut named: Vec<&Issuer> = self.all.iter().map(Arc::as_ref).collect();
        named.retain(|issuer| claims::has_issuer(&claims, &issuer.settings.entry.url));
        if named.is_empty() {
            return Err(JwtRefusal::Issuer);
        }
        named.retain(|issuer| claims::has_audience(&claims, &issuer.settings.entry.audience));
        if named.is_empty() { Err(JwtRefusal::Audience) } else { Ok(named) }
    }
}
