//! `--disable-auth`: the way back in for those who have lost the tokens and certificates of all operators.
//!
//! Whoever can start a member has its disk, and all keys on it. So the node may speak for an operator.

use std::convert::Infallible;
use std::time::Duration;

use lograft_service::{Admission, Error, MethodPolicy, Remote, RequestHead, Service};
use tracing::warn;

/// The pause between two attempts.
const PAUSE: Duration = Duration::from_secs(1);

/// Lets everybody do everything, as soon as the cluster serves. Never returns.
pub(super) async fn disable(service: Service) -> Infallible {
    let mut last = None;
    while let Err(error) = try_to_disable(&service).await {
        let error = error.to_string();
        if last.as_ref() != Some(&error) {
            warn!(error, "--disable-auth: rights are still checked; trying again");
            last = Some(error);
        }
        tokio::time::sleep(PAUSE).await;
    }
    std::future::pending().await
}

async fn try_to_disable(service: &Service) -> Result<(), Error> {
    let head = RequestHead {
        policy: MethodPolicy { is_public: true, is_stream: false },
        line: ("START", "--disable-auth"),
        authorization: None,
        size_bytes: 0,
        timeout: None,
        trace: None,
    };
    let context = service.admit(&Admission::new(service.limits()).connect(Remote::default()), head).await?;
    if service.force_disable_auth(&context).await? {
        warn!(
            "--disable-auth: rights are not checked any more, and everybody may do everything. Make new tokens, enable \
             rights again, and start this node without the flag"
        );
    }
    Ok(())
}
