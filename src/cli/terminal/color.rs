//! When to use colors.

use std::ffi::OsString;
use std::io::IsTerminal;

use clap::{ColorChoice, ValueEnum};

/// Finds the value of `--color` ahead of clap, which may already print help or errors while parsing. An invalid value
/// is left for clap to reject.
pub fn wanted(arguments: &[OsString]) -> ColorChoice {
    let words: Vec<_> =
        arguments.iter().map(|argument| argument.to_string_lossy()).take_while(|word| word != "--").collect();
    let joined = words.iter().filter_map(|word| word.strip_prefix("--color="));
    let apart = words.windows(2).filter(|pair| pair[0] == "--color").map(|pair| pair[1].as_ref());
    let value = joined.chain(apart).next().unwrap_or_default();
    ColorChoice::from_str(value, false).unwrap_or(ColorChoice::Auto)
}

/// Whether the log on stderr is colored.
pub fn on_stderr(choice: ColorChoice) -> bool {
    match choice {
        ColorChoice::Always => true,
        ColorChoice::Never => false,
        // See no-color.org: any value counts, except an empty one.
        ColorChoice::Auto => {
            let no_color = std::env::var_os("NO_COLOR").is_some_and(|value| !value.is_empty());
            std::io::stderr().is_terminal() && !no_color
        }
    }
}
