//! Generates the flags and exit codes in `docs/reference/`.

use clap::{Arg, Command, CommandFactory};
use lograft_config::{CONFIG_FILE_SETTING, SETTINGS, env_name};
use lograft_fuzzing::reference;

use super::{Cli, EXIT_CODES, client_flags};

/// The line width that `tests/tidy.rs` enforces.
const MAX_COLUMNS: usize = 110;

/// Wraps a paragraph, and starts each line after the first with `indent`.
fn wrap(text: &str, indent: &str) -> String {
    let mut lines: Vec<String> = Vec::new();
    for word in text.split_whitespace() {
        match lines.last_mut() {
            Some(line) if line.chars().count() + word.chars().count() < MAX_COLUMNS => {
                line.push(' ');
                line.push_str(word);
            }
            Some(_) => lines.push(format!("{indent}{word}")),
            None => lines.push(word.to_owned()),
        }
    }
    lines.join("\n") + "\n"
}

/// Formats a list item. Escapes `<`, which Markdown would read as the start of an HTML tag.
fn item(text: &str) -> String {
    wrap(&format!("- {}", text.replace('<', "\\<")), "  ")
}

/// Describes a flag or positional argument. Reads only the name of its environment variable, never the value.
fn describe(arg: &Arg) -> String {
    let value = arg.get_value_names().map_or(String::new(), |names| names[0].to_string());
    let mut text = match arg.get_long() {
        Some(long) if arg.get_action().takes_values() => format!("`--{long} {value}`"),
        Some(long) => format!("`--{long}`"),
        None => format!("`{value}`"),
    };
    if let Some(short) = arg.get_short() {
        text += &format!(", `-{short}`");
    }
    if let Some(variable) = arg.get_env() {
        text += &format!(", `{}`", variable.to_string_lossy());
    }
    text += &format!(": {}", arg.get_help().expect("every argument has help"));
    if arg.get_action().takes_values() {
        let choices = arg.get_possible_values();
        let choices: Vec<_> = choices.iter().map(|choice| choice.get_name()).collect();
        if !choices.is_empty() && !arg.is_hide_possible_values_set() {
            text += &format!(" ({})", choices.join(", "));
        }
        if let Some(default) = arg.get_default_values().first().filter(|_| !arg.is_hide_default_value_set()) {
            text += &format!(" [default: {}]", default.to_string_lossy());
        }
    }
    item(&text)
}

fn serve_flags() -> String {
    let mut text = String::new();
    for settings in SETTINGS.chunk_by(|one, next| one.group == next.group) {
        text += &format!("\n### {}\n\n", settings[0].group);
        for setting in settings {
            let (name, value, help) = (setting.name, setting.value_name, setting.help);
            let default = setting.default.map_or(String::new(), |default| format!(" [default: {default}]"));
            text += &item(&format!("`--{name} {value}`, `{}`: {help}{default}", env_name(name)));
        }
    }
    text
}

/// Describes the subcommands below `parent`, without the settings of `serve` and the unmodified client flags.
fn subcommands(parent: &Command, path: &str, client: &[String]) -> String {
    let mut text = String::new();
    for command in parent.get_subcommands().filter(|command| !command.is_hide_set()) {
        let path = format!("{path} {}", command.get_name());
        if command.has_subcommands() {
            text += &subcommands(command, &path, client);
            continue;
        }
        let aliases: String = command.get_visible_aliases().map(|alias| format!(", `{alias}`")).collect();
        let about = command.get_about().expect("every subcommand has help");
        text += &format!("\n### `{}`{aliases}\n\n{}", path.trim(), wrap(&format!("{about}."), ""));
        if command.get_arguments().any(|arg| arg.get_id() == CONFIG_FILE_SETTING) {
            continue;
        }
        let args = command.get_arguments().filter(|arg| !arg.is_hide_set()).map(describe);
        let args: String = args.filter(|arg| !client.contains(arg)).collect();
        if !args.is_empty() {
            text += &format!("\n{args}");
        }
    }
    text
}

#[test]
fn the_reference_lists_every_flag() {
    let program = Cli::command();
    let global: String = program.get_arguments().map(describe).collect();
    let client: Vec<_> = client_flags().map(|flag| describe(&flag)).collect();
    reference::check("flags.md", "global", &global);
    reference::check("flags.md", "serve", &serve_flags());
    reference::check("flags.md", "client", &client.concat());
    reference::check("flags.md", "subcommands", &subcommands(&program, "", &client));
}

#[test]
fn the_reference_lists_every_exit_code() {
    let codes = EXIT_CODES.lines().skip(1).map(|line| {
        let (code, meaning) = line.trim().split_once(' ').expect("each line has a code and its meaning");
        item(&format!("`{code}`: {meaning}"))
    });
    reference::check("errors.md", "exit codes", &codes.collect::<String>());
}
