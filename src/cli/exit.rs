//! Exit codes and error reporting.

use std::ffi::OsString;
use std::io::Write;
use std::process::ExitCode;

use clap::error::{ContextKind, ErrorKind};

use super::terminal::output::visible;

use lograft_config::ConfigError;
use lograft_types::secret;

const NOT_A_FLAG: &str = "it is not a flag; put '--' before a value that begins with a dash";

/// The nonzero exit codes. Scripts rely on them.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(u8)]
pub enum Code {
    /// General failure.
    Error = 1,
    /// No connection could be made.
    BadConnection = 2,
    /// The input is invalid.
    InvalidInput = 3,
    /// `get --fail` or `ttl`: there is no such key.
    NoSuchKey = 4,
    /// The program was interrupted, or an endpoint is not healthy.
    Interrupted = 5,
    /// `serve`: the node must not be restarted with this data directory. The node was removed, or the directory is a
    /// stale copy, or it replaced the original directory while the node was running.
    PermanentlyRemoved = 6,
    /// `lock` or `elect`: another client still held the lock or leadership when the timeout expired.
    NotAcquired = 7,
    /// The condition of a write or transaction did not hold.
    ConditionFailed = 8,
    /// `--dry-run --exit-code`: something would change.
    Differs = 9,
    /// The command line, the environment or the configuration file is wrong.
    BadArguments = 128,
}

/// An error that makes the program exit.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Failure {
    /// The exit code.
    pub code: Code,
    /// One line for stderr; empty if the error was already printed.
    pub message: String,
}

impl Failure {
    /// Creates a failure from an exit code and a one-line message.
    pub fn new(code: Code, message: impl Into<String>) -> Self {
        Self { code, message: message.into() }
    }

    /// A failure with [`Code::Error`].
    pub fn error(message: impl Into<String>) -> Self {
        Self::new(Code::Error, message)
    }

    /// A failure with [`Code::InvalidInput`].
    pub fn invalid(message: impl Into<String>) -> Self {
        Self::new(Code::InvalidInput, message)
    }

    /// Prints one line on stderr. Any argument or JSON value that it repeats may be a secret.
    pub fn report(&self) -> ExitCode {
        if !self.message.is_empty() {
            print_stderr(&secret::redact(&secret::without_json_value(&self.message)));
        }
        ExitCode::from(self.code as u8)
    }
}

impl From<ConfigError> for Failure {
    fn from(error: ConfigError) -> Self {
        let code = match &error {
            ConfigError::Unreadable { .. }
            | ConfigError::File { .. }
            | ConfigError::Invalid { .. }
            | ConfigError::Contradiction(_) => Code::BadArguments,
            // The arguments themselves are valid.
            ConfigError::OtherDirectory(_) => Code::Error,
        };
        Self::new(code, error.to_string())
    }
}

impl From<anyhow::Error> for Failure {
    fn from(error: anyhow::Error) -> Self {
        match error.downcast::<Self>() {
            Ok(failure) => failure,
            Err(error) => Self::new(Code::Error, with_causes(&error)),
        }
    }
}

impl std::fmt::Display for Failure {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(&self.message)
    }
}

impl std::error::Error for Failure {}

/// The failure for when the async runtime or the signal handlers cannot be set up.
pub fn cannot_start(error: std::io::Error) -> Failure {
    Failure::error(format!("cannot start: {error}"))
}

/// Formats an error with its causes, skipping any cause that the message already includes.
fn with_causes(error: &anyhow::Error) -> String {
    let mut text = error.to_string();
    for cause in error.chain().skip(1).map(ToString::to_string) {
        if !text.contains(&cause) {
            text.push_str(": ");
            text.push_str(&cause);
        }
    }
    text
}

/// Prints one line on stderr, ignoring write errors.
pub fn print_stderr(message: &str) {
    // A server's message may contain stored keys, so escape control characters.
    let line = visible(&message.replace(['\n', '\r'], " "), "");
    drop(writeln!(std::io::stderr(), "lograft: {line}"));
}

/// Prints clap's output: help on stdout, or one line on stderr.
pub fn bad_arguments(error: &clap::Error, arguments: &[OsString]) -> ExitCode {
    if let Some(position) = dashed_value(error, arguments) {
        let message = format!("unexpected argument at position {position}: {NOT_A_FLAG} (see --help)");
        return Failure::new(Code::BadArguments, message).report();
    }
    match error.kind() {
        ErrorKind::DisplayHelp | ErrorKind::DisplayVersion => {
            drop(error.print());
            ExitCode::SUCCESS
        }
        ErrorKind::DisplayHelpOnMissingArgumentOrSubcommand => {
            drop(error.print());
            ExitCode::from(Code::BadArguments as u8)
        }
        _ => {
            let message = equivalent(error)
                .or_else(|| without_secret(error, arguments))
                .unwrap_or_else(|| one_line(&error.render().to_string()));
            Failure::new(Code::BadArguments, message).report()
        }
    }
}

/// Names the equivalent of a subcommand or flag that users know from etcdctl, Consul or Redis.
fn equivalent(error: &clap::Error) -> Option<String> {
    let unknown =
        error.get(ContextKind::InvalidSubcommand).or(error.get(ContextKind::InvalidArg))?.to_string();
    let is_in = |subcommand| is_in_subcommand(error, subcommand);
    let instead = match unknown.as_str() {
        "save" if is_in("snapshot") => "`lograft backup FILE`",
        "restore" if is_in("snapshot") => "`lograft restore FILE`",
        "status" if is_in("snapshot") => "`lograft verify FILE`",
        "add" | "create" | "grant-role" if is_in("user") => "`lograft user set NAME ROLE…`",
        "add" | "create" | "grant-permission" if is_in("role") => {
            "`lograft role set NAME --read PREFIX --write PREFIX`"
        }
        "--user" => "--username",
        "endpoint" | "ping" => "`lograft status` or `lograft health`",
        "kv" => "`lograft get`, `set`, `del`, `list`, `import` or `export`",
        "scan" => "`lograft list PREFIX`",
        "--recurse" => "--prefix",
        _ => return None,
    };
    Some(format!("there is no '{unknown}': use {instead} (see --help)"))
}

fn is_in_subcommand(error: &clap::Error, subcommand: &str) -> bool {
    let usage = error.get(ContextKind::Usage).map(ToString::to_string).unwrap_or_default();
    usage.split_whitespace().nth(2) == Some(subcommand)
}

/// Finds a value such as `-hunter2` that clap has taken for a short flag. After `-h` it would report a success, and
/// after `-w` quote the rest.
fn dashed_value(error: &clap::Error, arguments: &[OsString]) -> Option<usize> {
    let invalid = error.get(ContextKind::InvalidValue).map(|value| format!("-w{value}"));
    let asks_for_help = arguments.iter().any(|argument| argument == "-h" || argument == "--help");
    let shows_help = error.kind() == ErrorKind::DisplayHelp && !asks_for_help;
    arguments.iter().map(|argument| argument.to_string_lossy()).position(|argument| {
        argument.len() > 2
            && (invalid.as_deref() == Some(&argument) || (shows_help && argument.starts_with("-h")))
    })
}

/// Rewords an error in which clap would quote an argument that may be secret; `None` for other errors.
fn without_secret(error: &clap::Error, arguments: &[OsString]) -> Option<String> {
    let context = |kind| error.get(kind).map(ToString::to_string);
    if error.kind() != ErrorKind::UnknownArgument {
        let value = context(ContextKind::InvalidValue).or_else(|| context(ContextKind::InvalidSubcommand))?;
        let place = context(ContextKind::InvalidArg).unwrap_or_else(|| "<COMMAND>".to_owned());
        let why = "it is not shown, because it looks like a key, a token or a URL with a password";
        return secret::is_likely(&value).then(|| format!("invalid value for '{place}': {why} (see --help)"));
    }

    // Of a short flag, clap quotes only one letter. What `set` takes for a long flag may be its value.
    let unexpected = context(ContextKind::InvalidArg)?;
    let is_short_flag = unexpected.starts_with('-') && unexpected.chars().count() <= 2;
    let is_long_flag = unexpected.strip_prefix("--").is_some_and(|name| {
        name.bytes().all(|byte| byte.is_ascii_lowercase() || byte == b'-') && !name.starts_with('-')
    });
    let is_typo = error.get(ContextKind::SuggestedArg).is_some();
    if is_short_flag || (is_long_flag && (is_typo || !is_in_subcommand(error, "set"))) {
        return None;
    }

    let is_culprit = |argument: &OsString| {
        let argument = argument.to_string_lossy();
        argument == unexpected || argument.starts_with(&format!("{unexpected}="))
    };
    let position = arguments.iter().rposition(is_culprit).map(|at| format!(" at position {at}"));
    let remedy = if unexpected.starts_with('-') {
        NOT_A_FLAG
    } else {
        "there are too many; quote a value that has spaces"
    };
    Some(format!("unexpected argument{}: {remedy} (see --help)", position.unwrap_or_default()))
}

/// Condenses a clap error to one line, keeping the message and tips but not the usage and the pointer to the help.
pub fn one_line(rendered: &str) -> String {
    let mut text = String::new();
    let mut separator = "";
    // A line that ends with a colon introduces a list, with one item per line up to the end of the paragraph.
    let mut is_list = false;
    for line in rendered.lines().map(str::trim) {
        if line.starts_with("Usage:") || line.starts_with("For more information") {
            break;
        }
        if line.is_empty() {
            is_list = false;
            separator = if text.is_empty() { "" } else { "; " };
            continue;
        }
        let line = line.strip_prefix("error: ").or_else(|| line.strip_prefix("tip: ")).unwrap_or(line);
        // Possible values and subcommands follow their message in brackets.
        text += if line.starts_with('[') && !text.is_empty() { " " } else { separator };
        let group = line.strip_prefix('<').and_then(|line| line.strip_suffix('>'));
        match group.filter(|group| is_list && group.contains('|')) {
            Some(group) => text += &group.replace('|', " or "),
            None => text += line,
        }
        separator = match line.ends_with(':') {
            true => " ",
            false if is_list => ", ",
            false => "; ",
        };
        is_list |= line.ends_with(':');
    }
    format!("{text} (see --help)")
}

#[cfg(test)]
mod tests {
    use clap::{Arg, ColorChoice, Command};

    use super::*;
    use crate::cli::command_line::parse;

    #[test]
    fn a_multi_paragraph_clap_error_becomes_one_line_with_its_tip() {
        let serve = Command::new("serve").arg(Arg::new("name").long("name"));
        let command = Command::new("lograft").subcommand(serve);
        let error = command.try_get_matches_from(["lograft", "serve", "--nme", "n1"]).unwrap_err();
        let line = one_line(&error.render().to_string());
        assert!(line.contains("--nme") && line.contains("--name"), "{line:?}");
        assert!(!line.contains('\n') && !line.contains("Usage"), "{line:?}");
    }

    #[test]
    fn lists_in_a_clap_error_are_joined_into_the_sentence() {
        let line = |arguments: &str| {
            let error = parse(arguments.split(' ').collect::<Vec<_>>(), ColorChoice::Never).unwrap_err();
            one_line(&error.render().to_string())
        };
        for (arguments, expected) in [
            ("lograft diff k", "not provided: --since <WHEN> or --from <REVISION> or OTHER (see --help)"),
            ("lograft member add", "not provided: <NAME>, <"),
            (
                "lograft history --revision 3 --from 1 --to 2",
                "used with: --from <REVISION>, --to <REVISION> (",
            ),
            ("lograft get k -w xml", "' [possible values: simple, json, table]"),
            ("lograft undo --revision 0", "revisions start at 1"),
            ("lograft history keep 1GB", "KiB, MiB or GiB"),
        ] {
            assert!(line(arguments).contains(expected), "{}", line(arguments));
        }
    }

    #[test]
    fn commands_of_other_stores_get_a_hint_to_their_equivalent() {
        let hint = |line: &str| {
            equivalent(&parse(line.split(' ').collect::<Vec<_>>(), ColorChoice::Never).unwrap_err())
        };
        assert!(hint("lograft endpoint health").unwrap().contains("`lograft health`"));
        assert!(hint("lograft get --recurse a/").unwrap().contains("use --prefix"));
        assert_eq!(hint("lograft gett a"), None);
    }

    #[test]
    fn a_failure_keeps_its_code_on_the_way_through_anyhow() {
        let failure = Failure::invalid("no");
        assert_eq!(Failure::from(anyhow::Error::from(failure.clone())), failure);
        let error = anyhow::anyhow!("inner").context("outer");
        assert_eq!(Failure::from(error), Failure::error("outer: inner"));
        let error = anyhow::anyhow!("inner").context("inner: what to do");
        assert_eq!(Failure::from(error), Failure::error("inner: what to do"), "nothing twice");
    }
}
