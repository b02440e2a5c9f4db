//! `--disable-rights`: the way back in for those who have lost the tokens and certificates of all operators.
//!
//! Whoever can start a member has its disk, and all keys on it. So the node may speak for an operator.

use std::convert::Infallible;
use std::time::Duration;

use lograft_kv::{AccessChange, Command, Effect, Outcome, Signer};
use lograft_node::{ClientRequest, Consistency, RequestError, ResponseBody};
use tracing::warn;

use crate::api::{Api, ApiError};
use crate::observe::audit::Act;

/// The pause between two attempts.
const PAUSE: Duration = Duration::from_secs(1);

/// Lets everybody do everything, as soon as the cluster serves. Never returns.
pub(super) async fn disable(api: Api) -> Infallible {
    let mut last = None;
    while let Err(error) = try_to_disable(&api).await {
        let error = error.message.to_string();
        if last.as_ref() != Some(&error) {
            warn!(error, "--disable-rights: rights are still checked; trying again");
            last = Some(error);
        }
        tokio::time::sleep(PAUSE).await;
    }
    std::future::pending().await
}

async fn try_to_disable(api: &Api) -> Result<(), ApiError> {
    let view = ClientRequest::View { consistency: Consistency::Linearizable };
    let ResponseBody::Viewed(store) = api.handle().request(view, None).await?.body else { return Ok(()) };
    let Some(access) = store.guard() else { return Ok(()) };
    // As long as rights are checked, there is one.
    let Some((operator, _)) = access.operators().next() else { return Ok(()) };
    let disable =
        Command::By(Signer::User(operator.clone()), Box::new(Command::Access(AccessChange::Disable)));
    let is_made = |effect: Option<&Effect>| !matches!(effect, Some(Effect::Refused(_)));
    let change = |effect: Option<&Effect>| is_made(effect).then(Act::of_disabled_rights);
    let answer = api.audited(ClientRequest::Write(disable), None, change).await?;
    if let ResponseBody::Applied(Outcome { effect: Effect::Refused(refusal), .. }) = answer.body {
        // The operator was removed meanwhile: there is another one.
        return Err(RequestError::Refused(format!("{refusal:?}")).into());
    }
    warn!(
        "--disable-rights: rights are not checked any more, and everybody may do everything. Make new tokens, enable rights \
         again, and start this node without the flag"
    );
    Ok(())
}
