//! Frozen bytes of what version 13 of a cluster adds for moves of tenants.

use holdfast::rules::cluster_config::tenant_move::TenantMove;
use holdfast::rules::cluster_config::{ConfigChange, ConfigCommand};
use holdfast::storage::codec::batch::{self, Batch, LogOperation};
use holdfast::storage::codec::cluster_config::{decode_tenant, encode_tenant};

use crate::golden_bytes::frozen;
use crate::samples;

#[test]
fn the_move_of_a_tenant_keeps_its_bytes() {
    let part = |is_primary| TenantMove { id: 0x0102_0304, is_primary, other_cluster: "pay-2".to_owned(), revision: 5 };
    let (name, mut tenant) = samples::kept_tenant();
    let kind = ConfigChange::MoveTenant { name: name.clone(), part: part(true) };
    let command = ConfigCommand { signature: samples::signature(), kind };
    let batch = Batch { clock_unix_ms: 0, is_dated: false, operations: vec![LogOperation::Config(Box::new(command))] };
    frozen("batch-v1-tenant-move", &batch, &batch::encode(&batch), |from| batch::decode(from.to_vec().into()));

    tenant.last_move = Some(part(false));
    let encoded = encode_tenant(&name, &tenant);
    frozen("tenant-v1-move", &(name, tenant), &encoded, |from| decode_tenant(from.to_vec().into()));
}
