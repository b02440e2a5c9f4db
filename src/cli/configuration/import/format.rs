//! Decides the format of a file. An export is recognized under any name. Otherwise a known extension decides, and else
//! the contents do.

use std::path::Path;

use clap::ValueEnum;

use super::file::Invalid;
use super::{env, json, yaml};

/// The extensions of formats that an import would misread, or refuse for an obscure reason.
const UNSUPPORTED: &[&str] =
    &["csv", "hcl", "hocon", "ini", "json5", "jsonc", "plist", "tf", "tfvars", "tsv", "xml"];

/// The values of `--format`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum ImportFormat {
    /// One {"key":…,"value":…} per line, or key64 and value64 in base64
    Jsonl,
    /// One object that maps keys to values; a value that is not a string is stored as JSON
    Json,
    /// Nested mappings, which become folders below the prefix
    Yaml,
    /// The same in JSON; detected if no top-level name has a slash or the prefix
    NestedJson,
    /// The same in TOML
    Toml,
    /// NAME=value lines, as dotenv reads them
    Env,
    /// Java's properties
    Properties,
    /// The output of `consul kv export`
    Consul,
    /// The output of `etcdctl get -w json`
    Etcd,
    /// A file from `lograft backup`
    Backup,
}

/// What the name of a file says.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Named {
    Format(ImportFormat),
    Unsupported(&'static str),
    Nothing,
}

impl Named {
    /// The last known extension counts, because a packed file or a copy has another one, such as `.gz` or `.orig`.
    pub(super) fn of(path: &Path) -> Self {
        let name = path.file_name().unwrap_or_default().to_string_lossy().to_lowercase();
        name.split('.').skip(1).filter_map(Self::by_extension).last().unwrap_or(Self::Nothing)
    }

    fn by_extension(extension: &str) -> Option<Self> {
        Some(match extension {
            "yaml" | "yml" => Self::Format(ImportFormat::Yaml),
            "toml" => Self::Format(ImportFormat::Toml),
            "env" => Self::Format(ImportFormat::Env),
            "properties" => Self::Format(ImportFormat::Properties),
            "json" | "jsonl" | "ndjson" => Self::Nothing,
            _ => Self::Unsupported(UNSUPPORTED.iter().find(|known| **known == extension)?),
        })
    }
}

/// Whether a file is jsonl, given its first two lines that are not blank.
pub(super) fn is_jsonl(named: Named, start: &str) -> bool {
    if named == Named::Nothing { json::starts_jsonl(start) } else { json::starts_export(start) }
}

/// Returns the format of a file that is neither jsonl nor a backup.
pub(super) fn decide(named: Named, text: &str, prefix: &[u8], prunes: bool) -> Result<ImportFormat, Invalid> {
    let as_json = || json::detect(text, prefix, prunes);
    Ok(match named {
        Named::Nothing => as_json()
            .unwrap_or_else(|| if yaml::detect(text) { ImportFormat::Yaml } else { ImportFormat::Env }),
        _ if env::is_export(text) => ImportFormat::Env,
        // JSON is YAML too, but the names in a flat export are whole keys.
        Named::Format(ImportFormat::Yaml) if json::is_flat_export(text, prefix) => ImportFormat::Json,
        Named::Format(ImportFormat::Yaml) => ImportFormat::Yaml,
        _ if json::is_object(text) => as_json().unwrap_or(ImportFormat::Json),
        // `name: value` is valid in both formats, but only Java keeps the quotes.
        Named::Format(ImportFormat::Properties) if !text.contains("\n  ") => {
            if text.contains('"') && yaml::looks_exported(text) {
                return Err(Invalid::new(
                    "it may be an export in YAML: pass --format yaml or --format properties",
                ));
            }
            ImportFormat::Properties
        }
        _ if yaml::looks_exported(text) => ImportFormat::Yaml,
        Named::Format(format) => format,
        Named::Unsupported(extension) => {
            return Err(Invalid::new(format!(
                ".{extension} files are not supported: convert it to JSON, YAML or TOML, or name its true format with \
                 --format"
            )));
        }
    })
}
