//! Creates the gateway's client of the store: for one cluster, or for two while the tenant moves.

use std::time::Duration;

use holdfast_client::client::{Builder, Client, OnDrop};

use super::credentials::StoreCredentials;
use super::reload::PolicyFetcher;
use super::settings::{ClusterSettings, InvalidSettings, Settings};

/// Time limit of a call to the store, including resends. A client waits for it.
const STORE_DEADLINE: Duration = Duration::from_secs(5);

/// Returns a client that connects on first use.
///
/// # Errors
/// If an address or a file is invalid.
pub(super) fn connect(settings: &Settings, credentials: &StoreCredentials) -> Result<Client, InvalidSettings> {
    let client = builder(&settings.cluster(), credentials);
    match (settings.move_id, &settings.move_to) {
        (None, None) => build(client),
        (Some(id), Some(new)) => {
            let new = connect_new(new, settings).map_err(|why| InvalidSettings(format!("move_to.{why}")))?;
            build(client.move_to(id, new))
        }
        _ => {
            Err(InvalidSettings("set both move_id and move_to, or neither: see `holdfast ctl tenant move`".to_owned()))
        }
    }
}

/// Gives the client and the fetcher of a running gateway the `nodes` of changed settings.
///
/// # Errors
/// If an address is invalid. Neither changes then.
pub(super) fn set_nodes(
    client: &Client,
    fetcher: &PolicyFetcher,
    settings: &Settings,
    credentials: &StoreCredentials,
) -> Result<(), InvalidSettings> {
    // What a start would refuse is refused now, such as a node that is also in `move_to`.
    connect(settings, credentials)?;
    let changed = PolicyFetcher::new(settings, credentials)?;
    client.set_nodes(&settings.nodes).map_err(|error| InvalidSettings(format!("nodes: {}", error.message())))?;
    fetcher.take_nodes(changed);
    Ok(())
}

fn connect_new(new: &ClusterSettings, settings: &Settings) -> Result<Client, InvalidSettings> {
    let is_old = |node: &String| settings.nodes.contains(node) || settings.elsewhere.contains(node);
    if new.nodes.is_empty() || new.nodes.iter().chain(&new.elsewhere).any(is_old) {
        return Err(InvalidSettings(
            "nodes: write at least one node of the new cluster, and none of the old".to_owned(),
        ));
    }
    build(builder(new, &StoreCredentials::load(new)?))
}

fn builder(cluster: &ClusterSettings, credentials: &StoreCredentials) -> Builder {
    credentials
        .configure(Client::builder())
        .nodes(cluster.nodes.iter().cloned())
        .fallback_nodes(cluster.elsewhere.iter().cloned())
        .deadline(STORE_DEADLINE)
        .on_drop(OnDrop::ReleaseUnstarted)
        .client_version(concat!("holdfast-gateway/", env!("CARGO_PKG_VERSION")))
}

fn build(builder: Builder) -> Result<Client, InvalidSettings> {
    builder.connect_lazy().map_err(|error| InvalidSettings(format!("nodes: {}", error.message())))
}
