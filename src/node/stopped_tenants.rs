//! Writes the tenants that this node has stopped into the cluster configuration, so that all leaders stop them, also after a
//! restart.

use std::time::Duration;

use crate::router::Router;
use crate::rules::cluster_config::losses::LossChange;
use crate::rules::cluster_config::{ConfigChange, ConfigCommand, Signature};

const RETRY_PERIOD: Duration = Duration::from_millis(200);

pub(super) async fn record(router: Router) {
    let unrecorded = &router.region().keys().clients_ahead.unrecorded;
    let mut changes = unrecorded.subscribe();
    loop {
        let first =
            changes.wait_for(|stopped| !stopped.is_empty()).await.ok().and_then(|stopped| stopped.first().cloned());
        let Some((origin, tenant)) = first else { return };
        let actor = format!("node {}", router.region().node_id());
        let command = ConfigCommand {
            signature: Signature { actor: actor.into(), reason: "its data is older than a client's".into() },
            kind: ConfigChange::Loss(LossChange::Stop { tenant: tenant.clone(), origin }),
        };
        match router.change_config(command).await {
            Ok((_, true)) => unrecorded.send_modify(|stopped| drop(stopped.take(&(origin, tenant)))),
            Ok((_, false)) | Err(_) => tokio::time::sleep(RETRY_PERIOD).await,
        }
    }
}
