//! Parses the settings of the leader, the Raft log and the client API that are no limits.

use std::time::Duration;

use lograft_node::config::limits::KIB;
use lograft_node::config::settings::{AutoCompaction, NodeSettings};
use lograft_types::api_settings::ApiSettings;

use super::error::ConfigError;
use super::layers::Layers;
use super::server::one_of;

/// A segment reserves 64 KiB for terms and votes, so this is the smallest power of two with space for entries.
const SMALLEST_SEGMENT: u64 = 128 * KIB as u64;

const YEAR: Duration = Duration::from_hours(365 * 24);

pub(super) fn node(layers: &Layers) -> Result<NodeSettings, ConfigError> {
    let max_segment_bytes: u64 = layers.number("max-segment-bytes", SMALLEST_SEGMENT, 1 << 30)?;
    if !max_segment_bytes.is_power_of_two() {
        let next = max_segment_bytes.next_power_of_two();
        let message = format!("{max_segment_bytes} is not a power of two: use {next}");
        return Err(layers.invalid("max-segment-bytes", message));
    }
    Ok(NodeSettings {
        keeps_lease_deadlines: layers.is_on("enable-lease-checkpoint")?,
        auto_compaction: auto_compaction(layers)?,
        auto_rejoin: layers.is_on("auto-rejoin")?,
        max_segment_bytes,
        snapshot_count: layers.number("snapshot-count", 1, 1 << 40)?,
        min_log_bytes: layers.number::<u64>("backup-log-bytes", 0, 1 << 40)?
            * u64::from(!layers.text("backup-url").is_empty()),
        ..NodeSettings::default()
    })
}

pub(super) fn api(layers: &Layers) -> Result<ApiSettings, ConfigError> {
    Ok(ApiSettings {
        token_ttl_s: layers.number("auth-token-ttl", 1, u32::MAX.into())?,
        bcrypt_cost: layers.number("bcrypt-cost", 4, 31)?,
        allows_plaintext_auth: layers.is_on("allow-plaintext-auth")?,
        progress_notify_ms: layers
            .milliseconds("watch-progress-notify-interval", Duration::from_millis(10)..=YEAR)?,
        max_learners: layers.number("max-learners", 0, u32::MAX.into())?,
        strict_reconfig_check: layers.is_on("strict-reconfig-check")?,
        ..ApiSettings::default()
    })
}

fn auto_compaction(layers: &Layers) -> Result<Option<AutoCompaction>, ConfigError> {
    const NAME: &str = "auto-compaction-retention";
    let is_periodic = one_of(layers, "auto-compaction-mode", &[("periodic", true), ("revision", false)])?;
    let kept = match layers.text(NAME).parse::<u64>() {
        _ if !is_periodic => layers.number(NAME, 0, u64::MAX)?,
        Ok(hours) => hours.saturating_mul(3_600_000),
        Err(_) => layers.milliseconds(NAME, Duration::ZERO..=100 * YEAR)?,
    };
    let mode = if is_periodic { AutoCompaction::Periodic } else { AutoCompaction::Revisions };
    Ok((kept > 0).then(|| mode(kept)))
}
