use super::*;
use crate::base::ids::{Digest, HomeId};
use crate::rules::cluster_config::Signature;
use crate::rules::cluster_config::command::{LimitChange, TenantLimits};

fn signature() -> Signature {
    Signature { actor: "ada".into(), reason: "ticket 812".into() }
}

/// A policy with one byte as its contents. Its fingerprints cover one header in addition to the built-in selection.
fn summary(name: &str, contents: u8, header: &str) -> PolicySummary {
    let mut spec = SelectionSpec::built_in();
    if !header.is_empty() {
        spec.headers.push(header.to_owned());
        spec.headers.sort_unstable();
    }
    PolicySummary { name: PolicyName::parse(name).unwrap(), digest: Digest([contents; 32]), selection: spec.to_json() }
}

fn set(expected: u32, text: &str, policies: Vec<PolicySummary>) -> ConfigCommand {
    let sources = vec![PolicySource { name: "a.toml".to_owned(), text: text.to_owned() }];
    ConfigCommand { signature: signature(), kind: ConfigChange::SetPolicies { expected, sources, policies } }
}

fn tenant(name: &str) -> TenantId {
    TenantId::parse(name).unwrap()
}

fn create(name: &str, home: Option<&str>, limits: TenantLimits) -> ConfigCommand {
    let home = home.map(|home| HomeId::parse(home).unwrap());
    ConfigCommand { signature: signature(), kind: ConfigChange::CreateTenant { name: tenant(name), home, limits } }
}

fn change(name: &str, closed: impl Into<Option<bool>>, limits: LimitChanges) -> ConfigCommand {
    let closed = closed.into();
    ConfigCommand { signature: signature(), kind: ConfigChange::ChangeTenant { name: tenant(name), closed, limits } }
}

/// Decides a command and stores the new state. Returns the reply and the text of the audit entry.
fn then(state: &mut ClusterConfig, command: &ConfigCommand, at: u64) -> (ConfigReply, Option<String>) {
    let decision = decide(state, command, LogTime::from_unix_ms(at));
    assert_eq!(decision.state.is_some(), !decision.writes.is_empty(), "what changes is stored");
    if let Some(next) = decision.state {
        *state = next;
    }
    let text = |audited: AuditRecord| format!("{} {}: {}", audited.action.as_str(), audited.target, audited.detail);
    (decision.reply, decision.audit.map(text))
}

#[test]
fn a_revision_holds_until_the_next_and_says_what_it_changed() {
    let mut state = ClusterConfig::default();
    let first = set(0, "1", vec![summary("a", 1, ""), summary("b", 1, "x-shop")]);
    let (reply, audited) = then(&mut state, &first, 10);
    assert_eq!(reply, ConfigReply::Policies { revision: 1 });
    assert_eq!(audited.as_deref(), Some("set-policies revision 1: added a, b"));
    let second = set(1, "2", vec![summary("b", 2, "x-shop"), summary("c", 1, "")]);
    let (reply, audited) = then(&mut state, &second, 20);
    assert_eq!(reply, ConfigReply::Policies { revision: 2 });
    assert_eq!(audited.as_deref(), Some("set-policies revision 2: added c; changed b; removed a"));
    assert_eq!((state.revision(), state.revisions.len()), (2, 2), "the one before is kept");
}

#[test]
fn a_change_of_an_outdated_revision_is_refused_unless_it_is_a_resend() {
    let mut state = ClusterConfig::default();
    let first = set(0, "1", vec![summary("a", 1, "")]);
    then(&mut state, &first, 10);
    let (reply, audited) = then(&mut state, &first, 11);
    assert_eq!((reply, audited), (ConfigReply::Policies { revision: 1 }, None), "sent twice, done once");
    let other = set(0, "other", vec![summary("z", 1, "")]);
    assert_eq!(then(&mut state, &other, 12), (ConfigReply::OtherRevision { current: 1 }, None));
    let same = set(1, "1", vec![summary("a", 1, "")]);
    assert_eq!(then(&mut state, &same, 13), (ConfigReply::Policies { revision: 1 }, None), "nothing is different");
}

#[test]
fn a_selection_keeps_its_number() {
    let mut state = ClusterConfig::default();
    then(&mut state, &set(0, "1", vec![summary("a", 1, ""), summary("b", 1, "x-shop")]), 10);
    let selection =
        |state: &ClusterConfig, name: &str| state.policies().get(&PolicyName::parse(name).unwrap()).unwrap().selection;
    assert_eq!((selection(&state, "a"), selection(&state, "b")), (BUILT_IN, 2), "the built-in selection has its own");
    then(&mut state, &set(1, "2", vec![summary("a", 1, "x-store"), summary("b", 1, "")]), 20);
    assert_eq!((selection(&state, "a"), selection(&state, "b")), (3, BUILT_IN));
    then(&mut state, &set(2, "3", vec![summary("a", 1, "x-shop"), summary("b", 1, "x-store")]), 30);
    assert_eq!((selection(&state, "a"), selection(&state, "b")), (2, 3), "back to the numbers that they had");
    assert_eq!(state.selections.len(), 2);
}

#[test]
fn a_revision_is_removed_when_no_stored_key_can_refer_to_it() {
    let longest = *limits::RETENTION_MS.end();
    let mut state = ClusterConfig::default();
    then(&mut state, &set(0, "1", vec![summary("a", 1, "")]), 1_000);
    then(&mut state, &set(1, "2", vec![summary("a", 2, "")]), 2_000);
    then(&mut state, &set(2, "3", vec![summary("a", 3, "")]), 2_000 + longest);
    assert_eq!(state.revisions.keys().copied().collect::<Vec<_>>(), [1, 2, 3], "revision 1 was active until 2,000");
    let decision = decide(&state, &set(3, "4", vec![summary("a", 4, "")]), LogTime::from_unix_ms(2_001 + longest));
    assert!(decision.writes.contains(&ConfigWrite::RevisionRemoved(1)), "{:?}", decision.writes);
    assert_eq!(decision.state.unwrap().revisions.keys().copied().collect::<Vec<_>>(), [2, 3, 4]);
}

#[test]
fn only_so_many_revisions_and_selections_are_kept() {
    let mut state = ClusterConfig::default();
    for number in 0..=u32::try_from(limits::MAX_POLICY_REVISIONS).unwrap() {
        then(&mut state, &set(number, &number.to_string(), vec![summary("a", 1, "")]), u64::from(number));
    }
    assert_eq!(state.revisions.len(), limits::MAX_POLICY_REVISIONS);
    assert!(!state.revisions.contains_key(&1), "the oldest was removed");
    for number in 0..limits::MAX_SELECTIONS {
        let next = u32::try_from(number).unwrap() + 2;
        state.selections.insert(next, format!("selection {number}"));
    }
    let current = state.revision();
    let (reply, _) = then(&mut state, &set(current, "x", vec![summary("a", 1, "x-new")]), 9_999);
    assert_eq!(reply, ConfigReply::LimitReached { what: "selections".to_owned(), most: limits::MAX_SELECTIONS });
    assert_eq!(state.revision(), current, "nothing was done");
}

#[test]
fn a_tenant_is_made_once_and_keeps_its_home() {
    let mut state = ClusterConfig::default();
    let most = TenantLimits { max_keys: Some(5), ..TenantLimits::default() };
    let (reply, audited) = then(&mut state, &create("acme", Some("eu"), most), 10);
    assert_eq!(reply, ConfigReply::Tenant);
    assert_eq!(audited.as_deref(), Some("create-tenant tenant acme: home eu; max_keys 5"));
    assert_eq!(then(&mut state, &create("acme", Some("eu"), most), 11), (ConfigReply::Tenant, None), "sent twice");
    assert_eq!(then(&mut state, &create("acme", Some("us"), most), 12), (ConfigReply::TenantExists, None));
    assert_eq!(then(&mut state, &create("acme", None, most), 12), (ConfigReply::TenantExists, None));
    let (keep, most) = (LimitChanges::default(), LimitChanges::replacing_all(most));
    let (_, audited) = then(&mut state, &change("acme", true, keep), 13);
    assert_eq!(audited.as_deref(), Some("close-tenant tenant acme: "));
    assert_eq!(then(&mut state, &change("acme", true, most), 14), (ConfigReply::Tenant, None), "closed already");
    let (_, audited) =
        then(&mut state, &change("acme", true, LimitChanges::replacing_all(TenantLimits::default())), 15);
    assert_eq!(audited.as_deref(), Some("set-tenant-limits tenant acme: max_keys 5 -> none"));
    let (_, audited) = then(&mut state, &change("acme", false, keep), 16);
    assert_eq!(audited.as_deref(), Some("reopen-tenant tenant acme: "));
    let known = state.tenants.get(&tenant("acme")).unwrap();
    assert_eq!((known.home.as_ref().map(HomeId::as_str), known.created_at.unix_ms()), (Some("eu"), 10));
    assert_eq!(then(&mut state, &change("other", true, most), 17), (ConfigReply::TenantUnknown, None));
}

#[test]
fn an_external_decision_only_adds_an_audit_entry() {
    let kind = ConfigChange::Note { action: AuditAction::ChangeMembers, target: "promoted node 4".to_owned() };
    let mut state = ClusterConfig::default();
    let (reply, audited) = then(&mut state, &ConfigCommand { signature: signature(), kind }, 10);
    assert_eq!((reply, audited.as_deref()), (ConfigReply::Noted, Some("change-members promoted node 4: ")));
    assert_eq!(state, ClusterConfig::default());
}

#[test]
fn a_change_keeps_the_limits_that_it_does_not_name() {
    let mut state = ClusterConfig::default();
    then(&mut state, &create("acme", None, TenantLimits::default()), 10);
    let keys = LimitChanges { max_keys: LimitChange::Set(5), ..LimitChanges::default() };
    let bytes = LimitChanges { max_bytes: LimitChange::Set(6), ..LimitChanges::default() };
    let no_keys = LimitChanges { max_keys: LimitChange::Clear, ..LimitChanges::default() };
    // All were requested at the same time, by operators who saw an open tenant without limits.
    then(&mut state, &change("acme", true, LimitChanges::default()), 11);
    then(&mut state, &change("acme", None, keys), 12);
    let (_, audited) = then(&mut state, &change("acme", None, bytes), 13);
    assert_eq!(audited.as_deref(), Some("set-tenant-limits tenant acme: max_bytes none -> 6"));
    then(&mut state, &change("acme", None, no_keys), 14);
    let known = state.tenants.get(&tenant("acme")).unwrap();
    let limits = TenantLimits { max_bytes: Some(6), ..TenantLimits::default() };
    assert_eq!((known.closed, known.limits), (true, limits));
}

#[test]
fn taking_every_policy_away_may_be_sent_twice() {
    let mut state = ClusterConfig::default();
    then(&mut state, &set(0, "1", vec![summary("a", 1, "")]), 10);
    let nothing = set(1, "", Vec::new());
    assert_eq!(then(&mut state, &nothing, 11).0, ConfigReply::Policies { revision: 2 });
    assert_eq!(then(&mut state, &nothing, 12), (ConfigReply::Policies { revision: 2 }, None));
}

#[test]
fn the_first_region_change_stores_the_initial_regions() {
    use crate::rules::cluster_config::regions::{RegionEntry, RegionState};
    let (eu, ap) = (RegionName::parse("eu").unwrap(), RegionName::parse("ap").unwrap());
    let made = RegionEntry::new(RegionState::Active, false, [].into());
    let made = Regions::from([(eu.clone(), made)]);
    let command = |name: &RegionName, change| {
        let kind = ConfigChange::ChangeRegion { name: name.clone(), change, made: made.clone() };
        ConfigCommand { signature: signature(), kind }
    };
    let mut state = ClusterConfig::default();
    let add = command(&ap, regions::RegionChange::Add { founders: [7].into(), is_witness: false });
    assert_eq!(
        decide(&state, &add, LogTime::default()).writes,
        [ConfigWrite::Region(ap.clone()), ConfigWrite::Region(eu.clone())]
    );
    assert_eq!(then(&mut state, &add, 1), (ConfigReply::Done, Some("add-region region ap: ".to_owned())));
    assert_eq!(then(&mut state, &add, 2), (ConfigReply::Done, None), "sent twice");
    let found = command(&ap, regions::RegionChange::Create { disk: "a".to_owned() });
    assert_eq!(then(&mut state, &found, 2).0, ConfigReply::Done);
    let drain = command(&eu, regions::RegionChange::Drain);
    assert_eq!(decide(&state, &drain, LogTime::default()).writes, [ConfigWrite::Region(eu.clone())]);
    let (reply, audited) = then(&mut state, &command(&eu, regions::RegionChange::Remove { nodes: [1].into() }), 3);
    assert!(matches!(reply, ConfigReply::Refused { why } if why.contains("region drain eu")));
    assert_eq!(audited, None);
}

#[test]
fn failover_is_automatic_by_default() {
    let command = |failover| ConfigCommand { signature: signature(), kind: ConfigChange::SetFailover(failover) };
    let mut state = ClusterConfig::default();
    assert_eq!(then(&mut state, &command(Failover::Automatic), 1), (ConfigReply::Done, None), "nothing changes");
    let manual = Some("set-failover failover manual: ".to_owned());
    assert_eq!(then(&mut state, &command(Failover::Manual), 2), (ConfigReply::Done, manual));
    assert_eq!((state.failover, then(&mut state, &command(Failover::Manual), 3).1), (Failover::Manual, None));
}

#[test]
fn bounds_change_by_name_and_stay_within_theirs() {
    let command = |home_lease_ms| {
        let changes =
            ReplicationLimitChanges { home_lease_ms: Some(home_lease_ms), ..ReplicationLimitChanges::default() };
        ConfigCommand { signature: signature(), kind: ConfigChange::SetBounds(changes) }
    };
    let mut state = ClusterConfig::default();
    assert_eq!(then(&mut state, &command(10_000), 1), (ConfigReply::Done, None), "nothing changes");
    let (reply, audited) = then(&mut state, &command(30_000), 2);
    let detail = "set-bounds bounds: home_lease_ms 30000, max_unshipped_changes 100000, max_unshipped_age_ms 30000";
    assert_eq!((reply, audited.as_deref()), (ConfigReply::Done, Some(detail)));
    let (reply, audited) = then(&mut state, &command(1), 3);
    assert!(matches!(reply, ConfigReply::Refused { why } if why.contains("9000 to 300000")));
    assert_eq!((audited, state.replication_limits.home_lease_ms), (None, 30_000));
}
