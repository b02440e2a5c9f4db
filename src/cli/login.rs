//! Reads passwords, and logs in for `--username`.

use std::io::IsTerminal;
use std::sync::{OnceLock, mpsc};
use std::time::Duration;

use lograft_client::{Options, RawClient, v1};
use lograft_types::Reason;

use super::exit::Failure;
use super::subcommands::run_to_completion;

/// Returns the token for `user`; `None` if auth is disabled. A process logs in only once.
pub(super) fn token(user: &str, options: Options) -> Result<Option<String>, Failure> {
    static TOKEN: OnceLock<Option<String>> = OnceLock::new();
    if let Some(token) = TOKEN.get() {
        return Ok(token.clone());
    }
    let password = match std::env::var("LOGRAFT_PASSWORD") {
        Ok(password) if !password.is_empty() => password,
        _ => rpassword::prompt_password("Password: ").map_err(|error| {
            Failure::invalid(format!("cannot ask for the password ({error}): set LOGRAFT_PASSWORD"))
        })?,
    };
    let login = v1::LoginRequest { user: user.to_owned(), password };
    let (sender, receiver) = mpsc::channel();
    let thread = std::thread::spawn(move || run_to_completion(stay_logged_in(options, login, sender)));
    let token = receiver.recv().ok();
    if token.is_none() {
        thread.join().expect("the login should not panic")?;
    }
    Ok(TOKEN.get_or_init(|| token).clone())
}

/// Sends the token to `granted`, and then keeps it in use: a command such as `edit` may be idle for longer than it
/// lasts.
async fn stay_logged_in(
    options: Options,
    login: v1::LoginRequest,
    granted: mpsc::Sender<String>,
) -> Result<(), Failure> {
    let v1::LoginResponse { token, ttl_s, .. } = match RawClient::login(&options, login).await {
        Err(error) if error.reason() == Some(Reason::AuthDisabled) => return Ok(()),
        response => response?,
    };
    let client = RawClient::new(&Options { token: Some(token.clone()), ..options })?;
    granted.send(token).expect("the command should wait for its token");
    loop {
        tokio::time::sleep(Duration::from_secs(ttl_s.max(1)) / 4).await;
        // The command's own requests report any failure.
        let _ = client.who_am_i().await;
    }
}

/// Asks for a new password twice, or reads the first line of stdin if that is not a terminal.
pub(super) fn new_password() -> Result<String, Failure> {
    let unreadable = |error| Failure::invalid(format!("cannot read the password: {error}"));
    let password = if std::io::stdin().is_terminal() {
        let password = rpassword::prompt_password("New password: ").map_err(unreadable)?;
        if rpassword::prompt_password("Repeat it: ").map_err(unreadable)? != password {
            return Err(Failure::invalid("nothing was changed: the passwords differ"));
        }
        password
    } else {
        std::io::stdin().lines().next().transpose().map_err(unreadable)?.unwrap_or_default()
    };
    if password.is_empty() {
        return Err(Failure::invalid("the password is empty: to remove a password, pass --remove"));
    }
    Ok(password)
}
