//! The identity of a node's data directory, from its stored identity, the settings, and the reply of a member of the
//! cluster that the node joins.

use rand::TryRng as _;
use rand::rngs::SysRng;

use crate::base::peer_proto::v1::Facts;
use crate::node::settings::{ClusterShape, ClusterSource, JoinSettings, NodeSettings};
use crate::rules::cluster_config::state::AllowedTenants;
use crate::storage::codec::pb;
use crate::storage::store::StoreError;

/// The identity that the node expects of its data directory. Opening a directory with another one fails.
///
/// # Errors
/// If the operating system provides no randomness.
pub(super) fn expected_identity(
    settings: &NodeSettings,
    found: Option<&pb::Identity>,
    learned: Option<&Facts>,
) -> Result<pb::Identity, StoreError> {
    let node_id = settings.node_id;
    let identity = match &settings.cluster_source {
        ClusterSource::SingleNode(shape) => {
            let cluster_id = match found {
                Some(found) => found.cluster_id.clone(),
                None => random_name()?,
            };
            let created = created_identity(cluster_id, shape, found);
            let kept = found.filter(|_| !settings.names_partitions);
            pb::Identity { partitions: kept.map_or(created.partitions, |found| found.partitions), ..created }
        }
        ClusterSource::RegionFile(plan) => created_identity(plan.cluster_id.clone(), &plan.cluster_shape, found),
        ClusterSource::Join(join) => {
            joined_identity(join, &found.map(facts).or_else(|| learned.cloned()).unwrap_or_default())
        }
    };
    Ok(pb::Identity { node_id, disk: random_name()?, ..identity })
}

/// The identity of a node that joins a cluster. Settings take precedence over the member's reply.
fn joined_identity(join: &JoinSettings, known: &Facts) -> pb::Identity {
    let Facts { cluster_id, region, partitions, homes, protocol, registered_tenants, regions, restored } =
        join.or(known);
    let others = pb::Identity { version: protocol, ..pb::Identity::default() };
    pb::Identity { cluster_id, region, partitions, homes, registered_tenants, regions, restored, ..others }
}

fn created_identity(cluster_id: String, shape: &ClusterShape, found: Option<&pb::Identity>) -> pb::Identity {
    let made = found.map(|found| AllowedTenants::of(found.registered_tenants));
    // The region made room for others, which a region file or settings of a single region do not mention.
    let spans = found.filter(|found| shape.regions.is_empty() && found.regions == [shape.region.as_str()]);
    let named = || shape.regions.iter().map(|region| region.as_str().to_owned()).collect();
    pb::Identity {
        cluster_id,
        region: shape.region.as_str().to_owned(),
        partitions: u32::from(shape.partitions.get().get()),
        homes: shape.homes.iter().map(|home| home.as_str().to_owned()).collect(),
        registered_tenants: shape.tenants.or(made).unwrap_or_default().registered(),
        regions: spans.map_or_else(named, |found| found.regions.clone()),
        ..pb::Identity::default()
    }
}

/// The part of an identity that is equal on all nodes of a region.
pub(super) fn facts(identity: &pb::Identity) -> Facts {
    Facts {
        cluster_id: identity.cluster_id.clone(),
        region: identity.region.clone(),
        partitions: identity.partitions,
        homes: identity.homes.clone(),
        protocol: identity.version,
        registered_tenants: identity.registered_tenants,
        regions: identity.regions.clone(),
        restored: identity.restored,
    }
}

/// A new random name for a cluster or a data directory.
pub(super) fn random_name() -> Result<String, StoreError> {
    Ok(uuid::Builder::from_random_bytes(random_bytes()?).into_uuid().to_string())
}

/// A new random id for a run of this node.
pub(super) fn random_run_id() -> Result<u64, StoreError> {
    Ok(u64::from_be_bytes(random_bytes()?))
}

fn random_bytes<const COUNT: usize>() -> Result<[u8; COUNT], StoreError> {
    let mut bytes = [0_u8; COUNT];
    SysRng.try_fill_bytes(&mut bytes).map_err(|error| StoreError::Disk(format!("no randomness: {error}")))?;
    Ok(bytes)
}

/// A new secret for a cluster key, from the operating system.
pub(super) fn secret() -> std::io::Result<[u8; 32]> {
    let mut secret = [0_u8; 32];
    SysRng.try_fill_bytes(&mut secret).map_err(std::io::Error::other)?;
    Ok(secret)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::base::ids::{PartitionCount, RegionName};

    fn shape(tenants: Option<AllowedTenants>) -> ClusterShape {
        let region = RegionName::parse("eu").unwrap();
        ClusterShape {
            homes: vec![region.home()],
            region,
            partitions: PartitionCount::new(4).unwrap(),
            tenants,
            regions: Vec::new(),
        }
    }

    #[test]
    fn a_directory_keeps_its_kind_of_tenants_unless_another_is_configured() {
        let made = |registered_tenants| pb::Identity { registered_tenants, ..pb::Identity::default() };
        let asks = |tenants, found: Option<&pb::Identity>| {
            created_identity("c".to_owned(), &shape(tenants), found).registered_tenants
        };
        assert!(asks(None, None), "a new directory accepts registered tenants only");
        assert!(!asks(None, Some(&made(false))), "a directory from before there were registered tenants");
        assert!(asks(None, Some(&made(true))));
        assert!(asks(Some(AllowedTenants::Registered), Some(&made(false))), "opening the directory then fails");
        assert!(!asks(Some(AllowedTenants::Any), None));
    }

    #[test]
    fn a_region_that_made_room_for_others_stays_so() {
        let made = |regions: &[&str]| pb::Identity {
            regions: regions.iter().map(|region| (*region).to_owned()).collect(),
            ..pb::Identity::default()
        };
        let asks = |found: &pb::Identity| created_identity("c".to_owned(), &shape(None), Some(found)).regions;
        assert_eq!(asks(&made(&[])), Vec::<String>::new());
        assert_eq!(asks(&made(&["eu"])), ["eu"]);
        assert_eq!(asks(&made(&["eu", "us"])), Vec::<String>::new(), "opening the directory then fails");
    }

    #[test]
    fn a_node_that_joins_a_restored_region_is_of_a_restored_region() {
        let restored = facts(&pb::Identity { restored: true, ..pb::Identity::default() });
        let joined = joined_identity(&JoinSettings::default(), &restored);
        assert!(
            joined.restored && !joined_identity(&JoinSettings::default(), &facts(&pb::Identity::default())).restored
        );
    }
}
