//! Settings of a client and their defaults.

use std::path::PathBuf;
use std::time::Duration;

use super::clock::Moment;
use super::cluster_view::{ClusterView, url};
use super::error::{Certainty, Error, SendError, codes};
use super::node::Node;
use super::retry::{Backoff, RetryBudget, RetryBudgetRules};
use super::tenant_move::MoveTo;
use super::{AccessToken, BearerAuth, Client, OnDrop, Settings, Transport};
#[cfg(feature = "tls")]
use crate::tls::{ClientTls, TlsConnector};

/// Maximum number of connections to one node.
const MAX_CONNECTIONS: usize = 64;

/// Builds a [`Client`].
#[derive(Clone, Debug)]
#[must_use = "a builder connects to nothing"]
pub struct Builder {
    nodes: Vec<String>,
    fallback_nodes: Vec<String>,
    settings: Settings,
    budget: RetryBudgetRules,
    token_file: Option<PathBuf>,
    #[cfg(feature = "tls")]
    tls: Option<ClientTls>,
}

impl Default for Builder {
    fn default() -> Self {
        Self {
            nodes: Vec::new(),
            fallback_nodes: Vec::new(),
            settings: Settings {
                transport: Transport::Session,
                connections: 1,
                connect_timeout: Duration::from_secs(2),
                attempt_timeout: Duration::from_secs(3),
                deadline: Duration::from_secs(15),
                attempts: 4,
                backoff: Backoff::DEFAULT,
                on_drop: OnDrop::Lapse,
                client_version: String::new(),
                move_to: None,
                auth: BearerAuth::default(),
                #[cfg(feature = "tls")]
                tls: None,
            },
            budget: RetryBudgetRules::DEFAULT,
            token_file: None,
            #[cfg(feature = "tls")]
            tls: None,
        }
    }
}

impl Builder {
    /// Adds nodes, as `https://HOST:PORT`, `http://HOST:PORT` or `HOST:PORT`. The client discovers the others from any
    /// one of them; give several in case one is down.
    ///
    /// With one `https://` address (feature `tls`), all connections use TLS, and an `http://` address is an error.
    pub fn nodes(mut self, nodes: impl IntoIterator<Item = impl Into<String>>) -> Self {
        self.nodes.extend(nodes.into_iter().map(Into::into));
        self
    }

    /// Adds nodes of other regions. A call goes to one of them after nodes of the client's own region have failed it.
    /// Every region accepts calls for every key.
    pub fn fallback_nodes(mut self, nodes: impl IntoIterator<Item = impl Into<String>>) -> Self {
        self.fallback_nodes.extend(nodes.into_iter().map(Into::into));
        self
    }

    /// Uses TLS with these settings for all connections. Default: TLS if an address is `https://`, with the CAs of the
    /// system.
    #[cfg(feature = "tls")]
    pub fn tls(mut self, tls: ClientTls) -> Self {
        self.tls = Some(tls);
        self
    }

    /// Authenticates with the access token in a file. A changed file is used within a second.
    pub fn token_file(mut self, path: impl Into<PathBuf>) -> Self {
        self.token_file = Some(path.into());
        self
    }

    /// Authenticates with an access token. Keep a clone to [replace](AccessToken::replace) it later.
    pub fn token(mut self, token: AccessToken) -> Self {
        (self.settings.auth, self.token_file) = (BearerAuth(Some(token)), None);
        self
    }

    /// Whether calls share a session or are sent one by one. Default: sessions.
    pub fn transport(mut self, transport: Transport) -> Self {
        self.settings.transport = transport;
        self
    }

    /// Connections to each node. Default: 1, which carries a thousand concurrent calls.
    pub fn connections(mut self, connections: usize) -> Self {
        self.settings.connections = connections.clamp(1, MAX_CONNECTIONS);
        self
    }

    /// Timeout for opening a connection. Default: 2 s.
    pub fn connect_timeout(mut self, timeout: Duration) -> Self {
        self.settings.connect_timeout = timeout;
        self
    }

    /// Timeout of one send, after which the call goes to the next node. The wait of
    /// [`Reserve::wait`](super::Reserve::wait) is added. A call leaves a silent node or a replaced leader earlier.
    /// Default: 3 s.
    pub fn attempt_timeout(mut self, timeout: Duration) -> Self {
        self.settings.attempt_timeout = timeout;
        self
    }

    /// Timeout of a call with all its resends. The wait of [`Reserve::wait`](super::Reserve::wait) is added. Default:
    /// 15 s.
    pub fn deadline(mut self, deadline: Duration) -> Self {
        self.settings.deadline = deadline;
        self
    }

    /// Maximum number of sends of one call, the first included. Default: 4.
    pub fn attempts(mut self, attempts: u32) -> Self {
        self.settings.attempts = attempts.max(1);
        self
    }

    /// Pause before a resend: random, up to `base`, which doubles with each resend, up to `cap`. Default: 100 ms and 5
    /// s.
    pub fn backoff(mut self, base: Duration, cap: Duration) -> Self {
        self.settings.backoff = Backoff { base, cap };
        self
    }

    /// Limits the resends of all calls together to a share of the calls, plus a number per second. Default: 0.2 and 10.
    /// A resend that leaves a silent node for a trusted one is not counted. With 0 and 0 no call is resent.
    pub fn retry_budget(mut self, share: f64, per_second: f64) -> Self {
        self.budget = RetryBudgetRules { share, per_second };
        self
    }

    /// What happens to a grant that is dropped before it was started. Default: it lapses.
    pub fn on_drop(mut self, on_drop: OnDrop) -> Self {
        self.settings.on_drop = on_drop;
        self
    }

    /// Name and version of this client in the metrics of the store, such as `acme-pay/2.3.1`.
    pub fn client_version(mut self, version: impl Into<String>) -> Self {
        self.settings.client_version = version.into();
        self
    }

    /// Reserves and completes every key also in the cluster of `new`, while the tenant moves there
    /// (docs/guides/several-clusters.md). `holdfast ctl tenant move` prints the `id`. Claims, queries and
    /// [`Grant::token`](super::Grant::token) concern this client's own cluster only.
    pub fn move_to(mut self, id: u32, new: Client) -> Self {
        self.settings.move_to = Some(MoveTo { id, client: new });
        self
    }

    /// Connects to the first node that responds, and discovers the others.
    ///
    /// # Errors
    /// If an address or a file is invalid, no node responds, or the credentials are refused.
    pub async fn connect(self) -> Result<Client, Error> {
        let client = self.connect_lazy()?;
        client.refresh().await?;
        Ok(client)
    }

    /// Returns a client that connects on first use, for a program that starts before its store. Requires a Tokio
    /// runtime.
    ///
    /// # Errors
    /// If an address or a file is invalid.
    pub fn connect_lazy(self) -> Result<Client, Error> {
        self.build().map_err(|message| {
            SendError::permanent(codes::UNREACHABLE, Certainty::Definite, message).into_error(Certainty::Definite)
        })
    }

    fn build(self) -> Result<Client, String> {
        let mut settings = self.settings;
        if let Some(path) = self.token_file {
            settings.auth = BearerAuth(Some(AccessToken::from_file(path).map_err(|error| error.to_string())?));
        }
        #[cfg(feature = "tls")]
        if self.tls.is_some() || self.nodes.iter().chain(&self.fallback_nodes).any(|node| node.starts_with("https://"))
        {
            settings.tls = Some(TlsConnector::new(&self.tls.unwrap_or_default()).map_err(|error| error.to_string())?);
        }
        let create = |addresses: &[String]| {
            addresses.iter().map(|address| Node::new(&url(address, &settings), &settings)).collect::<Result<_, _>>()
        };
        let budget = RetryBudget::new(self.budget, Moment::now());
        let view = ClusterView::new(create(&self.nodes)?, create(&self.fallback_nodes)?, budget);
        Ok(Client::new(settings, view))
    }
}

impl Client {
    /// Replaces the addresses that [`Builder::nodes`] has set. Calls in flight and grants are not affected. The new nodes
    /// have to belong to the same region of the same cluster, because the client keeps the log positions that it has seen.
    ///
    /// # Errors
    /// If there is no address, or one is invalid. Nothing changes then.
    pub fn set_nodes(&self, addresses: &[String]) -> Result<(), Error> {
        let settings = &self.0.settings;
        let invalid = |message: String| {
            SendError::permanent(codes::UNREACHABLE, Certainty::Definite, message).into_error(Certainty::Definite)
        };
        if addresses.is_empty() {
            return Err(invalid("there is no address: name at least one node".to_owned()));
        }
        let nodes = addresses.iter().map(|address| Node::new(&url(address, settings), settings));
        let nodes = nodes.collect::<Result<_, _>>().map_err(invalid)?;
        self.0.view().configure(nodes);
        self.0.stale.notify_one();
        Ok(())
    }
}
