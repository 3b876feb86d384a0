//! Lists the keys of a tenant, and watches what becomes of them. Both call the client's own region only.

use std::sync::Once;
use std::time::Duration;

use super::call::Reach;
use super::types::millis;
use super::{Client, Error, FencingToken, KeyState};
use crate::proto::v1;
use crate::proto::v1::queries_client::QueriesClient;

/// Maximum wait of a watch: the limit of a node.
const MAX_WAIT: Duration = Duration::from_secs(30);

/// A request for a page of keys. Sent with [`Client::list_keys`].
#[derive(Clone, Debug)]
#[must_use = "a request does nothing until it is sent"]
pub struct ListKeys(v1::ListKeysRequest);

impl ListKeys {
    /// Creates a request for the first page of all keys of a tenant.
    pub fn new(tenant: impl Into<String>) -> Self {
        Self(v1::ListKeysRequest { tenant: tenant.into(), ..v1::ListKeysRequest::default() })
    }

    /// Lists only keys in this state. Those that the policy holds are [`KeyState::OutcomeUnknown`].
    ///
    /// [`KeyState::Held`] lists other keys than its name says, so it logs a warning once: use [`ListKeys::in_progress`].
    pub fn state(self, state: KeyState) -> Self {
        static WARNED: Once = Once::new();
        if state == KeyState::Held {
            WARNED.call_once(|| {
                tracing::warn!(
                    "KeyState::Held lists the keys in progress: write ListKeys::in_progress, or \
                     KeyState::OutcomeUnknown for keys that are held for an operator"
                );
            });
        }
        Self(v1::ListKeysRequest { state: state.into_message(), unfinished: false, ..self.0 })
    }

    /// Lists only keys whose attempt is running. Replaces [`ListKeys::state`].
    pub fn in_progress(self) -> Self {
        Self(v1::ListKeysRequest { state: v1::KeyState::Held.into(), unfinished: false, ..self.0 })
    }

    /// Lists only keys that a claim can take: lapsed, with an unknown outcome, or released with a checkpoint. Replaces
    /// [`ListKeys::state`].
    pub fn unfinished(self) -> Self {
        Self(v1::ListKeysRequest { state: v1::KeyState::Unspecified.into(), unfinished: true, ..self.0 })
    }

    /// Lists only keys of the endpoint with exactly this name.
    pub fn endpoint(self, endpoint: impl Into<String>) -> Self {
        Self(v1::ListKeysRequest { endpoint: endpoint.into(), ..self.0 })
    }

    /// Continues at [`KeyPage::next`] of the previous page.
    pub fn after(self, cursor: impl Into<String>) -> Self {
        Self(v1::ListKeysRequest { after: cursor.into(), ..self.0 })
    }

    /// Sets the number of keys in a page: 1 to 1,000. Default: 100.
    pub fn limit(self, keys: u32) -> Self {
        Self(v1::ListKeysRequest { limit: Some(keys), ..self.0 })
    }
}

/// A page of keys.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct KeyPage {
    /// The keys. A page that is not the last one may be short or empty.
    pub keys: Vec<KeySummary>,
    /// The cursor of the next page; `None` on the last one.
    pub next: Option<String>,
}

/// A key without its response.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct KeySummary {
    /// The key.
    pub key: String,
    /// Its state.
    pub state: KeyState,
    /// The endpoint of its last grant.
    pub endpoint: String,
    /// The fencing token of the grant that determines the state.
    pub fencing: FencingToken,
    /// The number of that attempt, from 1.
    pub attempt: u32,
    /// When it last changed, in log time.
    pub changed_at_unix_ms: u64,
    /// The name of its checkpoint. `None` if it has none, and in events.
    pub checkpoint_name: Option<String>,
    /// When its record may be removed, in log time. `None` if it stays, and in events.
    pub expires_at_unix_ms: Option<u64>,
}

/// The result of a watch.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct KeyEvents {
    /// Keys that were completed, were released or lapsed. An event may be repeated; those of one key are in order.
    pub events: Vec<KeySummary>,
    /// The position for the next watch, also if there are no events.
    pub position: String,
}

impl Client {
    /// Returns a page of a tenant's keys.
    ///
    /// # Errors
    /// If no node responds, or the request is invalid.
    pub async fn list_keys(&self, list: ListKeys) -> Result<KeyPage, Error> {
        let ListKeys(request) = &list;
        let method = |channel, _| async move { QueriesClient::new(channel).list_keys(request.clone()).await };
        let v1::ListKeysResponse { keys, next, .. } = self.request(Reach::OwnRegion, Duration::ZERO, method).await?;
        Ok(KeyPage { keys: keys.into_iter().map(KeySummary::from_message).collect(), next: non_empty(next) })
    }

    /// Returns what became of a tenant's keys after a position, and waits up to `wait` (at most 30 s) for an event.
    /// Without a position it returns the current one at once.
    ///
    /// # Errors
    /// If no node responds; [`POSITION_GONE`](super::codes::POSITION_GONE) if events after the position were dropped.
    pub async fn watch_keys(&self, tenant: &str, after: Option<&str>, wait: Duration) -> Result<KeyEvents, Error> {
        let method = |channel, wait_left| async move {
            let (tenant, after) = (tenant.to_owned(), after.unwrap_or_default().to_owned());
            let request = v1::WatchKeysRequest { tenant, after, wait_ms: Some(millis(wait_left)) };
            QueriesClient::new(channel).watch_keys(request).await
        };
        let wait = if after.is_some() { wait.min(MAX_WAIT) } else { Duration::ZERO };
        let v1::WatchKeysResponse { events, position } = self.request(Reach::OwnRegion, wait, method).await?;
        Ok(KeyEvents { events: events.into_iter().map(KeySummary::from_message).collect(), position })
    }
}

impl KeySummary {
    fn from_message(message: v1::KeySummary) -> Self {
        Self {
            key: message.key,
            state: KeyState::from_message(message.state),
            endpoint: message.endpoint,
            fencing: FencingToken::from_message(message.fencing),
            attempt: message.attempt,
            changed_at_unix_ms: message.changed_at_unix_ms,
            checkpoint_name: non_empty(message.checkpoint_name),
            expires_at_unix_ms: Some(message.expires_at_unix_ms).filter(|at| *at != 0),
        }
    }
}

/// Reads a text of a message, which is empty if it is absent.
pub(super) fn non_empty(text: String) -> Option<String> {
    Some(text).filter(|text| !text.is_empty())
}
