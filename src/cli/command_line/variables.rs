//! Keeps the values of environment variables out of the help and of usage errors, which end up in logs and bug reports.
//!
//! Any of them may be secret: a URL can have a password, and a key can be set in place of its file's name.

use clap::Command;
use clap::error::{ContextKind, ContextValue};

/// Makes the help of `command` and all its subcommands show only the names of variables.
pub(super) fn hide_in_help(command: Command) -> Command {
    command.mut_args(|flag| flag.hide_env_values(true)).mut_subcommands(hide_in_help)
}

/// Replaces an error that quotes the value of a variable. The parser's reason is dropped, because it may quote parts.
pub(super) fn hide_in_error(command: &Command, error: clap::Error) -> clap::Error {
    if let Some(ContextValue::String(usage)) = error.get(ContextKind::InvalidArg)
        && let Some(ContextValue::String(value)) = error.get(ContextKind::InvalidValue)
        && let Some(variable) = variable_with(command, usage, value)
    {
        let message = format!("invalid value in {variable} for '{usage}': correct or unset the variable\n");
        return clap::Error::raw(error.kind(), message);
    }
    error
}

/// The variable that gives `value` to the flag in `usage`, as in `--endpoints <HOST:PORT,…>`.
fn variable_with(command: &Command, usage: &str, value: &str) -> Option<String> {
    let long = usage.split(' ').next()?.strip_prefix("--");
    for flag in command.get_arguments() {
        if flag.get_long() == long
            && let Some(variable) = flag.get_env()
            && std::env::var_os(variable).is_some_and(|set| set.to_string_lossy() == value)
        {
            return Some(variable.to_string_lossy().into_owned());
        }
    }
    command.get_subcommands().find_map(|subcommand| variable_with(subcommand, usage, value))
}

#[cfg(test)]
mod tests {
    #[test]
    fn no_subcommand_shows_the_value_of_a_variable_in_its_help() {
        let mut program = super::super::command();
        program.build();
        let mut commands = vec![&program];
        let mut variables = 0;
        while let Some(command) = commands.pop() {
            commands.extend(command.get_subcommands());
            for flag in command.get_arguments().filter(|flag| flag.get_env().is_some()) {
                assert!(flag.is_hide_env_values_set(), "{} {flag}", command.get_name());
                variables += 1;
            }
        }
        assert!(variables > 0);
    }
}
