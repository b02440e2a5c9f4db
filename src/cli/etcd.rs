//! `lograft etcd`, which is also what the program runs when it is called `etcd`.

use std::ffi::OsString;
use std::path::Path;

use lograft_config::etcd::{TABLE, Translation, translate};
use lograft_types::ETCD_VERSION;
use tracing::{info, warn};

use super::exit::Failure;
use super::{logging, node, output, serve};

/// Selects this subcommand if the program is called `etcd`, and keeps clap from interpreting etcd's flags.
pub(super) fn route(mut arguments: Vec<OsString>) -> Vec<OsString> {
    if arguments.first().is_some_and(|program| Path::new(program).ends_with("etcd")) {
        arguments.insert(1, "etcd".into());
    }
    if arguments.get(1).is_some_and(|subcommand| subcommand == "etcd") {
        arguments.insert(2, "--".into());
    }
    arguments
}

pub(super) fn run(flags: &[String], colored: bool) -> Result<(), Failure> {
    let has = |name| {
        flags.iter().any(|flag| {
            flag.starts_with('-') && flag.trim_start_matches('-').trim_end_matches("=true") == name
        })
    };
    let env = serve::environment();
    if has("help") || has("h") {
        return output::print(&help());
    }
    if has("version") {
        let version = env
            .get("LOGRAFT_ETCD_VERSION")
            .filter(|version| !version.is_empty())
            .map_or(ETCD_VERSION, String::as_str);
        return output::print(&format!("etcd Version: {version}\nlograft {}\n", env!("CARGO_PKG_VERSION")));
    }
    let Translation { config, ignored, warnings } = translate(flags, &env)?;
    let _log = logging::start(config.log_level, config.log_format, colored);
    info!(version = env!("CARGO_PKG_VERSION"), data_dir = %config.data_dir.display(), "starting Lograft in place of etcd");
    if !ignored.is_empty() {
        warn!(settings = ignored.join(", "), "these settings of etcd have no effect in Lograft");
    }
    warnings.iter().for_each(|warning| warn!("{warning}"));
    serve::log_failure(config.log_format, || Ok(node::run_node(config)?))
}

fn help() -> String {
    let mut text = "Run a Lograft node with etcd's flags, ETCD_* variables or YAML file\n\nUsage: lograft etcd [FLAGS]\n".to_owned();
    for rows in TABLE.chunk_by(|one, next| one.effect.title() == next.effect.title()) {
        text += &format!("\n{}:\n", rows[0].effect.title());
        for row in rows {
            text.extend(row.names().map(|name| format!("  --{name}\n")));
            text += &format!("      {}\n\n", row.note);
        }
    }
    text
}
