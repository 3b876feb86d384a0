//! One issuer and its signing keys. A task reads them periodically, and when a token has an unknown one. The last keys
//! stay in use while that fails, and a copy in the data directory keeps them over a restart. A set without keys is no
//! failure: the issuer has withdrawn them all.

use std::fs::{self, File};
use std::io::{self, Write as _};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use serde_json::Value;
use tokio::sync::{Notify, watch};

use super::client::{current_secret, fetch};
use super::jwt::{SigningKey, VerifiedJwt};
use super::settings::IssuerSettings;
use crate::base::clock::{self, Monotonic};
use crate::base::telemetry::LogThrottle;
use crate::base::{limits, platform};
use crate::rules::cluster_config::access::JwtRefusal;

/// Longest time between two reads of the keys: for so long a removed key is still accepted.
const REFRESH_PERIOD: Duration = Duration::from_secs(60);
/// Shortest time between two reads. Any caller can cause one.
const REFRESH_PAUSE: Duration = Duration::from_secs(1);
/// How long a caller waits for a read: less than the 3 s after which clients take a node for down.
const REFRESH_WAIT: Duration = Duration::from_secs(2);

/// An issuer of JWTs.
pub(crate) struct Issuer {
    pub(super) settings: IssuerSettings,
    /// The copy of its keys.
    file: Option<PathBuf>,
    state: watch::Sender<IssuerState>,
    refresh_requested: Notify,
}

struct IssuerState {
    /// The only strong references: a token is valid while its key is here.
    keys: Vec<Arc<SigningKey>>,
    discovery: Option<Discovery>,
    /// When the last read that has ended began.
    read_at: Option<Monotonic>,
    /// Why that read failed.
    failure: Option<String>,
}

/// The fields in use of an issuer's metadata (OpenID Connect Discovery section 3).
#[derive(Clone, serde::Deserialize)]
pub(super) struct Discovery {
    issuer: String,
    jwks_uri: String,
    /// An issuer for services has none of these endpoints.
    pub(super) authorization_endpoint: Option<String>,
    pub(super) token_endpoint: Option<String>,
    pub(super) userinfo_endpoint: Option<String>,
}

/// A JWK set (RFC 7517 section 5), as it is received and stored.
#[derive(Clone, serde::Deserialize, serde::Serialize)]
struct KeySet {
    /// The field is required, and may be `null`: programs in Go write an empty list so.
    #[serde(deserialize_with = "serde::Deserialize::deserialize")]
    keys: Option<Vec<Value>>,
    /// The setting under which it was read. After a change of that, the stored keys are those of another issuer.
    #[serde(default)]
    read_from: String,
}

impl Issuer {
    /// An issuer with its stored keys, if there are any.
    pub(super) fn load(settings: IssuerSettings, data_dir: Option<&Path>) -> Self {
        let file = data_dir.map(|folder| folder.join(format!("issuer-{}.json", settings.name)));
        let stored = file.as_ref().and_then(|file| serde_json::from_slice::<KeySet>(&fs::read(file).ok()?).ok());
        let keys = stored.filter(|set| set.read_from == key_source(&settings)).map(|set| set.signing_keys(&[]));
        let state = IssuerState { keys: keys.unwrap_or_default(), discovery: None, read_at: None, failure: None };
        Self { settings, file, state: watch::Sender::new(state), refresh_requested: Notify::new() }
    }

    /// Its name in the issuers file.
    pub(crate) fn name(&self) -> &str {
        self.settings.name.as_str()
    }

    pub(super) fn verify(&self, token: &str) -> Result<VerifiedJwt, JwtRefusal> {
        VerifiedJwt::new(token, &self.settings, &self.state.borrow().keys)
    }

    /// Its metadata, if they have been read since the start of the node.
    pub(super) fn discovery(&self) -> Option<Discovery> {
        self.state.borrow().discovery.clone()
    }

    /// Why the last read of its keys failed, if it did.
    pub(super) fn failure(&self) -> Option<String> {
        self.state.borrow().failure.clone()
    }

    /// Has the keys read again as soon as the pause between two reads allows.
    pub(super) fn request_refresh(&self) {
        self.refresh_requested.notify_one();
    }

    /// Waits for a read of the keys that begins after the call. Returns whether it succeeded in time.
    pub(super) async fn refresh(&self) -> bool {
        let (called, mut changes) = (Some(clock::monotonic()), self.state.subscribe());
        self.request_refresh();
        let read = async {
            changes.wait_for(|state| state.read_at >= called).await.is_ok_and(|state| state.failure.is_none())
        };
        tokio::time::timeout(REFRESH_WAIT, read).await.unwrap_or(false)
    }

    /// Keeps the keys current. Never returns.
    pub(super) async fn run(self: Arc<Self>) {
        let mut failure_log = LogThrottle::new(REFRESH_PERIOD);
        let mut no_keys_log = LogThrottle::new(REFRESH_PERIOD);
        loop {
            let begun = clock::monotonic();
            let result = self.read_keys().await;
            self.state.send_modify(|state| {
                state.read_at = Some(begun);
                state.failure = result.clone().err();
            });
            if result.is_ok() && self.state.borrow().keys.is_empty() && no_keys_log.count().is_some() {
                tracing::warn!(issuer = self.name(), "an issuer publishes no usable key: all its tokens are refused");
            }
            if let Err(error) = result
                && let Some(count) = failure_log.count()
            {
                tracing::warn!(issuer = self.name(), count, %error, "cannot read the keys of an issuer");
            }
            tokio::time::sleep(REFRESH_PAUSE).await;
            let _elapsed =
                tokio::time::timeout(REFRESH_PERIOD - REFRESH_PAUSE, self.refresh_requested.notified()).await;
        }
    }

    async fn read_keys(&self) -> Result<(), String> {
        let IssuerSettings { entry, tls, .. } = &self.settings;
        let bearer = current_secret(entry.token_file.clone()).await?.map(|token| format!("Bearer {token}"));
        let url = match &entry.keys_url {
            Some(url) => url.clone(),
            None => self.discover(bearer.as_deref()).await?,
        };
        let mut set: KeySet = fetch(tls, &url, bearer.as_deref(), None).await?;
        set.read_from = key_source(&self.settings).to_owned();
        // Stored first, so that a token that was accepted is accepted after a crash too.
        if let Some(file) = self.file.clone() {
            let copy = set.clone();
            // An outdated copy would make a removed key valid again after a restart.
            let store = move || copy.store(&file).inspect_err(|_| drop(fs::remove_file(&file)));
            if let Ok(Err(error)) = platform::run_blocking(store).await {
                tracing::warn!(issuer = self.name(), %error, "cannot store the keys of an issuer");
            }
        }
        self.state.send_modify(|state| state.keys = set.signing_keys(&state.keys));
        Ok(())
    }

    /// Reads the metadata, and returns the URL of the keys.
    async fn discover(&self, authorization: Option<&str>) -> Result<String, String> {
        let IssuerSettings { entry, tls, .. } = &self.settings;
        let url = format!("{}/.well-known/openid-configuration", entry.url.trim_end_matches('/'));
        let discovery: Discovery = fetch(tls, &url, authorization, None).await?;
        if discovery.issuer != entry.url {
            return Err(format!(
                "url is {:?}, but the issuer calls itself {:?}: correct url",
                entry.url, discovery.issuer
            ));
        }
        let keys_url = discovery.jwks_uri.clone();
        self.state.send_modify(|state| state.discovery = Some(discovery));
        Ok(keys_url)
    }
}

impl KeySet {
    /// Its keys for signatures. Those in `known` are reused, so that their tokens stay valid.
    fn signing_keys(&self, known: &[Arc<SigningKey>]) -> Vec<Arc<SigningKey>> {
        let reuse =
            |key: SigningKey| known.iter().find(|old| old.is_same(&key)).cloned().unwrap_or_else(|| Arc::new(key));
        self.keys.iter().flatten().filter_map(SigningKey::parse).take(limits::MAX_ISSUER_KEYS).map(reuse).collect()
    }

    /// Replaces the file atomically, unless it is current.
    fn store(&self, path: &Path) -> io::Result<()> {
        let bytes = serde_json::to_vec(self)?;
        if fs::read(path).is_ok_and(|stored| stored == bytes) {
            return Ok(());
        }
        let next = path.with_extension("next");
        let mut file = File::create(&next)?;
        file.write_all(&bytes)?;
        file.sync_all()?;
        fs::rename(next, path)?;
        path.parent().map_or(Ok(()), |directory| File::open(directory)?.sync_all())
    }
}

fn key_source(settings: &IssuerSettings) -> &str {
    settings.entry.keys_url.as_deref().unwrap_or(&settings.entry.url)
}
