//! A node whose state has auth disabled, and which may have missed `auth enable`.

use std::fmt::Debug;
use std::future::ready;
use std::sync::Arc;

use futures_util::FutureExt;
use futures_util::future::BoxFuture;
use lograft_node::{Header, MemberStatus};

use super::*;
use crate::{FrontEnd, PeerStatus};

const SECRET: &str = "not for everyone";

/// Peers that are ahead of the node, and report [`SECRET`] as a key and as their state hash.
#[derive(Debug)]
struct Ahead;

impl PeerStatus for Ahead {
    fn status(&self, _: Header, _: MemberStatus) -> BoxFuture<'static, Result<v1::StatusResponse, String>> {
        let status =
            v1::StatusResponse { applied_index: 1000, state_hash: SECRET.to_owned(), ..Default::default() };
        ready(Ok(status)).boxed()
    }

    fn traffic(&self, _: Header, _: MemberStatus) -> BoxFuture<'static, Result<v1::TopResponse, String>> {
        let keys = vec![v1::TopRow { name: SECRET.to_owned(), reads: 1, ..Default::default() }];
        ready(Ok(v1::TopResponse { keys, ..Default::default() })).boxed()
    }

    fn samples(
        &self,
        _: Header,
        _: MemberStatus,
        _: u64,
    ) -> BoxFuture<'static, Result<v1::NodeSamples, String>> {
        let keys = Some(v1::Keys { from: SECRET.to_owned(), ..Default::default() });
        let slow_requests = vec![v1::SlowRequest { keys, ..Default::default() }];
        ready(Ok(v1::NodeSamples { slow_requests, ..Default::default() })).boxed()
    }
}

#[tokio::test(start_paused = true)]
async fn after_a_restart_without_a_majority_only_a_user_who_may_take_backups_reads_locally() {
    let limits = Limits { request_timeout_ms: 60_000, ..Limits::default() };
    let api = Client::configured(limits, |_| {}).with_users().await;
    api.handle().feed().set_caught_up(false);
    api.script.hold_barriers();
    let read = v1::GetRequest { serializable: true, ..get("b") };
    for client in [&api, &api.user("ann")] {
        assert_eq!(reason(client.get(read.clone()).await), Reason::NodeLagging);
    }
    api.user("saver").get(read.clone()).await.unwrap();

    api.script.release();
    api.get(read).await.unwrap();
}

#[tokio::test]
async fn the_keys_and_hashes_of_peers_are_shown_only_if_a_majority_confirms_that_auth_is_disabled() {
    let mut api = Client::new();
    let FrontEnd { service, standard_services, .. } = &*api.front_end;
    api.front_end = FrontEnd::new(service.clone(), Arc::new(Ahead), standard_services.clone());
    api.script.report_members();
    let is_shown = |response: &dyn Debug| format!("{response:?}").contains(SECRET);
    for is_confirmed in [true, false] {
        api.handle().feed().set_lagging(!is_confirmed);
        let status = api.status(v1::StatusRequest { others: true }).await.unwrap();
        let top = api.call(false).await.unwrap().top(Default::default()).await.unwrap();
        let samples = api.call(false).await.unwrap().samples(Default::default()).await.unwrap();
        assert_eq!([is_shown(&status), is_shown(&top), is_shown(&samples)], [is_confirmed; 3]);
    }
}
