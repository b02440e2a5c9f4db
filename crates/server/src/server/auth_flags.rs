//! The flags that change a cluster's auth state: `--root-token-file` and `--disable-auth`.
//!
//! They grant no new access: a person who can start a member can already read all keys from its disk.

use std::convert::Infallible;
use std::path::{Path, PathBuf};
use std::time::Duration;

use lograft_runtime::tasks::blocking;
use lograft_service::{Error, MethodPolicy, Remote, RequestContext, RequestHead, RootToken, Service};
use lograft_types::token;
use tokio::time::{Instant, sleep};
use tracing::{info, warn};

use super::StartError;

/// The pause between two attempts.
const PAUSE: Duration = Duration::from_millis(200);

/// How often `--root-token-file` is read again.
const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// Failures are not logged for this long, because they are normal until a leader is elected.
const QUIET_PERIOD: Duration = Duration::from_secs(3);

/// Returns the SHA-256 of the token in `--root-token-file`.
pub(super) fn read_root_token(path: &Path) -> Result<String, StartError> {
    let unusable = |why: String| StartError::Setting(format!("--root-token-file: {why}"));
    let secret = token::read(path).map_err(unusable)?;
    token::digest(&secret).map_err(|why| unusable(format!("{why}; make one with `lograft token generate`")))
}

/// Adds the token with this SHA-256 as soon as the cluster accepts writes, and then each new one in the file at `path`.
/// Never returns.
pub(super) async fn enable(service: Service, path: PathBuf, mut sha256: String) -> Infallible {
    loop {
        sha256 = tokio::select! {
            never = add_root_token(&service, &sha256) => match never {},
            next = next_root_token(&path, &sha256) => next,
        };
    }
}

async fn add_root_token(service: &Service, sha256: &str) -> Infallible {
    let attempt =
        || async { service.ensure_root_token(&context(service, "--root-token-file").await?, sha256).await };
    match retry("--root-token-file: the token is not confirmed yet; retrying", attempt).await {
        RootToken::Valid => info!("--root-token-file: the token is valid, and authentication is enabled"),
        RootToken::Revoked => warn!(
            "--root-token-file: ignoring the file, because its token was revoked; a new token from \
             `lograft token generate` takes effect without a restart"
        ),
        RootToken::AuthDisabled => warn!(
            "--root-token-file: ignoring the file, because authentication was disabled after its token was added, \
             and every client has full access; run `lograft auth enable`"
        ),
    }
    std::future::pending().await
}

/// Waits until the file has another valid token than `current`, and returns its SHA-256.
async fn next_root_token(path: &Path, current: &str) -> String {
    let mut logged = None;
    loop {
        sleep(POLL_INTERVAL).await;
        let path = path.to_owned();
        let error = match blocking(move || read_root_token(&path)).await {
            Ok(sha256) if sha256 != current => return sha256,
            Ok(_) => None,
            Err(error) => Some(error.to_string()),
        };
        if error.is_some() && error != logged {
            warn!(error, "the root token file is unusable: correct it before the node restarts");
        }
        logged = error;
    }
}

/// Disables authentication as soon as the cluster accepts writes, to recover access after the tokens and certificates
/// of all operators are lost. Never returns.
pub(super) async fn disable(service: Service) -> Infallible {
    let attempt = || async { service.force_disable_auth(&context(&service, "--disable-auth").await?).await };
    if retry("--disable-auth: authentication is still enabled; retrying", attempt).await {
        warn!(
            "--disable-auth: authentication is now disabled, and every client has full access. Create new tokens, \
             enable authentication again, and restart this node without the flag"
        );
    }
    std::future::pending().await
}

/// Warns whenever `--cors '*'` opens the keys to every web page, because authentication is off. Never returns.
pub(super) async fn warn_of_open_cors(service: Service) -> Infallible {
    let mut was_open = false;
    loop {
        // The pause lets `--root-token-file` take effect first.
        sleep(QUIET_PERIOD).await;
        let is_open = service.is_known_to_be_open();
        if is_open && !was_open {
            warn!(
                "--cors '*': authentication is disabled, so every web page in a browser that can reach this node can \
                 read and write all keys; name the origins, or run `lograft auth enable`"
            );
        }
        was_open = is_open;
    }
}

/// Repeats `attempt` until it succeeds, and logs each new error with `message`.
async fn retry<T, F: Future<Output = Result<T, Error>>>(message: &str, attempt: impl Fn() -> F) -> T {
    let begun = Instant::now();
    let mut logged = None;
    loop {
        let error = match attempt().await {
            Ok(result) => return result,
            Err(error) => error.to_string(),
        };
        if begun.elapsed() >= QUIET_PERIOD && logged.as_ref() != Some(&error) {
            warn!(error, "{message}");
            logged = Some(error);
        }
        sleep(PAUSE).await;
    }
}

/// Admits a request that the audit log attributes to `flag`. Like a probe, it does not wait for the node to catch up.
async fn context(service: &Service, flag: &str) -> Result<RequestContext, Error> {
    let head = RequestHead {
        policy: MethodPolicy { is_public: true, is_stream: false, is_probe: true },
        line: ("START", flag),
        authorization: None,
        size_bytes: 0,
        timeout: None,
        requires_leader: false,
        trace: None,
    };
    service.admit(&service.new_admission().connect(Remote::default()), head).await
}

#[cfg(test)]
mod tests {
    use tokio::time::timeout;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn only_another_valid_token_in_the_file_is_taken() {
        let file = tempfile::NamedTempFile::new().unwrap();
        let [old, new] = [token::new(), token::new()];
        let current = token::digest(&old).unwrap();
        let mut next = std::pin::pin!(next_root_token(file.path(), &current));
        for text in [old.as_str(), "", "half a tok"] {
            std::fs::write(&file, text).unwrap();
            assert!(timeout(3 * POLL_INTERVAL, &mut next).await.is_err(), "{text}");
        }
        std::fs::write(&file, &new).unwrap();
        assert_eq!(timeout(3 * POLL_INTERVAL, next).await.unwrap(), token::digest(&new).unwrap());
    }
}
