//! Explains why a node did not return its status.

use lograft_net::tls::TlsFailure;

use crate::{CERTIFICATE_EXPIRED, Error, rejoin, see};

/// Why a node's status could not be fetched.
#[derive(Clone, Copy)]
pub(super) enum ProbeFailure<'a> {
    /// A direct query failed.
    Direct(&'a Error),
    /// A query by another member failed. Holds that member's name and the error.
    ViaPeer(&'a str, &'a str),
}

impl ProbeFailure<'_> {
    pub(super) fn why(self) -> String {
        match self {
            Self::Direct(error) => error.to_string(),
            Self::ViaPeer(by, error) => format!("{by} reports: {error}"),
        }
    }

    /// Whether the member may be down, as opposed to having responded with an error. A node that waits to rejoin is
    /// not that member, and has no vote.
    pub(super) fn is_down(self) -> bool {
        match self {
            Self::ViaPeer(..) | Self::Direct(Error::BadConnection(_) | Error::Tls(..)) => true,
            Self::Direct(error) => rejoin::own_reason(error).is_some(),
        }
    }

    /// Describes the failure and its remedy. If `is_replaceable`, `member replace` is suggested as a last resort.
    pub(super) fn describe(self, who: &str, is_replaceable: bool) -> String {
        if let Self::Direct(error) = self
            && let Some(reason) = rejoin::own_reason(error)
        {
            return rejoin::describe_wait(who, reason);
        }

        let why = self.why();
        let last = format!("; only if its log says so, run `lograft member replace {who}`");
        let last = if is_replaceable { &last } else { "" };
        match self {
            Self::Direct(Error::Tls(_, TlsFailure::Expired)) => format!(
                "{who} cannot be reached, because its certificate has expired: issue a new one (`lograft cert \
                 node`) and replace the files; no restart is needed{}",
                see(CERTIFICATE_EXPIRED)
            ),
            Self::Direct(Error::Denied(_)) => {
                format!(
                    "{who} runs, but denied the status request ({why}): authenticate as an observer or an operator"
                )
            }
            Self::Direct(Error::Tls(_, TlsFailure::Other)) => {
                format!("{who} runs, but the TLS connection failed ({why})")
            }
            Self::Direct(Error::BadConnection(_)) => {
                format!(
                    "{who} does not answer ({why}): start it, or restart it if it hangs; check its log for the cause{last}"
                )
            }
            Self::Direct(_) => format!("{who} runs, but its status request failed: {why}"),
            Self::ViaPeer(by, error) => format!(
                "{who} does not answer {by} ({error}): start {who}, or, if it is running, check the network and the \
                 peer certificates{last}"
            ),
        }
    }
}
