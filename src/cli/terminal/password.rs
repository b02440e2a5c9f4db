//! Reads passwords.

use std::io::IsTerminal;
use std::sync::LazyLock;

use lograft_types::text::{Limit, TextReader};

use crate::cli::exit::Failure;

/// Returns the caller's password, from the environment or a prompt. It asks only once.
pub(crate) fn password() -> Result<String, Failure> {
    static PASSWORD: LazyLock<Result<String, Failure>> =
        LazyLock::new(|| match std::env::var("LOGRAFT_PASSWORD") {
            Ok(password) if !password.is_empty() => Ok(password),
            _ => rpassword::prompt_password("Password: ").map_err(|error| {
                Failure::invalid(format!("cannot ask for the password ({error}): set LOGRAFT_PASSWORD"))
            }),
        });
    PASSWORD.clone()
}

/// Asks for a secret without an echo, or reads the first line of stdin if that is not a terminal.
pub(crate) fn secret(prompt: &str) -> Result<String, Failure> {
    let unreadable = |error| Failure::invalid(format!("cannot read the input: {error}"));
    if std::io::stdin().is_terminal() {
        return rpassword::prompt_password(prompt).map_err(unreadable);
    }
    let mut line = String::new();
    TextReader::new(std::io::stdin()).read_line(&mut line, Limit::SECRET).map_err(unreadable)?;
    Ok(line.trim_end_matches(['\r', '\n']).to_owned())
}

/// Asks for a new password twice, or reads the first line of stdin if that is not a terminal.
pub(crate) fn new_password() -> Result<String, Failure> {
    let password = secret("New password: ")?;
    if std::io::stdin().is_terminal() && secret("Repeat it: ")? != password {
        return Err(Failure::invalid("nothing was changed: the passwords differ"));
    }
    if password.is_empty() {
        return Err(Failure::invalid("the password is empty: to remove a password, pass --remove"));
    }
    Ok(password)
}
