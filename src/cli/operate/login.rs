//! `lograft login` and `logout`: a person's sign-in, for later commands.

use std::path::{Path, PathBuf};

use lograft_client::{Error, RawClient};
use lograft_types::token;

use crate::cli::args::ClientArgs;
use crate::cli::exit::{Failure, print_stderr};
use crate::cli::subcommands::{INTERRUPTED_WRITE, run};
use crate::cli::terminal::{output, password};
use crate::cli::{render, saved_login};

pub const LOGIN_NOTES: &str = "\
The browser may run on another machine. The login lasts ten hours, and is saved under ~/.local/state/lograft, or
under XDG_STATE_HOME. A command uses it only with the same endpoints and CA, and without any other credential.";

/// Reads the code that the console shows, and saves it.
pub fn login(args: &ClientArgs) -> Result<(), Failure> {
    let path = args.login_path().map_err(Failure::invalid)?;
    let anonymous = connect(args, None)?;
    if run(async { Ok(anonymous.providers().await?) }, "interrupted")?.providers.is_empty() {
        return Err(Failure::error(
            "this cluster has no sign-in: it needs authentication, and `lograft issuer set` with --client-id",
        ));
    }

    let console = format!("{}/ui/#/login", args.endpoints.urls()[0]);
    print_stderr(&format!("open this address in a browser, and sign in: {console}"));
    let code = password::secret("Paste the code: ")?;
    let code = code.trim();
    token::digest(code).map_err(|_| {
        Failure::invalid("paste the whole code that the console shows: it begins with lograft_")
    })?;

    let client = connect(args, Some(code.to_owned()))?;
    let caller = run(async { Ok(client.who_am_i().await?) }, "interrupted")?;
    saved_login::save(&path, code).map_err(|error| file_failure("write", &path, &error))?;
    if args.has_other_credential() {
        print_stderr(
            "warning: commands use this login only without a token, a user name or a client certificate",
        );
    }
    output::print(&render::auth::caller(args.write_out, &caller))
}

/// Ends the saved login, and deletes its file.
pub fn logout(args: &ClientArgs) -> Result<(), Failure> {
    let path: PathBuf = args.login_path().map_err(Failure::invalid)?;
    if !path.exists() {
        return Err(Failure::error("there is no saved login for these endpoints and this CA"));
    }

    let client = connect(args, Some(token::read(&path).map_err(Failure::invalid)?))?;
    let ended = async {
        match client.logout().await {
            // It has ended before.
            Ok(_) | Err(Error::Denied(_)) => Ok(()),
            Err(error) => Err(error.into()),
        }
    };
    run(ended, INTERRUPTED_WRITE)?;
    std::fs::remove_file(&path).map_err(|error| file_failure("delete", &path, &error))?;
    output::print(&render::auth::changed(args.write_out, Default::default()))
}

fn connect(args: &ClientArgs, token: Option<String>) -> Result<RawClient, Failure> {
    Ok(RawClient::new(&args.options_with_token(token))?)
}

fn file_failure(action: &str, path: &Path, error: &std::io::Error) -> Failure {
    Failure::error(format!("cannot {action} {}: {error}", path.display()))
}
