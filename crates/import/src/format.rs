//! Decides the format of a file. An export is recognized under any name. Otherwise a known extension decides, and else
//! the contents do.

use std::path::Path;
use std::str::FromStr;

use crate::file::Invalid;
use crate::{env, json, yaml};

/// The extensions of formats that an import would misread, or refuse for an obscure reason.
const UNSUPPORTED: &[&str] = &["csv", "hcl", "hocon", "ini", "json5", "plist", "tf", "tfvars", "tsv", "xml"];

/// Defines [`Format`] from the name and the description of each.
macro_rules! formats {
    ($($variant:ident = $name:literal: $description:literal,)+) => {
        /// The format of a file.
        #[derive(Clone, Copy, Debug, PartialEq, Eq)]
        pub enum Format {
            $(#[doc = $description] $variant,)+
        }

        impl Format {
            /// Every format.
            pub const ALL: &[Self] = &[$(Self::$variant),+];

            /// Its value for `--format`.
            pub const fn name(self) -> &'static str {
                match self { $(Self::$variant => $name,)+ }
            }

            /// One line of help.
            pub const fn description(self) -> &'static str {
                match self { $(Self::$variant => $description,)+ }
            }
        }
    };
}

formats! {
    Jsonl = "jsonl": r#"One {"key":…,"value":…} per line, or key64 and value64 in base64"#,
    Json = "json": "One object that maps keys to values; a value that is not a string is stored as JSON",
    Yaml = "yaml": "Nested mappings, which become folders below the prefix",
    NestedJson = "nested-json": "The same in JSON; detected if the top-level names are not whole keys",
    Toml = "toml": "The same in TOML",
    Env = "env": "NAME=value lines, as dotenv reads them",
    Properties = "properties": "Java's properties",
    Consul = "consul": "The output of `consul kv export`",
    Etcd = "etcd": "The output of `etcdctl get -w json`",
    Backup = "backup": "A file from `lograft backup`",
}

impl Format {
    pub(crate) const fn is_nested(self) -> bool {
        matches!(self, Self::Yaml | Self::NestedJson | Self::Toml)
    }
}

impl FromStr for Format {
    type Err = String;

    fn from_str(name: &str) -> Result<Self, String> {
        Self::ALL.iter().copied().find(|format| format.name() == name).ok_or_else(|| {
            let names: Vec<_> = Self::ALL.iter().map(|format| format.name()).collect();
            format!("unknown format: expected one of {}", names.join(", "))
        })
    }
}

/// What the name of a file says.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Named {
    Format(Format),
    /// Any of the formats that are based on JSON.
    Json,
    Unsupported(&'static str),
    Nothing,
}

impl Named {
    /// The last known extension counts, because a packed file or a copy has another one, such as `.gz` or `.orig`.
    pub(crate) fn of(path: &str) -> Self {
        let name = Path::new(path).file_name().unwrap_or_default().to_string_lossy().to_lowercase();
        name.split('.').skip(1).filter_map(Self::by_extension).last().unwrap_or(Self::Nothing)
    }

    pub(crate) const fn may_be_json(self) -> bool {
        matches!(self, Self::Json | Self::Nothing)
    }

    fn by_extension(extension: &str) -> Option<Self> {
        Some(match extension {
            "yaml" | "yml" => Self::Format(Format::Yaml),
            "toml" => Self::Format(Format::Toml),
            "env" => Self::Format(Format::Env),
            "properties" => Self::Format(Format::Properties),
            "json" | "jsonc" => Self::Json,
            "jsonl" | "ndjson" => Self::Nothing,
            _ => Self::Unsupported(UNSUPPORTED.iter().find(|known| **known == extension)?),
        })
    }
}

/// Whether a file is jsonl, given its first two lines that are not blank.
pub(crate) fn is_jsonl(named: Named, start: &str) -> bool {
    match named {
        Named::Nothing => json::starts_jsonl(start),
        Named::Json => json::starts_export(start) || json::starts_with_two_values(start),
        Named::Format(_) | Named::Unsupported(_) => json::starts_export(start),
    }
}

/// Returns the format of a file that is neither jsonl nor a backup.
pub(crate) fn decide(named: Named, text: &str, prefix: &[u8], prunes: bool) -> Result<Format, Invalid> {
    let as_json = || json::detect(text, prefix, prunes && named != Named::Json);
    Ok(match named {
        Named::Json | Named::Nothing => {
            as_json().unwrap_or_else(|| if yaml::detect(text) { Format::Yaml } else { Format::Env })
        }
        _ if env::is_export(text) => Format::Env,
        // JSON is YAML too, but the names in a flat export are whole keys.
        Named::Format(Format::Yaml) if json::is_flat_export(text, prefix) => Format::Json,
        Named::Format(Format::Yaml) => Format::Yaml,
        _ if json::is_object(text) => as_json().unwrap_or(Format::Json),
        // `name: value` is valid in both formats, but only Java keeps the quotes.
        Named::Format(Format::Properties) if !text.contains("\n  ") => {
            if text.contains('"') && yaml::looks_exported(text) {
                return Err(Invalid::new(
                    "it may be an export in YAML: pass --format yaml or --format properties",
                ));
            }
            Format::Properties
        }
        _ if yaml::looks_exported(text) => Format::Yaml,
        Named::Format(format) => format,
        Named::Unsupported(extension) => {
            return Err(Invalid::new(format!(
                ".{extension} files are not supported: convert it to JSON, YAML or TOML, or name its true format with \
                 --format"
            )));
        }
    })
}
