//! Keeps the help of each subcommand short. The manual pages and the reference list all flags.

use clap::{Arg, Command};

use super::client_flags;

const CONNECTION_NOTE: &str = "Connection flags, such as --endpoints, --cacert and --token-file: see `lograft help flags client-flags`.";

/// Replaces the connection flags with a note, in the help of `command` and of its subcommands.
pub(super) fn shorten(command: Command) -> Command {
    let mut command = command.mut_subcommands(shorten).mut_args(describe_values_inline);
    if !command.get_arguments().any(|flag| flag.get_id() == "endpoints") {
        return command;
    }

    for shared in client_flags().filter(|flag| flag.get_id() != "write_out") {
        // A flag that has a meaning of its own in this subcommand stays.
        let is_shared = |flag: &Arg| flag.get_id() == shared.get_id() && flag.get_help() == shared.get_help();
        command = command.mut_args(|flag| if is_shared(&flag) { flag.hide(true) } else { flag });
    }
    let notes = command.get_after_help().map(ToString::to_string).unwrap_or_default();
    command.after_help(format!("{CONNECTION_NOTE}\n\n{notes}"))
}

/// Moves the descriptions of a flag's values into its help. Because of a single such list, clap would give every flag
/// of the subcommand three or more lines.
fn describe_values_inline(flag: Arg) -> Arg {
    let mut lines = Vec::new();
    for value in flag.get_possible_values() {
        if let Some(help) = value.get_help() {
            lines.push(format!("{}: {help}", value.get_name()));
        }
    }
    if lines.is_empty() || flag.is_hide_possible_values_set() {
        return flag;
    }
    let help = flag.get_help().map(ToString::to_string).unwrap_or_default();
    flag.help(format!("{help}\n{}\n", lines.join("\n"))).hide_possible_values(true)
}
