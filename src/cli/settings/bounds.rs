//! The bounds of numeric settings. Validation, help and documentation use this table.

use std::fmt;

use holdfast_client::fingerprint::{FINGERPRINT_VERSION, FINGERPRINT_VERSION_2};

use crate::base::limits;

/// The lowest and the highest value of a setting, both allowed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct SettingBounds {
    /// The name of the setting.
    pub(crate) name: &'static str,
    /// The lowest value.
    pub(crate) least: u64,
    /// The highest value.
    pub(crate) most: u64,
}

impl fmt::Display for SettingBounds {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} to {}", self.least, self.most)
    }
}

const GIB: u64 = 1024 * 1024 * 1024;

/// The bounds of all numeric settings.
pub(crate) const BOUNDS: [SettingBounds; 12] = [
    // A missing number in a protobuf message reads as 0, so no node has this number.
    SettingBounds { name: "node_id", least: 1, most: u64::MAX },
    SettingBounds {
        name: "partitions",
        least: *limits::PARTITIONS.start() as u64,
        most: *limits::PARTITIONS.end() as u64,
    },
    SettingBounds {
        name: "fingerprint_version",
        least: FINGERPRINT_VERSION as u64,
        most: FINGERPRINT_VERSION_2 as u64,
    },
    // Below 1 KiB, hardly any error response fits.
    SettingBounds { name: "max_envelope_body_bytes", least: 1_024, most: limits::MAX_ENVELOPE_BODY_BYTES as u64 },
    SettingBounds { name: "max_connections", least: *limits::CONNECTIONS.start(), most: *limits::CONNECTIONS.end() },
    // Longer than any sensible lease of a request. Supervisors kill a process before that.
    SettingBounds { name: "linger_ms", least: 0, most: 600_000 },
    SettingBounds { name: "drain_ms", least: 0, most: 600_000 },
    SettingBounds { name: "min_free_disk_bytes", least: 0, most: 1024 * GIB },
    SettingBounds {
        name: "scrub_interval_ms",
        least: *limits::SCRUB_INTERVAL_MS.start(),
        most: *limits::SCRUB_INTERVAL_MS.end(),
    },
    SettingBounds {
        name: "block_cache_bytes",
        least: *limits::BLOCK_CACHE_BYTES.start(),
        most: *limits::BLOCK_CACHE_BYTES.end(),
    },
    SettingBounds {
        name: "write_buffer_bytes",
        least: *limits::WRITE_BUFFER_BYTES.start(),
        most: *limits::WRITE_BUFFER_BYTES.end(),
    },
    SettingBounds {
        name: "background_threads",
        least: *limits::BACKGROUND_THREADS.start(),
        most: *limits::BACKGROUND_THREADS.end(),
    },
];

/// Returns the bounds of a setting, if it has any.
#[must_use]
pub(crate) fn of(name: &str) -> Option<SettingBounds> {
    BOUNDS.into_iter().find(|bounds| bounds.name == name)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cli::settings::Settings;

    #[test]
    fn every_bound_is_of_a_setting_and_holds_its_default() {
        let defaults = serde_json::to_value(Settings::defaults().or(Settings::smallest())).unwrap();
        for bounds in BOUNDS {
            // The cluster's version decides instead.
            if bounds.name == "fingerprint_version" {
                continue;
            }
            let default = defaults[bounds.name].as_u64();
            assert!(
                default.is_some_and(|value| (bounds.least..=bounds.most).contains(&value)),
                "{}: {default:?} in {bounds}",
                bounds.name
            );
        }
    }
}
