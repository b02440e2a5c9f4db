//! Shell completions and manual pages, generated from the clap definition. They list the same flags as the help.

use clap::Command;
use clap_complete::Shell;
use clap_mangen::Man;

use crate::cli::command_line::manual;
use crate::cli::exit::{Code, Failure};
use crate::cli::terminal::output;

/// Prints the completions for a shell.
pub fn completions(shell: Shell) -> Result<(), Failure> {
    let mut script = Vec::new();
    clap_complete::generate(shell, &mut manual(), "lograft", &mut script);
    output::print_bytes(&script)
}

/// Prints the manual page of the program or of a (possibly nested) subcommand.
pub fn man(subcommand: &[String]) -> Result<(), Failure> {
    let mut command = manual();
    command.build();
    for name in subcommand {
        command = find_subcommand(&command, name)?;
    }
    let mut page = Vec::new();
    let rendered = Man::new(command).source(concat!("lograft ", env!("CARGO_PKG_VERSION"))).render(&mut page);
    rendered.map_err(|error| Failure::error(format!("cannot generate the manual page: {error}")))?;
    output::print_bytes(&page)
}

fn find_subcommand(program: &Command, name: &str) -> Result<Command, Failure> {
    program.find_subcommand(name).cloned().ok_or_else(|| {
        let names: Vec<&str> = program.get_subcommands().map(Command::get_name).collect();
        let message = format!("unknown subcommand {name:?}: the subcommands are {}", names.join(", "));
        Failure::new(Code::BadArguments, message)
    })
}
