//! The vault together with the decisions on keys and cleanups.

use std::sync::Arc;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use proptest::prelude::*;

use super::*;
use crate::base::ids::{Digest, IdempotencyKey, RecordKey, TenantId, key_in_scope};
use crate::base::limits;
use crate::base::time::LogTime;
use crate::rules::cluster_config::command::TenantLimits;
use crate::rules::cluster_config::protection::{KeySelection, Progress, ProtectionChange, Stage};
use crate::rules::cluster_config::{ClusterConfig, ConfigChange, ConfigCommand, ConfigReply, Signature, decide};
use crate::storage::codec::token::ClusterKey;
use crate::storage::codec::{payload, pb};

const NOW: LogTime = LogTime::from_unix_ms(1_000);

fn roots(secrets: &[u8], more: &str) -> RootKeys {
    (secrets.iter().map(|byte| STANDARD.encode([*byte; 32]) + "\n").collect::<String>() + more).parse().unwrap()
}

fn key(tenant: &str, key: &str) -> RecordKey {
    RecordKey { tenant: TenantId::parse(tenant).unwrap(), key: IdempotencyKey::parse(key).unwrap() }
}

fn response() -> pb::Envelope {
    pb::Envelope { status: 201, headers: Vec::new(), body: "Ada Lovelace".into() }
}

/// A cluster with the registered tenant `acme`.
#[derive(Clone)]
struct Cluster {
    config: ClusterConfig,
    roots: RootKeys,
    seeds: u8,
}

impl Cluster {
    fn plain() -> Self {
        let mut cluster = Self { config: ClusterConfig::default(), roots: roots(&[1], ""), seeds: 0 };
        let name = TenantId::parse("acme").unwrap();
        cluster.change(ConfigChange::CreateTenant { name, home: None, limits: TenantLimits::default() });
        cluster
    }

    fn encrypting() -> Self {
        let mut cluster = Self::plain();
        assert!(cluster.rotate());
        cluster.advance(3);
        cluster
    }

    fn change(&mut self, kind: ConfigChange) -> bool {
        let decision = decide(&self.config, &ConfigCommand { signature: Signature::default(), kind }, NOW);
        self.config = decision.state.unwrap_or_else(|| self.config.clone());
        decision.reply == ConfigReply::Done
    }

    fn maker(&mut self) -> KeyMaker<'_> {
        self.seeds += 1;
        KeyMaker { config: &self.config, roots: &self.roots, seed: [self.seeds; 32] }
    }

    fn rotate(&mut self) -> bool {
        let change = self.maker().rotation(2).unwrap().unwrap();
        self.change(ConfigChange::Protection(ProtectionChange::Keys(change)))
    }

    fn erase(&mut self, keys: KeySelection) -> bool {
        self.change(ConfigChange::Protection(ProtectionChange::Erase { keys, at: NOW }))
    }

    fn report(&mut self, rewritten_round: u64, scrubbed_round: u64) {
        self.change(ConfigChange::Protection(ProtectionChange::Advance(Progress { rewritten_round, scrubbed_round })));
    }

    fn advance(&mut self, stages: usize) {
        (0..stages).for_each(|_| self.report(u64::MAX, u64::MAX));
    }

    fn vault(&self) -> Vault {
        Vault::default().following(Arc::clone(&self.config.protection), &self.roots)
    }

    fn store(&self, key: &RecordKey) -> (Digest, Bytes) {
        let (bytes, digest) = self.vault().store_envelope(key, &response()).unwrap();
        (digest, bytes)
    }

    /// Whether a response is whole. Its status always is.
    fn reads(&self, key: &RecordKey, stored: &(Digest, Bytes)) -> Result<bool, VaultError> {
        let read = self.vault().read_envelope(key, stored.clone(), NOW)?;
        assert!(read == response() || read.status == 201 && read.body.is_empty(), "{read:?}");
        Ok(read == response())
    }

    fn rewritten(&self, key: &RecordKey, (digest, bytes): &(Digest, Bytes), at: LogTime) -> Option<(Digest, Bytes)> {
        let replacement = self.vault().replacement(key, &StoredPayload::envelope(*digest, bytes.clone()), at).unwrap();
        replacement.map(|new| (*digest, new.protected))
    }
}

#[test]
fn a_ciphertext_opens_only_unchanged_and_for_its_key() {
    let (cluster, own) = (Cluster::encrypting(), key("unregistered", "a"));
    let stored = cluster.store(&own);
    assert_eq!(stored.0, Cluster::plain().store(&own).0, "the completion is the same");
    assert_eq!(cluster.reads(&own, &stored), Ok(true));
    for other in [key("unregistered", "b"), key("another", "a")] {
        assert!(matches!(cluster.reads(&other, &stored), Err(VaultError::Damaged(_))));
    }
    for from_end in 1..=payload::decode(&stored.1).unwrap().ciphertext.len() {
        let mut bytes = stored.1.to_vec();
        bytes[stored.1.len() - from_end] ^= 1;
        assert!(matches!(cluster.reads(&own, &(stored.0, bytes.into())), Err(VaultError::Damaged(_))));
    }
}

#[test]
fn a_retired_key_decrypts_until_every_node_has_checked_twice() {
    let (mut cluster, key) = (Cluster::encrypting(), key("acme", "a"));
    let (behind, old) = (cluster.clone(), cluster.store(&key));
    cluster.roots = roots(&[2, 1], "");
    assert!(cluster.rotate() && !cluster.rotate(), "one rotation runs at a time");
    cluster.roots = roots(&[2], "");
    let new = cluster.rewritten(&key, &old, NOW).unwrap();
    assert_eq!((&new, cluster.rewritten(&key, &new, NOW)), (&cluster.store(&key), None));
    assert!(matches!(behind.reads(&key, &new), Err(VaultError::NewerKey(_))), "unknown is not erased");
    let round = cluster.config.protection.round();
    (0..3).for_each(|_| cluster.report(round, u64::MAX));
    assert_eq!(cluster.reads(&key, &old), Ok(true), "one check counts once");
    cluster.advance(1);
    assert_eq!((cluster.reads(&key, &old), cluster.reads(&key, &new)), (Ok(false), Ok(true)));
}

#[test]
fn an_erasure_covers_its_keys_up_to_its_time() {
    let (ada, bob) = (key_in_scope("a", "ada"), key_in_scope("a", "bob"));
    let keys = [key("acme", "a"), key("acme", "ab"), key("acme", &ada), key("acme", &bob), key("other", &ada)];
    let of_scope = |scope| KeySelection::of_scope(TenantId::parse("acme").unwrap(), scope);
    let single = KeySelection { selector: "a".into(), ..of_scope("") };
    for (selection, covered) in [(single, 0..1), (of_scope("ada"), 2..3), (of_scope(""), 0..4)] {
        for mut cluster in [Cluster::plain(), Cluster::encrypting()] {
            let stored = keys.each_ref().map(|key| cluster.store(key));
            assert!(cluster.erase(selection.clone()));
            for (number, (key, stored)) in keys.iter().zip(&stored).enumerate() {
                let is_erased = |at| cluster.rewritten(key, stored, at).is_some_and(|new| payload::is_erased(&new.1));
                assert_eq!(cluster.reads(key, stored), Ok(!covered.contains(&number)), "{selection}: {key}");
                assert_eq!((is_erased(NOW), is_erased(NOW.plus_ms(1))), (covered.contains(&number), false));
            }
        }
    }
}

#[test]
fn erasing_a_tenant_destroys_its_key_and_it_gets_another() {
    let (mut cluster, key) = (Cluster::encrypting(), key("acme", "a"));
    let old = cluster.store(&key);
    assert_eq!(cluster.maker().missing_keys(), None);
    cluster.erase(KeySelection::of_scope(key.tenant.clone(), ""));
    let meanwhile = cluster.store(&key);
    let add = ConfigChange::Protection(ProtectionChange::Keys(cluster.maker().missing_keys().unwrap()));
    assert!(cluster.change(add.clone()) && !cluster.change(add), "a change is for the keyring that it has read");
    cluster.advance(2);
    assert_ne!(cluster.store(&key), meanwhile);
    assert_eq!(
        [old, meanwhile, cluster.store(&key)].map(|stored| cluster.reads(&key, &stored).unwrap()),
        [false, true, true]
    );
}

#[test]
fn only_a_root_key_that_is_declared_lost_is_given_up() {
    let (mut cluster, key) = (Cluster::encrypting(), key("acme", "a"));
    let (stored, id) = (cluster.store(&key), cluster.roots.first().unwrap());
    cluster.roots = roots(&[2], "");
    assert_eq!(
        (cluster.reads(&key, &stored), cluster.maker().rotation(2)),
        (Err(VaultError::Locked(id)), Err(VaultError::Locked(id)))
    );
    assert!(cluster.vault().store_envelope(&key, &response()).is_err(), "nothing is stored in plaintext");
    cluster.roots = roots(&[2], &format!("lost {id}"));
    assert!(cluster.rotate());
    assert_eq!(cluster.reads(&key, &stored), Ok(false));
}

#[test]
fn a_new_cluster_key_signs_only_with_the_root_key() {
    let (mut cluster, stored) =
        (Cluster::encrypting(), [2, 1].map(|id| ClusterKey { id, secret: [7; 32], created_at: NOW }));
    let signing = cluster.vault().signing_keys(&stored);
    assert!(signing[0] != stored[0] && signing[1] == stored[1]);
    cluster.roots = roots(&[2, 1], "");
    cluster.rotate();
    assert_eq!(cluster.vault().signing_keys(&stored), signing, "tokens outlast a rotation");
    cluster.roots = RootKeys::default();
    assert_eq!(cluster.vault().signing_keys(&stored), stored[1..]);
}

#[test]
fn cleanups_are_bounded() {
    let (mut cluster, keys) = (Cluster::plain(), KeySelection::of_scope(TenantId::parse("acme").unwrap(), "ada"));
    cluster.erase(keys.clone());
    let cleanups = &mut Arc::make_mut(&mut cluster.config.protection).cleanups;
    let (_, one) = cleanups.pop_first().unwrap();
    cleanups.extend((1..limits::MAX_UNFINISHED_CLEANUPS as u64).map(|id| (id << 32, one.clone())));
    assert!(cluster.erase(keys.clone()) && !cluster.erase(keys.clone()));
    cluster.advance(3);
    let stages: Vec<_> = cluster.config.protection.cleanups.values().map(|cleanup| cleanup.stage).collect();
    assert!(stages == [Stage::Done; limits::KEPT_CLEANUPS] && cluster.erase(keys));
}

#[test]
fn a_root_key_in_another_form_is_named_and_no_new_one_is_advised() {
    let key = STANDARD.encode([0xfb; 32]);
    let url_safe = key.replace('+', "-").replace('/', "_");
    for (text, form) in [
        (format!("\"{key}\""), "in quotes"),
        (format!("{{\n  \"key\": \"{key}\"\n}}"), "JSON"),
        (format!("vault:v1:{key}"), "ciphertext"),
        ("fb".repeat(32), "hexadecimal"),
        (key.replace('=', ""), "padding"),
        (url_safe.replace('=', ""), "URL-safe"),
        (url_safe, "URL-safe"),
        (STANDARD.encode(&key), "encoded twice"),
        (STANDARD.encode(format!("{key}\n")), "encoded twice"),
        (STANDARD.encode([7; 16]), "it has 16 bytes"),
        (format!("ROOT_KEY={key}"), "without a name"),
    ] {
        let error = text.parse::<RootKeys>().unwrap_err();
        assert!(error.contains(form) && !error.contains("openssl") && !error.contains(&key), "{text}: {error}");
    }
}

proptest! {
    #![proptest_config(ProptestConfig { rng_seed: proptest::test_runner::RngSeed::Fixed(46), ..ProptestConfig::default() })]

    #[test]
    fn root_keys_are_read_among_comments_and_never_shown(
        secret: [u8; 32],
        before in "([ \t]*(#\\PC{0,20})?\r?\n){0,3}[ \t]*",
        after in "[ \t]*( #\\PC{0,20})?(\r?\n)?",
        junk in "[!-~]{1,20}",
    ) {
        let text = STANDARD.encode(secret);
        let keys: RootKeys = [&*before, &text, &after].concat().parse().unwrap();
        prop_assert_eq!(keys.first(), text.parse::<RootKeys>().unwrap().first());
        let error = [before, text.clone(), junk].concat().parse::<RootKeys>().unwrap_err();
        prop_assert!(!error.contains(&text));
    }
}
