//! Reads values as etcd does, and replaces those that Lograft cannot use with the nearest that it can.

use std::ops::RangeInclusive;
use std::path::Path;
use std::time::Duration;

use lograft_node::config::settings::AutoCompaction;
use lograft_types::LARGEST_VALUE_BYTES;

use crate::server::LEVELS;
use crate::{ConfigError, Layers, LogLevel, ServerConfig, parse_duration};

const NANOS_PER_MS: f64 = 1e6;
const HOUR_MS: u64 = 3_600_000;
const YEAR_MS: u64 = 365 * 24 * HOUR_MS;
const MAX_U32: u64 = u32::MAX as u64;
const DEFAULT_TOKEN_TTL_S: u64 = 300;
const DEFAULT_BCRYPT_COST: u32 = 10;

/// The values that were given in etcd's syntax. `None` leaves a setting as `lograft serve` reads it.
pub(super) struct Values {
    heartbeat_interval_ms: Option<u64>,
    election_timeout_ms: Option<u64>,
    snapshot_count: Option<u64>,
    quota_bytes: Option<u64>,
    max_request_bytes: Option<u64>,
    max_txn_ops: Option<u64>,
    max_learners: Option<u64>,
    max_streams: Option<u32>,
    bcrypt_cost: Option<u32>,
    token_ttl_s: Option<u64>,
    jwt_ttl_s: Option<u64>,
    progress_notify_ms: Option<u64>,
    slow_request_ms: Option<u64>,
    /// Whether `--auto-compaction-retention` is given, even as 0.
    pub(super) has_retention: bool,
    auto_compaction: Option<AutoCompaction>,
    log_level: Option<LogLevel>,
}

impl Values {
    /// Takes the values out of `settings`. Any that it cannot read stays, for `lograft serve`'s parser and its errors.
    pub(super) fn take(settings: &mut Layers, warnings: &mut Vec<String>) -> Result<Self, ConfigError> {
        let has_retention = settings.given("auto-compaction-retention").is_some();
        let mut reader = Reader { settings, warnings };
        Ok(Self {
            heartbeat_interval_ms: reader.timing("heartbeat-interval", 10..=10_000),
            election_timeout_ms: reader.timing("election-timeout", 50..=50_000),
            snapshot_count: reader.count_or_default("snapshot-count", 1 << 40),
            quota_bytes: reader.quota_bytes(),
            max_request_bytes: reader.count_or_default("max-request-bytes", LARGEST_VALUE_BYTES as u64),
            max_txn_ops: reader.max_txn_ops(),
            max_learners: reader.max_learners(),
            max_streams: reader.max_streams()?,
            bcrypt_cost: reader.bcrypt_cost(),
            token_ttl_s: reader.count_or_default("auth-token-ttl", MAX_U32),
            jwt_ttl_s: reader.jwt_ttl_s()?,
            progress_notify_ms: reader.progress_notify_ms(),
            slow_request_ms: reader.slow_request_ms(),
            has_retention,
            auto_compaction: reader.auto_compaction(),
            log_level: reader.log_level()?,
        })
    }

    pub(super) fn apply(self, config: &mut ServerConfig) {
        fn set<T>(field: &mut T, value: Option<T>) {
            if let Some(value) = value {
                *field = value;
            }
        }

        set(&mut config.timings.heartbeat_interval_ms, self.heartbeat_interval_ms);
        set(&mut config.timings.election_timeout_ms, self.election_timeout_ms);
        set(&mut config.slow_request, self.slow_request_ms.map(Duration::from_millis));
        set(&mut config.log_level, self.log_level);
        config.port_options.max_streams = self.max_streams;

        let limits = &mut config.limits;
        set(&mut limits.quota_bytes, self.quota_bytes);
        set(&mut limits.max_request_bytes, self.max_request_bytes.map(|bytes| bytes as usize));
        set(&mut limits.max_txn_ops, self.max_txn_ops.map(|count| count.max(1) as usize));

        set(&mut config.settings.snapshot_count, self.snapshot_count);
        config.api.refuses_etcd_txns = self.max_txn_ops == Some(0);
        set(&mut config.api.max_learners, self.max_learners.map(|count| count as usize));
        set(&mut config.api.bcrypt_cost, self.bcrypt_cost);
        set(&mut config.api.token_ttl_s, self.jwt_ttl_s.or(self.token_ttl_s));
        config.api.is_token_ttl_fixed = self.jwt_ttl_s.is_some();
        set(&mut config.api.progress_notify_ms, self.progress_notify_ms);
        config.settings.auto_compaction = self.auto_compaction.or(config.settings.auto_compaction);
    }
}

struct Reader<'a> {
    settings: &'a mut Layers,
    warnings: &'a mut Vec<String>,
}

impl Reader<'_> {
    /// Removes a setting if `parse` accepts it.
    fn take<T>(&mut self, name: &str, parse: impl FnOnce(&str) -> Option<T>) -> Option<T> {
        let value = parse(&self.settings.given(name)?.text)?;
        self.settings.given.remove(name);
        Some(value)
    }

    /// Returns the nearest value in `range`, with a warning if that is another one.
    fn fit(&mut self, name: &str, given: i128, range: RangeInclusive<u64>) -> u64 {
        let used = given.clamp((*range.start()).into(), (*range.end()).into());
        self.warn_if_replaced(name, given, used);
        used as u64
    }

    fn warn_if_replaced(&mut self, name: &str, given: i128, used: i128) {
        if used != given {
            self.warnings.push(format!("--{name}: {given} is out of range, using {used}"));
        }
    }

    fn count(&mut self, name: &str, max: u64) -> Option<u64> {
        let given = self.take(name, |text| integer(text).filter(|number| *number >= 0))?;
        Some(self.fit(name, given, 0..=max))
    }

    /// Reads a number for which 0 selects the default.
    fn count_or_default(&mut self, name: &str, max: u64) -> Option<u64> {
        self.count(name, max).filter(|count| *count > 0)
    }

    /// etcd has the same upper bounds, but allows shorter times.
    fn timing(&mut self, name: &str, range_ms: RangeInclusive<u64>) -> Option<u64> {
        let allowed = 1..=i128::from(*range_ms.end());
        let given = self.take(name, |text| integer(text).filter(|ms| allowed.contains(ms)))?;
        Some(self.fit(name, given, range_ms))
    }

    fn quota_bytes(&mut self) -> Option<u64> {
        match self.take("quota-backend-bytes", |text| i64::try_from(integer(text)?).ok())? {
            0 => None,
            // A negative number disables the quota.
            bytes => Some(u64::try_from(bytes).unwrap_or(0)),
        }
    }

    fn max_txn_ops(&mut self) -> Option<u64> {
        let count = self.count("max-txn-ops", MAX_U32)?;
        if count == 0 {
            self.warnings.push("--max-txn-ops: as in etcd, 0 allows only empty transactions".to_owned());
        }
        Some(count)
    }

    fn max_learners(&mut self) -> Option<u64> {
        const NAME: &str = "max-learners";
        let given = self.take(NAME, integer)?;
        Some(self.fit(NAME, given, 0..=MAX_U32))
    }

    fn max_streams(&self) -> Result<Option<u32>, ConfigError> {
        const NAME: &str = "max-concurrent-streams";
        let Some(given) = self.settings.given(NAME) else { return Ok(None) };
        let count = match integer(&given.text).map(u32::try_from) {
            Some(Ok(count)) => count,
            Some(Err(_)) | None => self.settings.number(NAME, 0, MAX_U32)?,
        };
        Ok((count > 0).then_some(count))
    }

    fn bcrypt_cost(&mut self) -> Option<u32> {
        const NAME: &str = "bcrypt-cost";
        let given = self.take(NAME, integer)?;
        let used = if (4..=31).contains(&given) { given as u32 } else { DEFAULT_BCRYPT_COST };
        self.warn_if_replaced(NAME, given, used.into());
        Some(used)
    }

    /// Clients cannot tell a JWT that the server has signed from a login's token, which is valid on every member too.
    fn jwt_ttl_s(&mut self) -> Result<Option<u64>, ConfigError> {
        const NAME: &str = "auth-token";
        let text = self.settings.text(NAME);
        let (kind, options) = text.split_once(',').unwrap_or((text, ""));
        let option = |name| options.split(',').find_map(|option| option.strip_prefix(name));
        if text.is_empty() || kind == "simple" {
            return Ok(None);
        }
        if kind != "jwt" || !option("priv-key=").is_some_and(|key| Path::new(key).is_file()) {
            let why =
                "tokens that others sign are not supported: use `simple`, or `jwt` with a priv-key file";
            return Err(self.settings.invalid(NAME, why));
        }

        let ttl = option("ttl=").filter(|ttl| !["", "0"].contains(ttl)).unwrap_or("0s");
        let ttl = parse_duration(ttl, Duration::ZERO..=Duration::MAX)
            .map_err(|why| self.settings.invalid(NAME, why))?;
        self.warnings.push("--auth-token: tokens are not JWTs, and only the ttl applies".to_owned());
        Ok(Some(if ttl.is_zero() { DEFAULT_TOKEN_TTL_S } else { ttl.as_secs().clamp(1, MAX_U32) }))
    }

    /// In YAML, a duration is a number of nanoseconds.
    fn duration_nanos(&mut self, name: &str) -> Option<f64> {
        self.take(name, |text| nanoseconds(text).or_else(|| Some(text.parse::<i64>().ok()? as f64)))
    }

    fn progress_notify_ms(&mut self) -> Option<u64> {
        let nanos = self.duration_nanos("watch-progress-notify-interval")?;
        (nanos > 0.0).then(|| whole_ms(nanos).clamp(10, YEAR_MS))
    }

    fn slow_request_ms(&mut self) -> Option<u64> {
        let nanos = self.duration_nanos("slow-request")?;
        (nanos != 0.0).then(|| whole_ms(nanos).clamp(1, HOUR_MS))
    }

    /// Leaves a number of hours to `lograft serve`, where it has the same meaning.
    fn auto_compaction(&mut self) -> Option<AutoCompaction> {
        const NAME: &str = "auto-compaction-retention";
        let by_revision = self.settings.text("auto-compaction-mode") == "revision";
        if by_revision && let Some(count) = self.take(NAME, |text| text.parse::<u64>().ok()) {
            return (count > 0).then_some(AutoCompaction::Revisions(count));
        }

        let text = self.settings.text(NAME).to_owned();
        let nanos = self.take(NAME, |text| nanoseconds(text).filter(|nanos| *nanos >= 0.0))?;
        if nanos < 1.0 {
            return None;
        }
        if by_revision {
            self.warnings.push(format!("--{NAME}: as in etcd, {text} means {nanos:.0} revisions"));
            return Some(AutoCompaction::Revisions(nanos as u64));
        }
        Some(AutoCompaction::Periodic(whole_ms(nanos).clamp(1, 100 * YEAR_MS)))
    }

    fn log_level(&mut self) -> Result<Option<LogLevel>, ConfigError> {
        let level = self.take("log-level", |text| match text.to_ascii_lowercase().as_str() {
            "dpanic" | "panic" | "fatal" => Some(LogLevel::Error),
            text => LEVELS.iter().find(|(name, _)| *name == text).map(|(_, level)| *level),
        });
        Ok(if self.settings.is_on("debug")? { Some(LogLevel::Debug) } else { level })
    }
}

/// Rounds to milliseconds. A negative time becomes 0.
fn whole_ms(nanos: f64) -> u64 {
    (nanos / NANOS_PER_MS).round() as u64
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
