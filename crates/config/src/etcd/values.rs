//! Reads values as etcd does, and replaces those that Lograft cannot use with the nearest that it can.

use lograft_types::{LARGEST_VALUE_BYTES, check_name};
use twox_hash::XxHash3_64;

use super::Translator;

const NANOS_PER_MS: f64 = 1e6;
const HOUR_MS: f64 = 3.6e6;

impl Translator {
    /// Returns an integer setting in decimal and within its range, and any other text unchanged.
    pub(super) fn fit_integer(&mut self, name: &str, text: String) -> String {
        let Some(given) = integer(&text) else { return text };
        let used = match name {
            "quota-backend-bytes" | "max-concurrent-streams" => given,
            "bcrypt-cost" if (4..=31).contains(&given) => given,
            "bcrypt-cost" => 10,
            "max-learners" => given.clamp(0, u32::MAX.into()),
            "max-txn-ops" => given.min(u32::MAX.into()),
            "max-request-bytes" => given.min(LARGEST_VALUE_BYTES as i128),
            "snapshot-count" => given.min(1 << 40),
            "heartbeat-interval" if given > 0 => given.max(10),
            "election-timeout" if given > 0 => given.max(50),
            _ => return text,
        };
        if used != given {
            self.warnings.push(format!("--{name}: {given} is out of range, using {used}"));
        }
        used.to_string()
    }

    /// Rounds durations to whole milliseconds within their ranges.
    pub(super) fn fit_durations(&mut self) {
        const RETENTION: &str = "auto-compaction-retention";
        const PROGRESS: &str = "watch-progress-notify-interval";
        let rounded = |nanos: f64, max_ms| format!("{}ms", (nanos / NANOS_PER_MS).round().clamp(1.0, max_ms));
        if let Some(nanos) = self.layers.given("slow-request").and_then(|given| nanoseconds(&given.text)) {
            self.set("slow-request", &rounded(nanos, HOUR_MS));
        }
        match self.layers.given(PROGRESS).and_then(|given| nanoseconds(&given.text)) {
            Some(nanos) if nanos > 0.0 => {
                self.set(PROGRESS, &rounded(nanos.max(10.0 * NANOS_PER_MS), 365.0 * 24.0 * HOUR_MS));
            }
            // etcd uses its default.
            Some(_) => self.set(PROGRESS, "10m"),
            None => {}
        }

        let text = self.layers.text(RETENTION);
        let by_revision = self.layers.text("auto-compaction-mode") == "revision";
        let retention = match nanoseconds(text) {
            Some(nanos) if nanos > 0.0 && by_revision => {
                self.warnings.push(format!("--{RETENTION}: as in etcd, {text} means {nanos:.0} revisions"));
                format!("{nanos:.0}")
            }
            Some(nanos) if nanos > 0.0 => rounded(nanos, 100.0 * 365.0 * 24.0 * HOUR_MS),
            Some(0.0) => "0".to_owned(),
            _ => text.trim_start_matches('+').to_owned(),
        };
        self.set(RETENTION, &retention);
    }

    /// Replaces a `--name` that only etcd allows.
    pub(super) fn fit_name(&mut self) {
        let given = self.layers.text("name");
        let name = member_name(given);
        if name != given {
            self.warnings.push(format!("--name: {given:?} is not a valid name in Lograft, using {name}"));
            self.set("name", &name);
        }
    }
}

/// Returns the name that a member of etcd has here. A valid name stays. Any other gets a hash, so that names stay
/// distinct. Members derive each other's names, so the result must never change.
pub fn member_name(etcd_name: &str) -> String {
    if etcd_name.is_empty() || check_name(etcd_name).is_ok() {
        return etcd_name.to_owned();
    }
    let mut readable = etcd_name.replace(|letter: char| !letter.is_ascii_alphanumeric(), "_");
    readable.truncate(55);
    format!("{readable}-{:08x}", XxHash3_64::oneshot(etcd_name.as_bytes()) >> 32)
}

/// Reads an integer in Go's syntax: `-1`, `1_000`, `0x10`, `010`.
fn integer(text: &str) -> Option<i128> {
    let digits = text.strip_prefix(['+', '-']).unwrap_or(text).replace('_', "").to_ascii_lowercase();
    let (digits, radix) = match digits.split_at_checked(2) {
        Some(("0x", rest)) => (rest, 16),
        Some(("0o", rest)) => (rest, 8),
        Some(("0b", rest)) => (rest, 2),
        _ if digits.starts_with('0') => (digits.as_str(), 8),
        _ => (digits.as_str(), 10),
    };
    let size = i128::from(u64::from_str_radix(digits, radix).ok()?);
    Some(if text.starts_with('-') { -size } else { size })
}

/// Reads a duration in Go's syntax: `1h30m`, `.5s`, `-1us`.
fn nanoseconds(text: &str) -> Option<f64> {
    let is_numeric = |letter: char| letter.is_ascii_digit() || letter == '.';
    let mut rest = text.strip_prefix(['+', '-']).unwrap_or(text);
    let mut total = 0.0;
    loop {
        let (number, tail) = rest.split_at(rest.find(char::is_alphabetic)?);
        let (unit, tail) = tail.split_at(tail.find(is_numeric).unwrap_or(tail.len()));
        let factor = match unit {
            "ns" => 1.0,
            "us" | "\u{b5}s" | "\u{3bc}s" => 1e3,
            "ms" => 1e6,
            "s" => 1e9,
            "m" => 60e9,
            "h" => 3600e9,
            _ => return None,
        };
        total += number.parse::<f64>().ok()? * factor;
        if tail.is_empty() {
            return Some(if text.starts_with('-') { -total } else { total });
        }
        rest = tail;
    }
}
