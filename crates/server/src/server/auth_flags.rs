//! The flags that change a cluster's auth state when a node starts: `--root-token-file` and `--disable-auth`.
//!
//! They grant no new access: a person who can start a member can already read all keys from its disk.

use std::convert::Infallible;
use std::path::Path;
use std::time::Duration;

use lograft_service::{Error, MethodPolicy, Remote, RequestContext, RequestHead, Service};
use lograft_types::token;
use tokio::time::{Instant, sleep};
use tracing::{info, warn};

use super::StartError;

/// The pause between two attempts.
const PAUSE: Duration = Duration::from_millis(200);

/// Failures are not logged for this long, because they are normal until a leader is elected.
const QUIET_PERIOD: Duration = Duration::from_secs(3);

/// Returns the SHA-256 of the token in `--root-token-file`.
pub(super) fn read_root_token(path: &Path) -> Result<String, StartError> {
    let unusable = |why: String| StartError::Setting(format!("--root-token-file: {why}"));
    let secret = token::read(path).map_err(unusable)?;
    token::digest(&secret).map_err(|why| unusable(format!("{why}; make one with `lograft token generate`")))
}

/// Makes the token with this SHA-256 valid and enables authentication, as soon as the cluster accepts writes. Never
/// returns.
pub(super) async fn enable(service: Service, sha256: String) -> Infallible {
    let attempt =
        || async { service.ensure_root_token(&context(&service, "--root-token-file").await?, &sha256).await };
    if retry("--root-token-file: the token is not confirmed yet; retrying", attempt).await {
        info!("--root-token-file: the token is now valid, and authentication is enabled");
    }
    std::future::pending().await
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

/// Repeats `attempt` until it succeeds, and logs each new error with `message`.
async fn retry<F: Future<Output = Result<bool, Error>>>(message: &str, attempt: impl Fn() -> F) -> bool {
    let begun = Instant::now();
    let mut logged = None;
    loop {
        let error = match attempt().await {
            Ok(has_changed) => return has_changed,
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
