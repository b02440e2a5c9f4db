//! Reads passwords.

use std::io::IsTerminal;

use lograft_types::text::{Limit, TextReader};

use crate::cli::exit::Failure;

/// Returns the password for `--username`, from the environment or a prompt.
pub(crate) fn password() -> Result<String, Failure> {
    match std::env::var("LOGRAFT_PASSWORD") {
        Ok(password) if !password.is_empty() => Ok(password),
        _ => rpassword::prompt_password("Password: ").map_err(|error| {
            Failure::invalid(format!("cannot ask for the password ({error}): set LOGRAFT_PASSWORD"))
        }),
    }
}

/// Asks for a new password twice, or reads the first line of stdin if that is not a terminal.
pub(crate) fn new_password() -> Result<String, Failure> {
    let unreadable = |error| Failure::invalid(format!("cannot read the password: {error}"));
    let password = if std::io::stdin().is_terminal() {
        let password = rpassword::prompt_password("New password: ").map_err(unreadable)?;
        if rpassword::prompt_password("Repeat it: ").map_err(unreadable)? != password {
            return Err(Failure::invalid("nothing was changed: the passwords differ"));
        }
        password
    } else {
        let mut line = String::new();
        TextReader::new(std::io::stdin()).read_line(&mut line, Limit::SECRET).map_err(unreadable)?;
        line.trim_end_matches(['\r', '\n']).to_owned()
    };
    if password.is_empty() {
        return Err(Failure::invalid("the password is empty: to remove a password, pass --remove"));
    }
    Ok(password)
}
