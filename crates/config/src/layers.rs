//! Merges flags, environment, file and the defaults of an image, in that order of precedence, and tracks the source of
//! each value.

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::fmt;
use std::ops::{Range, RangeInclusive};
use std::path::{Path, PathBuf};
use std::time::Duration;

use lograft_types::secret;
use lograft_types::text::Limit;
use toml::de::{DeTable, DeValue};

use super::error::ConfigError;
use super::settings::{CONFIG_FILE_SETTING, Kind, SETTINGS, Setting, env_name};
use super::{parse_duration, parse_size};

/// Where a value came from.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum SettingSource {
    /// The command line.
    Flag,
    /// The environment variable with this name.
    Env(String),
    /// The configuration file.
    File {
        /// The path of the configuration file.
        path: PathBuf,
        /// The 1-based line number.
        line: usize,
    },
    /// etcd's configuration file.
    Yaml(PathBuf),
    /// The built-in default.
    Default,
}

impl fmt::Display for SettingSource {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Flag => f.write_str("flag"),
            Self::Env(variable) => write!(f, "environment, {variable}"),
            Self::File { path, line } => write!(f, "file, {}:{line}", path.display()),
            Self::Yaml(path) => write!(f, "file, {}", path.display()),
            Self::Default => f.write_str("default"),
        }
    }
}

/// An explicitly set value and its source.
#[derive(Clone, Debug)]
pub(super) struct SettingValue {
    pub(super) text: String,
    pub(super) origin: SettingSource,
}

/// All settings, merged.
#[derive(Clone, Debug, Default)]
pub struct Layers {
    pub(super) given: BTreeMap<&'static str, SettingValue>,
    /// The data directory of the container's image, whether or not another layer overrides it.
    pub(super) image_data_dir: Option<PathBuf>,
}

impl Layers {
    /// Merges the command line with the environment and with the configuration file that one of the two names.
    ///
    /// `flags` are pairs of a setting's name and its value; `env` returns the value of a variable.
    ///
    /// # Errors
    /// Fails if the file is unreadable or malformed, or an environment variable is not UTF-8.
    pub fn load(
        flags: &[(String, String)],
        env: &dyn Fn(&str) -> Option<OsString>,
    ) -> Result<Self, ConfigError> {
        let flag = flags.iter().find(|(name, _)| name == CONFIG_FILE_SETTING).map(|(_, path)| path.clone());
        let path = match flag {
            Some(path) => Some(path),
            None => from_env(CONFIG_FILE_SETTING, env_name, env)?.map(|given| given.text),
        };
        let Some(path) = path.map(PathBuf::from) else { return Self::merge(flags, env, None) };
        match lograft_types::file::read_text(&path, Limit::SETTINGS) {
            Ok(text) => Self::merge(flags, env, Some((&path, &text))),
            Err(source) => Err(ConfigError::Unreadable { path, source }),
        }
    }

    /// Merges the layers, given the text of the configuration file.
    ///
    /// # Errors
    /// Fails if the file is malformed, or an environment variable is not UTF-8.
    pub fn merge(
        flags: &[(String, String)],
        env: &dyn Fn(&str) -> Option<OsString>,
        file: Option<(&Path, &str)>,
    ) -> Result<Self, ConfigError> {
        let mut given = match file {
            Some((path, text)) => from_file(path, text)?,
            None => BTreeMap::new(),
        };
        for setting in SETTINGS {
            if let Some(found) = from_env(setting.name, image_env_name, env)? {
                given.entry(setting.name).or_insert(found);
            }
            if let Some(found) = from_env(setting.name, env_name, env)? {
                given.insert(setting.name, found);
            }
            if let Some((_, text)) = flags.iter().find(|(name, _)| name == setting.name) {
                given.insert(setting.name, SettingValue { text: text.clone(), origin: SettingSource::Flag });
            }
        }
        let image_data_dir = from_env("data-dir", image_env_name, env)?.map(|found| found.text.into());
        let layers = Self { given, image_data_dir };
        layers.check_file_names()?;
        Ok(layers)
    }

    /// Rejects a secret in place of its file's name, which many messages would repeat.
    pub(super) fn check_file_names(&self) -> Result<(), ConfigError> {
        for (name, value) in &self.given {
            if name.ends_with("-file") && secret::is_given_as_path(Path::new(&value.text)) {
                return Err(self.invalid(name, "give the path of a file, and not its contents"));
            }
        }
        Ok(())
    }

    /// The settings that were set explicitly, with their values.
    pub fn explicit(&self) -> impl Iterator<Item = (&'static Setting, &str)> {
        SETTINGS.iter().filter_map(move |setting| {
            let value = self.given(setting.name).filter(|value| value.origin != SettingSource::Default)?;
            Some((setting, value.text.as_str()))
        })
    }

    /// Returns the setting's value if it was set explicitly.
    pub(super) fn given(&self, name: &str) -> Option<&SettingValue> {
        self.given.get(name)
    }

    /// The text of a setting or its default; empty if it is not set and has no default.
    pub(super) fn text(&self, name: &str) -> &str {
        let default = || setting(name)?.default;
        self.given(name).map(|given| given.text.as_str()).or_else(default).unwrap_or_default()
    }

    /// Splits a setting at its commas, and leaves out empty items.
    pub(super) fn list(&self, name: &str) -> Vec<String> {
        let items = self.text(name).split(',').map(str::trim);
        items.filter(|item| !item.is_empty()).map(str::to_owned).collect()
    }

    /// Parses a setting as an integer from `min` to `max`, with an optional KiB, MiB or GiB suffix.
    pub(super) fn number<N: TryFrom<u64>>(
        &self,
        name: &'static str,
        min: u64,
        max: u64,
    ) -> Result<N, ConfigError> {
        let text = self.text(name);
        let number = parse_size(text).filter(|number| (min..=max).contains(number));
        number.and_then(|number| N::try_from(number).ok()).ok_or_else(|| {
            self.invalid(name, format!("{text:?} is not a whole number between {min} and {max}"))
        })
    }

    /// Parses a boolean setting, which is false if unset.
    pub(super) fn is_on(&self, name: &'static str) -> Result<bool, ConfigError> {
        match self.text(name) {
            "" | "false" => Ok(false),
            "true" => Ok(true),
            text => Err(self.invalid(name, format!("{text:?} is neither true nor false"))),
        }
    }

    /// Parses a setting as a duration within `range`, and returns it in milliseconds.
    pub(super) fn milliseconds(
        &self,
        name: &'static str,
        range: RangeInclusive<Duration>,
    ) -> Result<u64, ConfigError> {
        let text = self.text(name);
        let is_in_ms = setting(name).is_some_and(|setting| setting.kind == Kind::Milliseconds);
        let is_bare = is_in_ms && !text.is_empty() && text.bytes().all(|byte| byte.is_ascii_digit());
        let text = if is_bare { format!("{text}ms") } else { text.to_owned() };
        let duration = parse_duration(&text, range).map_err(|message| self.invalid(name, message))?;
        Ok(u64::try_from(duration.as_millis()).unwrap_or(u64::MAX))
    }

    /// Builds an error for an invalid setting, including the source of its value.
    pub(super) fn invalid(&self, name: &'static str, message: impl Into<String>) -> ConfigError {
        let origin = self.given(name).map_or(SettingSource::Default, |given| given.origin.clone());
        ConfigError::Invalid { setting: name, origin, message: message.into() }
    }
}

fn setting(name: &str) -> Option<&'static Setting> {
    SETTINGS.iter().find(|setting| setting.name == name)
}

/// The variable in which an image sets its default for a setting. An ordinary variable would override the user's file.
fn image_env_name(setting: &str) -> String {
    env_name(&format!("image-{setting}"))
}

fn from_env(
    setting: &'static str,
    variable_of: fn(&str) -> String,
    env: &dyn Fn(&str) -> Option<OsString>,
) -> Result<Option<SettingValue>, ConfigError> {
    let variable = variable_of(setting);
    // Treat an empty variable as unset, because Compose files and shells expand missing values to empty strings.
    let Some(value) = env(&variable).filter(|value| !value.is_empty()) else { return Ok(None) };
    let origin = SettingSource::Env(variable);
    match value.into_string() {
        Ok(text) => Ok(Some(SettingValue { text, origin })),
        Err(_) => Err(ConfigError::Invalid { setting, origin, message: "the value is not UTF-8".to_owned() }),
    }
}

fn from_file(path: &Path, text: &str) -> Result<BTreeMap<&'static str, SettingValue>, ConfigError> {
    let error = |span: Option<Range<usize>>, message: String| ConfigError::File {
        path: path.to_owned(),
        line: span.map_or(1, |span| line_of(text, span.start)),
        message,
    };
    let parsed = DeTable::parse(text)
        .map_err(|bad| error(bad.span(), bad.message().lines().collect::<Vec<_>>().join(", ")))?;
    let mut given = BTreeMap::new();
    for (key, value) in parsed.get_ref() {
        let line = line_of(text, key.span().start);
        let Some(setting) = setting(key.get_ref()) else {
            let message = format!(
                "unknown key {:?}: the keys are the flags of `lograft serve` without the leading dashes; see \
                 `lograft serve --help`",
                key.get_ref()
            );
            return Err(error(Some(key.span()), message));
        };
        let text = text_of(setting.kind, value.get_ref()).ok_or_else(|| {
            let kind = value.get_ref().type_str();
            let message = format!(
                "{} takes a string, a whole number or an array of strings, not a value of type {kind}",
                setting.name
            );
            error(Some(value.span()), message)
        })?;
        given.insert(
            setting.name,
            SettingValue { text, origin: SettingSource::File { path: path.to_owned(), line } },
        );
    }
    Ok(given)
}

fn text_of(kind: Kind, value: &DeValue<'_>) -> Option<String> {
    match value {
        DeValue::Boolean(value) if kind == Kind::Switch => Some(value.to_string()),
        DeValue::String(text) => Some(text.to_string()),
        DeValue::Integer(number) => {
            let value = u64::from_str_radix(number.as_str(), number.radix());
            // Keep a negative or oversized number as written, so that validation can report the setting's bounds.
            Some(value.map_or_else(|_| number.to_string(), |value| value.to_string()))
        }
        DeValue::Array(items) => {
            let texts: Option<Vec<_>> = items.iter().map(|item| item.get_ref().as_str()).collect();
            texts.map(|texts| texts.join(","))
        }
        DeValue::Float(_) | DeValue::Boolean(_) | DeValue::Datetime(_) | DeValue::Table(_) => None,
    }
}

fn line_of(text: &str, offset: usize) -> usize {
    1 + text.bytes().take(offset).filter(|byte| *byte == b'\n').count()
}
