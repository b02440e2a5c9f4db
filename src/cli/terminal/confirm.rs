//! Asks the user to confirm a destructive command.

use std::io::{IsTerminal, Write};

use crate::cli::exit::{Code, Failure, print_stderr};

/// Warns that a planned change, such as a "deletion", could not be undone.
pub(crate) fn warn_irreversible(change: &str) {
    print_stderr(&format!(
        "warning: this {change} cannot be undone: the history cannot keep the old values; export the keys \
         first, or see `lograft history keep`"
    ));
}

/// Asks a yes-or-no question on stderr.
///
/// # Errors
/// Fails unless the user answers yes.
pub(crate) async fn confirm(question: &str) -> Result<(), Failure> {
    match ask(&format!("{question} [y/N]")).await?.as_deref() {
        Some("y" | "yes") => Ok(()),
        _ => Err(Failure::new(Code::Interrupted, "not confirmed: nothing was changed")),
    }
}

/// Asks a question on stderr. Returns the answer in lower case; `None` at the end of the input.
///
/// # Errors
/// Without a terminal it does not ask, so that piped input cannot confirm.
pub(crate) async fn ask(question: &str) -> Result<Option<String>, Failure> {
    if !std::io::stdin().is_terminal() {
        let why = "nothing was changed: stdin is not a terminal, so pass --yes to confirm";
        return Err(Failure::invalid(why));
    }
    drop(write!(std::io::stderr(), "{question} "));
    // Read on another thread, so that the runtime still handles Ctrl-C.
    match tokio::task::spawn_blocking(|| std::io::stdin().lines().next()).await {
        Ok(Some(Ok(answer))) => Ok(Some(answer.trim().to_lowercase())),
        _ => Ok(None),
    }
}
