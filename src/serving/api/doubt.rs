//! Pages of the keys in doubt, ordered by partition, tenant and key.

use holdfast_client::proto::v1;

use super::config::default_deadline;
use super::error::ApiError;
use super::queries::invalid_cursor;
use crate::base::ids::{IdempotencyKey, PartitionId, RecordKey, TenantId};
use crate::region::queries::doubt::KeyInDoubt;
use crate::router::Router;
use crate::router::proto_convert::fencing;
use crate::rules::reservation::record::OnLapse;

/// Returns the page after a cursor.
pub(super) async fn list(router: &Router, after: &str) -> Result<v1::KeysInDoubtResponse, ApiError> {
    let partitions = router.region().partition_count().get().get();
    let cursor = parse_cursor(after).filter(|(partition, _)| partition.0 < partitions);
    let (partition, after) = cursor.ok_or_else(invalid_cursor)?;
    let until = default_deadline();
    router.catch_up_partition(partition, until).await?;
    let page = router.region().key_queries().in_doubt(partition, after, until).await?;
    let next = match page.last {
        Some(RecordKey { tenant, key }) => format!("{partition} {tenant} {}", key.as_str()),
        None if partition.0 + 1 < partitions => (partition.0 + 1).to_string(),
        None => String::new(),
    };
    let keys = page.keys.into_iter().map(message).collect();
    Ok(v1::KeysInDoubtResponse { keys, next, gaps: page.gaps.iter().map(ToString::to_string).collect() })
}

/// Parses `<partition>`, or `<partition> <tenant> <key>`. The empty cursor is the beginning of the list.
fn parse_cursor(text: &str) -> Option<(PartitionId, Option<RecordKey>)> {
    let (partition, name) = text.split_once(' ').unwrap_or((text, ""));
    let partition = PartitionId(if text.is_empty() { 0 } else { partition.parse().ok()? });
    if name.is_empty() {
        return Some((partition, None));
    }
    let (tenant, key) = name.split_once(' ')?;
    Some((partition, Some(RecordKey { tenant: TenantId::parse(tenant).ok()?, key: IdempotencyKey::parse(key).ok()? })))
}

fn message(KeyInDoubt { key, grant, has_checkpoint, .. }: KeyInDoubt) -> v1::KeyInDoubt {
    let intent = grant.intent.as_ref();
    v1::KeyInDoubt {
        tenant: key.tenant.to_string(),
        key: key.key.as_str().to_owned(),
        endpoint: intent.map(|intent| intent.endpoint.to_string()).unwrap_or_default(),
        region: grant.region.to_string(),
        fencing: Some(fencing(grant.token)),
        seen_at_unix_ms: intent.map_or(0, |intent| intent.at.unix_ms()),
        holds: intent.is_some_and(|intent| intent.terms.on_lapse == OnLapse::Hold),
        lost: grant.is_lost,
        has_checkpoint,
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #![proptest_config(ProptestConfig { rng_seed: prop::test_runner::RngSeed::Fixed(22), ..ProptestConfig::default() })]

        #[test]
        fn a_cursor_names_its_key(partition: u16, key in "[!-g][!-~]{0,254}") {
            let (parsed, after) = parse_cursor(&format!("{partition} shop {key}")).unwrap();
            prop_assert_eq!((parsed.0, after.unwrap().key.as_str().to_owned()), (partition, key));
        }

        #[test]
        fn a_cursor_without_a_partition_is_refused(text in "[a-z ä-][ -~]{0,8}") {
            prop_assert_eq!(parse_cursor(&text), None);
        }
    }
}
