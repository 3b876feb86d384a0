//! Serves calls on keys.
//!
//! | files | subject |
//! |---|---|
//! | `reserve`, `reserve_checks` | the steps of a Reserve; what they check |
//! | `granted_keys`, `response_filters` | all other calls; what they store of a response |
//! | `resolve`, `checks` | records the verdict of an operator; reads the question for a check, and records its answer |
//! | `deliveries` | keeps the delivery of a webhook |
//! | `placement`, `routing`, `local_grants` | the home of a call, and the node that serves it |
//! | `leader_call`, `replays` | reads and proposals on the leader; responses of completed keys |
//! | `replica_reads` | what this node has applied of a key, for a Peek |
//! | `registration`, `voter` | collects the votes of the regions; votes |
//! | `presumed_grants` | records the grants that an unreachable region may have made |
//! | `losses` | notices a client that has seen entries which are lost; whose keys wait for an operator after a loss |
//! | `revalidation`, `token_signer` | the last checks of a grant, and its token |

pub(crate) mod checks;
mod deliveries;
mod granted_keys;
pub(super) mod leader_call;
mod local_grants;
mod losses;
pub(crate) mod other_callers;
mod placement;
mod presumed_grants;
mod registration;
pub(super) mod replays;
mod replica_reads;
mod reserve;
mod reserve_checks;
mod resolve;
mod response_filters;
pub(super) mod revalidation;
mod routing;
mod silent_checks;
pub(super) mod token_signer;
pub(super) mod voter;

use std::sync::Arc;

use self::losses::ClientsAhead;
use self::other_callers::OtherCallers;
use self::silent_checks::SilentChecks;
use self::token_signer::TokenSigner;
use crate::base::ids::RegionName;
use crate::consensus::peers::Peers;
use crate::consensus::raft::NodeId;
use crate::region::admission::Admission;
use crate::region::admission::client_anomalies::AnomalyDetector;
use crate::region::admission::pauses::NodePauses;
use crate::region::config::service::ConfigService;
use crate::region::partition::Partitions;
use crate::region::settings::RegionSettings;

/// Serves the calls on the keys of all partitions, or says which node or region does.
pub struct KeyService {
    region: RegionName,
    node_id: NodeId,
    partitions: Partitions,
    config: Arc<ConfigService>,
    peers: Arc<Peers>,
    pub(super) admission: Admission,
    pub(super) tokens: TokenSigner,
    anomaly_detector: AnomalyDetector,
    pub(crate) other_callers: OtherCallers,
    pub(crate) silent_checks: SilentChecks,
    pub(crate) clients_ahead: ClientsAhead,
}

impl KeyService {
    pub(super) fn new(
        settings: &RegionSettings,
        partitions: Partitions,
        config: Arc<ConfigService>,
        peers: Arc<Peers>,
        pauses: Arc<NodePauses>,
    ) -> Self {
        Self {
            region: settings.region.clone(),
            node_id: settings.group.node_id,
            admission: Admission::new(partitions.clone(), settings.group.min_free_disk_bytes, pauses),
            partitions,
            config,
            peers,
            tokens: TokenSigner::default(),
            anomaly_detector: AnomalyDetector::default(),
            other_callers: OtherCallers::default(),
            silent_checks: SilentChecks::default(),
            clients_ahead: ClientsAhead::default(),
        }
    }
}
