//! Generates the flags and exit codes in `docs/reference/`.

use std::collections::BTreeMap;

use clap::{Arg, ArgAction, Command};
use lograft_config::{Kind, SETTINGS, env_name};
use lograft_fuzz_helpers::reference;

use super::{EXIT_CODES, client_flags};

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

fn value_name(arg: &Arg) -> String {
    arg.get_value_names().map_or(arg.get_id().as_str().to_uppercase(), |names| names.join(" "))
}

/// Formats a positional argument for a usage line, with a leading space.
fn positional(arg: &Arg) -> String {
    let separator = if arg.is_last_set() { "-- " } else { "" };
    let repetition = if matches!(arg.get_action(), ArgAction::Append) { "…" } else { "" };
    let text = format!("{separator}{}{repetition}", value_name(arg));
    if arg.is_required_set() { format!(" {text}") } else { format!(" [{text}]") }
}

/// Describes a flag. Reads only the name of its environment variable, never the value.
fn describe(arg: &Arg) -> String {
    let long = arg.get_long().expect("every flag has a long name");
    let value = if arg.get_action().takes_values() { format!(" {}", value_name(arg)) } else { String::new() };
    let mut text = format!("`--{long}{value}`");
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
            // A subcommand's own default replaces the one in the help of a shared flag.
            text.truncate(text.find(" [default: ").unwrap_or(text.len()));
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
            let name = setting.name;
            let help = setting.help;
            let value =
                if setting.kind == Kind::Switch { String::new() } else { format!(" {}", setting.value_name) };
            let default = setting.default.map_or(String::new(), |default| format!(" [default: {default}]"));
            text += &item(&format!("`--{name}{value}`, `{}`: {help}{default}", env_name(name)));
        }
    }
    text
}

/// Describes the subcommands below `parent`, without the settings of `serve` and the unmodified client flags.
/// `described` has the flags of earlier subcommands, each with the first that has it. Later ones only name the flag.
fn subcommands(
    parent: &Command,
    path: &str,
    client: &[String],
    described: &mut BTreeMap<String, String>,
) -> String {
    let mut text = String::new();
    for command in parent.get_subcommands().filter(|command| !command.is_hide_set()) {
        let path = format!("{path} {}", command.get_name());
        if command.is_subcommand_required_set() {
            text += &subcommands(command, &path, client, described);
            continue;
        }
        let aliases: String = command.get_visible_aliases().map(|alias| format!(", `{alias}`")).collect();
        let about = command.get_about().expect("every subcommand has help");
        let usage = path.trim().to_owned() + &command.get_positionals().map(positional).collect::<String>();
        text += &format!("\n### `{usage}`{aliases}\n\n{}", wrap(&format!("{about}."), ""));
        if matches!(path.trim(), "serve" | "config") {
            continue;
        }
        let mut args = String::new();
        let mut repeated: BTreeMap<String, Vec<String>> = BTreeMap::new();
        for arg in command.get_arguments().filter(|arg| !arg.is_positional() && !arg.is_hide_set()) {
            let description = describe(arg);
            if let Some(first) = described.get(&description) {
                let long = arg.get_long().expect("every flag has a long name");
                repeated.entry(first.clone()).or_default().push(format!("`--{long}`"));
            } else if !client.contains(&description) {
                args += &description;
                described.insert(description, path.trim().to_owned());
            }
        }
        for (first, flags) in repeated {
            args += &item(&format!("{}: see `{first}`", flags.join(", ")));
        }
        if !args.is_empty() {
            text += &format!("\n{args}");
        }
        text += &subcommands(command, &path, client, described);
    }
    text
}

#[test]
fn the_reference_lists_every_flag() {
    let program = super::manual();
    let global: String = program.get_arguments().map(describe).collect();
    let client: Vec<_> = client_flags().map(|flag| describe(&flag)).collect();
    reference::check("flags.md", "global", &global);
    reference::check("flags.md", "serve", &serve_flags());
    reference::check("flags.md", "client", &client.concat());
    reference::check("flags.md", "subcommands", &subcommands(&program, "", &client, &mut BTreeMap::new()));
}

#[test]
fn the_reference_lists_every_exit_code() {
    let codes = EXIT_CODES.lines().skip(1).map(|line| {
        let (code, meaning) = line.trim().split_once(' ').expect("each line has a code and its meaning");
        item(&format!("`{code}`: {meaning}"))
    });
    reference::check("errors.md", "exit codes", &codes.collect::<String>());
}
