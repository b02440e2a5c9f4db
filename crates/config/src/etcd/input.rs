//! Reads etcd's command line, variables and YAML file.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

use lograft_document::{Member, Node, Problem, yaml};
use lograft_types::secret;
use lograft_types::text::Limit;

use super::table::Flag;
use crate::layers::SettingValue;
use crate::{CONFIG_FILE_SETTING, ConfigError, SETTINGS, SettingSource, env_name};

/// Flags that etcd still accepts and ignores, with any value or none.
const OBSOLETE: &str = "cluster-active-size cluster-remove-delay cluster-sync-interval config force \
    max-result-buffer max-retry-attempts peer-heartbeat-interval peer-election-timeout retry-interval snapshot \
    v vv test.coverprofile test.outputdir";

/// The given settings by their names in etcd, and warnings about the input.
#[derive(Debug, Default)]
pub(super) struct Input {
    pub(super) given: BTreeMap<&'static str, (Flag, SettingValue)>,
    pub(super) warnings: Vec<String>,
}

impl Input {
    /// A flag takes precedence over its variable, and a file replaces all of both.
    pub(super) fn read(arguments: &[String], env: &BTreeMap<String, String>) -> Result<Self, ConfigError> {
        let mut input = Self::default();
        input.read_flags(arguments)?;
        input.read_variables(env);
        let Some((_, file)) =
            input.given.remove(CONFIG_FILE_SETTING).filter(|(_, file)| !file.text.is_empty())
        else {
            return Ok(input);
        };
        let replaced: Vec<_> = std::mem::take(&mut input.given).into_keys().collect();
        if !replaced.is_empty() {
            input.warnings.push(format!(
                "{} replaces these flags and variables: {}",
                file.text,
                replaced.join(", ")
            ));
        }
        input.read_file(Path::new(&file.text))?;
        Ok(input)
    }

    /// Follows Go's `flag` package: one or two dashes, a boolean takes a value only after `=`, and the last value
    /// counts.
    fn read_flags(&mut self, arguments: &[String]) -> Result<(), ConfigError> {
        let mut arguments = arguments.iter().map(String::as_str).filter(|argument| *argument != "--");
        while let Some(argument) = arguments.next() {
            let (spelled, value) =
                argument.split_once('=').map_or((argument, None), |(name, value)| (name, Some(value)));
            let name = spelled.strip_prefix("--").or_else(|| spelled.strip_prefix('-'));
            if OBSOLETE.split(' ').any(|obsolete| name == Some(obsolete)) {
                self.warnings.push(format!("{spelled} has no effect, as in etcd"));
                continue;
            }
            let flag = name.and_then(Flag::find).ok_or_else(|| {
                let advice =
                    name.and_then(advise_variable).unwrap_or_else(|| "see `lograft etcd --help`".to_owned());
                let shown = if secret::is_likely(spelled) {
                    "an argument".to_owned()
                } else {
                    format!("{spelled:?}")
                };
                ConfigError::Contradiction(format!("{shown} is not a flag of etcd: {advice}"))
            })?;
            let value = value.or_else(|| if flag.is_boolean { Some("true") } else { arguments.next() });
            let value =
                value.ok_or_else(|| ConfigError::Contradiction(format!("{spelled} needs a value")))?;
            self.set(flag, value.to_owned(), SettingSource::Flag);
        }
        Ok(())
    }

    fn read_variables(&mut self, env: &BTreeMap<String, String>) {
        let mut unknown = Vec::new();
        for (variable, value) in
            env.iter().filter(|(name, value)| name.starts_with("ETCD_") && !value.is_empty())
        {
            match Flag::all().find(|flag| flag.variable() == *variable) {
                Some(flag) if self.given.contains_key(flag.name) => {
                    self.warnings.push(format!("--{} overrides {variable}", flag.name))
                }
                Some(flag) => self.set(flag, value.clone(), SettingSource::Env(variable.clone())),
                None => match advise_variable(variable.trim_start_matches("ETCD_")) {
                    Some(advice) => self.warnings.push(format!("ignoring {variable}: {advice}")),
                    None => unknown.push(variable.as_str()),
                },
            }
        }
        if !unknown.is_empty() {
            self.warnings
                .push(format!("ignoring variables that are not settings of etcd: {}", unknown.join(", ")));
        }
    }

    fn read_file(&mut self, path: &Path) -> Result<(), ConfigError> {
        let text = lograft_types::file::read_text(path, Limit::SETTINGS)
            .map_err(|source| ConfigError::Unreadable { path: path.to_owned(), source })?;
        let malformed =
            |Problem { line, why }| ConfigError::File { path: path.to_owned(), line, message: why };
        let Some(document) = yaml::parse(&text).map_err(malformed)?.into_iter().next() else { return Ok(()) };
        match document.refusal {
            Some(refusal) => Err(malformed(refusal)),
            None => self.read_section(path, "", &document.root),
        }
    }

    fn read_section(&mut self, path: &Path, section: &str, entries: &Node) -> Result<(), ConfigError> {
        let malformed = |what: &str| ConfigError::Contradiction(format!("{}: {what}", path.display()));
        let members = match entries {
            Node::Null | Node::Bare => return Ok(()),
            Node::Map(members) => members,
            Node::Text(_) | Node::Plain(_) | Node::Literal(_) | Node::List(_) => {
                return Err(malformed("expected YAML of the form `name: value`"));
            }
        };
        let mut names = BTreeSet::new();
        for Member { name, line, value } in members {
            if !names.insert(name) {
                return Err(malformed(&format!("line {line} repeats a name")));
            }
            // Go matches keys regardless of their case.
            let key = name.to_ascii_lowercase();
            let name = match (section, key.as_str()) {
                ("", "client-transport-security" | "peer-transport-security" | "discovery-config") => {
                    self.read_section(path, &key, value)?;
                    continue;
                }
                ("client-transport-security", "allowed-cn" | "allowed-hostname") => {
                    format!("client-cert-{key}")
                }
                ("peer-transport-security", "allowed-cn" | "allowed-hostname") => format!("peer-cert-{key}"),
                ("peer-transport-security", _) => format!("peer-{key}"),
                _ => key.clone(),
            };
            let text = match value {
                Node::List(items) => {
                    items.iter().map(scalar).collect::<Option<Vec<_>>>().map(|items| items.join(","))
                }
                _ => scalar(value),
            };
            match (Flag::find(&name), text) {
                (_, Some(text)) if text.is_empty() => {}
                (Some(flag), Some(text)) => self.set(flag, text, SettingSource::Yaml(path.to_owned())),
                (Some(_), None) => {
                    return Err(malformed(&format!("{key} takes a value or a list of values")));
                }
                (None, _) => {
                    let advice =
                        advise_variable(&key).map(|advice| format!(": {advice}")).unwrap_or_default();
                    self.warnings
                        .push(format!("{}: ignoring the unknown key {key:?}{advice}", path.display()))
                }
            }
        }
        Ok(())
    }

    fn set(&mut self, flag: Flag, text: String, origin: SettingSource) {
        self.given.insert(flag.name, (flag, SettingValue { text, origin }));
    }
}

/// If `name` is a setting that only Lograft has, says how to give it.
fn advise_variable(name: &str) -> Option<String> {
    let name = name.to_ascii_lowercase().replace('_', "-");
    let setting = SETTINGS.iter().find(|setting| setting.name == name)?;
    Some(format!("set the variable {} instead", env_name(setting.name)))
}

fn scalar(value: &Node) -> Option<String> {
    match value {
        Node::Text(text) | Node::Plain(text) => Some(text.clone()),
        Node::Literal(text) => Some(yaml::normalize(text)),
        Node::Null | Node::Bare => Some(String::new()),
        Node::List(_) | Node::Map(_) => None,
    }
}
