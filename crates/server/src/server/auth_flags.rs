//! `--disable-auth`: recovers access after the tokens and certificates of all operators are lost.
//!
//! This grants no new access: a person who can start a member can already read all keys from its disk.

use std::convert::Infallible;
use std::time::Duration;

use lograft_service::{Error, MethodPolicy, Remote, RequestHead, Service};
use tracing::warn;

/// The pause between two attempts to disable authentication.
const PAUSE: Duration = Duration::from_secs(1);

/// Disables authentication as soon as the cluster accepts writes. Never returns.
pub(super) async fn disable(service: Service) -> Infallible {
    let mut last = None;
    while let Err(error) = try_to_disable(&service).await {
        let error = error.to_string();
        if last.as_ref() != Some(&error) {
            warn!(error, "--disable-auth: authentication is still enabled; retrying");
            last = Some(error);
        }
        tokio::time::sleep(PAUSE).await;
    }
    std::future::pending().await
}

async fn try_to_disable(service: &Service) -> Result<(), Error> {
    let head = RequestHead {
        policy: MethodPolicy { is_public: true, is_stream: false, is_probe: false },
        line: ("START", "--disable-auth"),
        authorization: None,
        size_bytes: 0,
        timeout: None,
        requires_leader: false,
        trace: None,
    };
    let context = service.admit(&service.new_admission().connect(Remote::default()), head).await?;
    if service.force_disable_auth(&context).await? {
        warn!(
            "--disable-auth: authentication is now disabled, and every client has full access. Create new tokens, \
             enable authentication again, and restart this node without the flag"
        );
    }
    Ok(())
}
