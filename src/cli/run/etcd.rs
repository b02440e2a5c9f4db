//! `lograft etcd`, which is also what the program runs when it is called `etcd`.

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::path::Path;

use lograft_config::etcd::{LogOutput, TABLE, Translation, translate};
use lograft_server::server::preflight::{self, Finding, Grade};
use lograft_types::ETCD_VERSION;
use rustix::fs::{Access, access};
use rustix::io::Errno;
use tracing::{info, warn};

use super::{logging, serve};
use crate::cli::exit::Failure;
use crate::cli::render;
use crate::cli::terminal::output;

const NOT_CHECKED: &str = "
This check cannot see:
- Clients' certificates. They must be X.509 v3, and no CA unless they are trusted themselves.
- Clients' TLS algorithms. SHA-1 signatures, CBC and RSA key exchange are unsupported.
- What clients call, such as the v2 API. Read `lograft help etcd-compatibility`.
- The other members, what they can reach, and their client URLs. Check each, and compare
  their data with `etcdctl endpoint hashkv --cluster`.
- Whether the target of a continuous backup accepts uploads. `lograft doctor` checks that later.
- etcd's own settings, permissions and memory limit. It uses those of this process.
";

/// Selects this subcommand if the program is called `etcd`, and keeps clap from interpreting etcd's flags.
pub(crate) fn route(mut arguments: Vec<OsString>) -> Vec<OsString> {
    if arguments.first().is_some_and(|program| Path::new(program).ends_with("etcd")) {
        arguments.insert(1, "etcd".into());
    }
    if arguments.get(1).is_some_and(|subcommand| subcommand == "etcd") {
        arguments.insert(2, "--".into());
    }
    arguments
}

pub(crate) fn run(flags: &[String], colored: bool) -> Result<(), Failure> {
    let has = |name| flags.iter().any(|flag| is_switch(flag, name));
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
    if has("check") {
        return check(flags, &env);
    }
    let Translation { config, log_outputs, ignored, warnings } = translate(flags, &env)?;
    let colored = colored && log_outputs.iter().all(|output| *output == LogOutput::Stderr);
    let sinks = log_outputs.iter().map(logging::open).collect::<Result<_, _>>()?;
    let _log = logging::start(sinks, config.log_level, config.log_format, colored);
    info!(version = env!("CARGO_PKG_VERSION"), data_dir = %config.data_dir.display(), "starting Lograft in place of etcd");
    if !ignored.is_empty() {
        warn!(settings = ignored.join(", "), "these settings of etcd have no effect in Lograft");
    }
    warnings.iter().for_each(|warning| warn!("{warning}"));

    serve::run_logged(config)
}

fn is_switch(flag: &str, name: &str) -> bool {
    flag.starts_with('-') && flag.trim_start_matches('-').trim_end_matches("=true") == name
}

/// Prints whether the member with these settings can be taken over, and fails if not.
fn check(flags: &[String], env: &BTreeMap<String, String>) -> Result<(), Failure> {
    let flags: Vec<String> = flags.iter().filter(|flag| !is_switch(flag, "check")).cloned().collect();
    let findings = match translate(&flags, env) {
        Ok(translation) => [check_settings(&translation), preflight::check(&translation.config)].concat(),
        Err(error) => {
            let text = format!("{error}. The other checks need valid settings");
            vec![Finding::new(Grade::Error, "settings", text)]
        }
    };

    for Finding { grade, topic, text } in &findings {
        let grade = render::grade(*grade);
        output::print(&format!("{grade:<8} {topic}: {text}\n"))?;
    }
    output::print(NOT_CHECKED)?;
    if findings.iter().any(|finding| finding.grade == Grade::Error) {
        return Err(Failure::error("this member cannot be taken over: fix the errors above"));
    }
    output::print("\nThis member can be taken over.\n")
}

fn check_settings(translation: &Translation) -> Vec<Finding> {
    let mut findings = vec![Finding::new(Grade::Ok, "settings", "all are supported")];
    if !translation.ignored.is_empty() {
        let text = format!("these have no effect, and may be removed: {}", translation.ignored.join(", "));
        findings.push(Finding::new(Grade::Warning, "settings", text));
    }
    findings.extend(translation.warnings.iter().map(|text| Finding::new(Grade::Warning, "settings", text)));

    let mut created_dirs = Vec::new();
    for output in &translation.log_outputs {
        if let LogOutput::File { path, creates_dirs } = output {
            findings.extend(check_log_file(path, *creates_dirs));
            if *creates_dirs {
                created_dirs.extend(path.ancestors().skip(1));
            }
        }
    }
    // A start opens the audit log after the other logs.
    if let Some(path) = &translation.config.audit_log {
        let is_dir_created = path.parent().is_some_and(|dir| created_dirs.contains(&dir));
        findings.extend(check_log_file(path, is_dir_created));
    }
    findings
}

/// Checks that a start could append to a file, without creating it.
fn check_log_file(path: &Path, creates_dirs: bool) -> Option<Finding> {
    let error = match access(path, Access::WRITE_OK) {
        Ok(()) if path.is_dir() => Errno::ISDIR,
        Ok(()) => return None,
        Err(Errno::NOENT) => {
            // The parent of a bare file name is empty.
            let anchored = Path::new(".").join(path);
            let dir = anchored.ancestors().skip(1).find(|dir| !creates_dirs || dir.exists())?;
            access(dir, Access::WRITE_OK).err()?
        }
        Err(error) => error,
    };
    Some(Finding::new(Grade::Error, "settings", format!("cannot write the log {}: {error}", path.display())))
}

fn help() -> String {
    let mut text = "Run a Lograft node with etcd's flags, ETCD_* variables or YAML file\n\nUsage: lograft etcd [--check] [FLAGS]\n".to_owned();
    text += "\n  --check\n      Report whether this member can be taken over. Changes nothing, and etcd may keep running\n";
    for rows in TABLE.chunk_by(|one, next| one.effect.title() == next.effect.title()) {
        text += &format!("\n{}:\n", rows[0].effect.title());
        for row in rows {
            text.extend(row.names().map(|name| format!("  --{name}\n")));
            text += &format!("      {}\n\n", row.note);
        }
    }
    text
}
