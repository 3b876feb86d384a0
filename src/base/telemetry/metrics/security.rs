//! Metrics of TLS and of refused callers.

use std::collections::BTreeMap;
use std::sync::{LazyLock, Mutex, PoisonError};
use std::time::Duration;

use super::catalog;
use super::exposition::Page;
use super::label_sets::{LABEL_SET_LIMITS, LabelSets, OTHER};
use crate::base::clock::Monotonic;
use crate::base::ids::TenantId;
use crate::base::{clock, limits};

/// For how long a delayed handshake is a finding: a scrape or an operator has to see a storm that comes in waves.
const STORM_MEMORY: Duration = Duration::from_secs(60);

#[derive(Clone, Copy, Debug, Default)]
struct PortCounts {
    plaintext_open: u64,
    plaintext_accepted: u64,
    refused: u64,
    delayed_handshakes: u64,
    handshake_delayed_at: Option<Monotonic>,
    is_reload_failing: bool,
}

static PORTS: Mutex<BTreeMap<&str, PortCounts>> = Mutex::new(BTreeMap::new());
/// Seconds since the Unix epoch, by setting.
static EXPIRIES: Mutex<BTreeMap<&str, i64>> = Mutex::new(BTreeMap::new());
/// The same for the time from which the file of a setting serves no new connection.
static USABLE_UNTIL: Mutex<BTreeMap<&str, i64>> = Mutex::new(BTreeMap::new());
/// Tenant, client version, code, enforced.
pub(super) static ACCESS_REFUSALS: LazyLock<LabelSets<4, 1>> =
    LazyLock::new(|| LabelSets::new(&catalog::ACCESS_REFUSED, [true, true, false, false], LABEL_SET_LIMITS));

/// Counts a connection without TLS as open until it is dropped.
#[derive(Debug)]
pub(crate) struct PlaintextConnection(&'static str);

impl PlaintextConnection {
    /// Counts a connection that a port has accepted.
    #[must_use]
    pub(crate) fn count(port: &'static str) -> Self {
        update(port, |counts| {
            counts.plaintext_open += 1;
            counts.plaintext_accepted += 1;
        });
        Self(port)
    }
}

impl Drop for PlaintextConnection {
    fn drop(&mut self) {
        update(self.0, |counts| counts.plaintext_open -= 1);
    }
}

/// Counts a connection that was refused before its first request.
pub(crate) fn count_tls_refusal(port: &'static str) {
    update(port, |counts| counts.refused += 1);
}

/// Counts a handshake that has waited long for its turn.
pub(crate) fn count_delayed_handshake(port: &'static str) {
    update(port, |counts| {
        counts.delayed_handshakes += 1;
        counts.handshake_delayed_at = Some(clock::monotonic());
    });
}

/// Whether a handshake has waited long for its turn in the last minute.
pub(crate) fn has_handshake_storm() -> bool {
    let ports = PORTS.lock().unwrap_or_else(PoisonError::into_inner);
    ports.values().filter_map(|port| port.handshake_delayed_at).any(|at| clock::monotonic().since(at) < STORM_MEMORY)
}

/// Records whether the TLS files of a port could not be used when they were last read.
pub(crate) fn set_tls_reload_failing(port: &'static str, is_failing: bool) {
    update(port, |counts| counts.is_reload_failing = is_failing);
}

/// Records the earliest expiry of the certificates that are in use for a setting, and when its file stops working.
pub(crate) fn set_certificate_expiry(setting: &'static str, unix_s: i64, usable_until_unix_s: i64) {
    USABLE_UNTIL.lock().unwrap_or_else(PoisonError::into_inner).insert(setting, usable_until_unix_s);
    EXPIRIES.lock().unwrap_or_else(PoisonError::into_inner).insert(setting, unix_s);
}

/// Counts a call that its caller may not make. `tenant` and `client_version` may be any text, or empty: an invalid one
/// is counted as [`OTHER`]. `is_enforced` is false if the call was served all the same.
pub(crate) fn count_access_refusal(tenant: &str, client_version: &str, code: &'static str, is_enforced: bool) {
    let is_tenant = tenant.is_empty() || TenantId::parse(tenant).is_ok();
    let is_version = client_version.len() <= limits::MAX_CLIENT_VERSION_BYTES
        && client_version.bytes().all(|byte| byte.is_ascii_graphic());
    ACCESS_REFUSALS.increment([
        if is_tenant { tenant } else { OTHER },
        if is_version { client_version } else { OTHER },
        code,
        if is_enforced { "yes" } else { "no" },
    ]);
}

/// The seconds until the first certificate in use expires, and whether the TLS files of a port cannot be used.
#[must_use]
pub(crate) fn tls_state() -> (Option<i64>, bool) {
    let first = EXPIRIES.lock().unwrap_or_else(PoisonError::into_inner).values().min().copied();
    let is_failing = PORTS.lock().unwrap_or_else(PoisonError::into_inner).values().any(|port| port.is_reload_failing);
    (first.map(|unix_s| unix_s.saturating_sub((clock::wall_unix_ms() / 1_000).cast_signed())), is_failing)
}

/// Whether new connections fail because a certificate in use has expired.
pub(crate) fn has_expired_certificate() -> bool {
    let now_unix_s = (clock::wall_unix_ms() / 1_000).cast_signed();
    USABLE_UNTIL.lock().unwrap_or_else(PoisonError::into_inner).values().any(|until| *until < now_unix_s)
}

pub(super) fn write(page: &mut Page) {
    write_tls(page);
    ACCESS_REFUSALS.write(page);
}

/// Writes the metrics of connections and certificates, which the gateway has too.
pub(super) fn write_tls(page: &mut Page) {
    let ports = PORTS.lock().unwrap_or_else(PoisonError::into_inner).clone();
    let mut by_port = |metric, value: fn(&PortCounts) -> u64| {
        let mut samples = page.metric(metric);
        ports.iter().for_each(|(port, counts)| samples.value(&[port], value(counts)));
    };
    by_port(&catalog::PLAINTEXT_OPEN, |counts| counts.plaintext_open);
    by_port(&catalog::PLAINTEXT_ACCEPTED, |counts| counts.plaintext_accepted);
    by_port(&catalog::TLS_REFUSED, |counts| counts.refused);
    by_port(&catalog::TLS_DELAYED, |counts| counts.delayed_handshakes);
    by_port(&catalog::TLS_RELOAD_FAILING, |counts| counts.is_reload_failing.into());
    let now_unix_s = (clock::wall_unix_ms() / 1_000).cast_signed();
    let mut samples = page.metric(&catalog::CERTIFICATE_REMAINING);
    for (setting, unix_s) in EXPIRIES.lock().unwrap_or_else(PoisonError::into_inner).iter() {
        samples.value(&[setting], unix_s.saturating_sub(now_unix_s));
    }
}

fn update(port: &'static str, change: impl FnOnce(&mut PortCounts)) {
    change(PORTS.lock().unwrap_or_else(PoisonError::into_inner).entry(port).or_default());
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn invalid_text_of_a_refused_caller_becomes_no_label() {
        count_access_refusal("acme", "pay/1", "planted", false);
        count_access_refusal("a\nb", &"v".repeat(1_000), "planted", true);
        let mut page = Page::default();
        write(&mut page);
        let page = page.finish();
        assert!(page.contains(r#"{tenant="acme",client_version="pay/1",code="planted",enforced="no"} 1"#), "{page}");
        assert!(
            page.contains(r#"{tenant="(other)",client_version="(other)",code="planted",enforced="yes"} 1"#),
            "{page}"
        );
    }
}
