//! Decides changes of keys, requests for erasure, and the stages of cleanups.

use std::sync::Arc;

use crate::base::limits;
use crate::base::time::LogTime;
use crate::rules::cluster_config::audit::AuditAction;
use crate::rules::cluster_config::decide::{AuditRecord, ConfigDecision, ConfigReply, ConfigWrite};
use crate::rules::cluster_config::erasures::audit_detail;
use crate::rules::cluster_config::protection::{
    Cleanup, DataKey, KeySelection, Keyring, KeyringChange, Progress, Protection, ProtectionChange, Stage,
};
use crate::rules::cluster_config::state::ClusterConfig;

pub(super) fn decide(state: &ClusterConfig, change: &ProtectionChange, now: LogTime) -> ConfigDecision {
    let before = &state.protection;
    let (mut next, round) = (Protection::clone(before), before.round().saturating_add(1).max(now.unix_ms()));
    let cleanup = Cleanup { erases: None, requested_at: now, stage: Stage::Rewriting, round };
    let decided = match change {
        ProtectionChange::Keys(change) => change_keys(&mut next, change, cleanup),
        ProtectionChange::Erase { keys, at } => {
            erase(&mut next, keys, Cleanup { erases: Some(keys.clone()), requested_at: now.max(*at), ..cleanup })
        }
        ProtectionChange::Advance(progress) => {
            advance(&mut next, *progress, round);
            Ok(None)
        }
    };
    // An entry from before version 13 has to lead to the same audit entry as on the replicas that applied it then.
    let erasure = next.cleanups.get(&round).filter(|new| new.erases.is_some() && state.version.0 >= 13);
    let detail = erasure.map(|erasure| audit_detail(erasure.requested_at)).unwrap_or_default();
    let audit = match decided {
        Ok(audit) => audit.map(|(action, target)| AuditRecord { action, target, detail }),
        Err(why) => return ConfigDecision::unchanged(ConfigReply::Refused { why }),
    };
    let ids = before.cleanups.keys().copied().chain([round]);
    let changed = ids.filter(|id| before.cleanups.get(id) != next.cleanups.get(id)).map(ConfigWrite::Cleanup);
    let writes = changed.chain((before.keyring != next.keyring).then_some(ConfigWrite::Keyring)).collect();
    let state = Some(ClusterConfig { protection: Arc::new(next), ..state.clone() });
    ConfigDecision { reply: ConfigReply::Done, state, writes, audit }
}

/// What the audit log gets, or why the change is refused.
type Decided = Result<Option<(AuditAction, String)>, String>;

fn change_keys(next: &mut Protection, change: &KeyringChange, cleanup: Cleanup) -> Decided {
    let (before, round) = (next.keyring.take(), cleanup.round);
    let last_key_id = before.as_ref().map_or(0, |keyring| keyring.last_key_id);
    let root = change.root.as_ref().or(before.as_ref().map(|keyring| &keyring.root));
    let Some(root) = root.filter(|_| last_key_id == change.expected_last_key_id).cloned() else {
        return Err("the keys were changed at the same time: retry".to_owned());
    };
    let mut keys = before.as_ref().map(|keyring| keyring.keys.clone()).unwrap_or_default();
    if change.root.is_some() {
        // This bounds the number of keys. After the loss of the root key, the running rotation could never end.
        if !change.kept.is_empty() && next.is_rotating() {
            return Err("the last rotation is still running: `holdfast ctl data status` shows it".to_owned());
        }
        let retire = |(id, key): (u64, DataKey)| {
            let wrapped = change.kept.get(&id)?.clone();
            Some((id, DataKey { wrapped, retired_by: key.retired_by.or(Some(round)), ..key }))
        };
        keys = keys.into_iter().filter_map(retire).collect();
        // A cluster without a cluster key has granted nothing yet.
        if before.is_some() || root.first_cluster_key > 1 {
            next.cleanups.insert(round, cleanup);
        }
    }
    // Like rounds, ids are not used again after a restore.
    let mut last_key_id = last_key_id.max(round);
    for key in &change.added {
        last_key_id = last_key_id.saturating_add(1);
        keys.insert(last_key_id, key.clone());
    }
    next.keyring = Some(Arc::new(Keyring { root, keys, last_key_id }));
    Ok(change.root.as_ref().map(|root| (AuditAction::RotateDataKeys, format!("root key {}", root.id))))
}

fn erase(next: &mut Protection, keys: &KeySelection, cleanup: Cleanup) -> Decided {
    let most = limits::MAX_UNFINISHED_CLEANUPS;
    if next.cleanups.values().filter(|other| other.stage < Stage::Done).count() >= most {
        return Err(format!("{most} erasures are not done yet: `holdfast ctl data status` shows what they wait for"));
    }
    if let Some(keyring) = next.keyring.as_mut().filter(|_| keys.selector.is_empty()) {
        for key in Arc::make_mut(keyring).keys.values_mut().filter(|key| key.tenant.as_ref() == Some(&keys.tenant)) {
            key.retired_by.get_or_insert(cleanup.round);
        }
    }
    next.cleanups.insert(cleanup.round, cleanup);
    Ok(Some((AuditAction::Erase, keys.to_string())))
}

fn advance(next: &mut Protection, progress: Progress, round: u64) {
    let Protection { keyring, cleanups } = next;
    for cleanup in cleanups.values_mut().filter(|cleanup| cleanup.is_passed_by(progress)) {
        if let Some(stage) = Stage::ALL.into_iter().find(|stage| *stage > cleanup.stage) {
            (cleanup.stage, cleanup.round) = (stage, round);
        }
    }
    if let Some(keyring) = keyring {
        let is_rewriting = |id| cleanups.get(&id).is_some_and(|cleanup| cleanup.stage < Stage::Scrubbing);
        Arc::make_mut(keyring).keys.retain(|_, key| key.retired_by.is_none_or(is_rewriting));
    }
    let mut done: Vec<_> =
        cleanups.iter().filter(|(_, one)| one.stage == Stage::Done).map(|(id, one)| (one.round, *id)).collect();
    done.sort_unstable();
    for (_, id) in done.iter().rev().skip(limits::KEPT_CLEANUPS) {
        cleanups.remove(id);
    }
}
