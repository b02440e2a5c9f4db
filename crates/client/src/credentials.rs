//! How a client authenticates, and the environment variables for that.

use std::path::PathBuf;
use std::{env, fmt};

use crate::{Error, Options, TokenSource, token};

/// The credentials of a client. They are sent only over TLS or loopback.
#[derive(Clone, Default)]
pub enum Credentials {
    /// No token is sent. A client certificate may still identify the user.
    #[default]
    None,
    /// A bearer token.
    Token(String),
    /// A file with a bearer token; see [`TokenSource::file`].
    TokenFile(PathBuf),
    /// A user with a password; see [`TokenSource::password`].
    Password {
        /// The user's name.
        user: String,
        /// The user's password.
        password: String,
    },
}

impl Credentials {
    /// Reads `LOGRAFT_TOKEN` or `LOGRAFT_TOKEN_FILE`, or else `LOGRAFT_USERNAME` with `LOGRAFT_PASSWORD`. An empty
    /// variable counts as unset.
    ///
    /// # Errors
    /// [`Error::Invalid`] if the token file is missing, or if both tokens are set: they may belong to different users.
    pub fn from_env() -> Result<Self, Error> {
        let variable = |name| env::var_os(name).filter(|value| !value.is_empty());
        let text = |name| variable(name).map(|value| value.to_string_lossy().into_owned());
        let token = text("LOGRAFT_TOKEN").filter(|token| !token.trim().is_empty());
        match (token, variable("LOGRAFT_TOKEN_FILE")) {
            (None, None) => match (text("LOGRAFT_USERNAME"), text("LOGRAFT_PASSWORD")) {
                (Some(user), Some(password)) => Ok(Self::Password { user, password }),
                _ => Ok(Self::None),
            },
            (Some(token), None) => Ok(Self::Token(token)),
            (None, Some(path)) => {
                let path = std::path::absolute(&path).unwrap_or(path.into());
                token::read(&path)
                    .map_err(|why| Error::Invalid(format!("LOGRAFT_TOKEN_FILE: {why}").into()))?;
                Ok(Self::TokenFile(path))
            }
            (Some(_), Some(_)) => Err(Error::Invalid(
                "LOGRAFT_TOKEN and LOGRAFT_TOKEN_FILE are both set: unset one of them".into(),
            )),
        }
    }

    /// Returns the default options with these credentials.
    ///
    /// # Errors
    /// [`Error::Invalid`] if the token file has no token.
    pub fn into_options(self) -> Result<Options, Error> {
        let mut options = Options::default();
        match self {
            Self::None => {}
            Self::Token(token) => options.token = Some(token.trim().to_owned()),
            Self::TokenFile(path) => options.token_source = Some(TokenSource::file(path)?),
            Self::Password { user, password } => {
                options.token_source = Some(TokenSource::password(user, password))
            }
        }
        Ok(options)
    }
}

impl fmt::Debug for Credentials {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.debug_struct("Credentials").finish_non_exhaustive()
    }
}
