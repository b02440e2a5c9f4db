//! Every read and stream of the permission table against a revocation.

use std::collections::BTreeSet;

use futures_util::future::join_all;
use lograft_harness::auth::digest;

use super::*;
use crate::api::call::{etcd_methods, methods};
use crate::api::endpoint::Responses;

/// Returns a transaction to follow a revocation. Every read and stream of the table would show its `word`.
fn later_writes(word: &str) -> String {
    format!(
        "success{{set{{key:'k/a' value:'{word}'}}}} success{{set{{key:'k/key' value:'{word}'}}}}
        success{{set{{key:'k/{word}' ttl_ms:3600000}}}} success{{set{{key:'k/e/7' value:'{word}' lease:7}}}}"
    )
}

/// The streams that last until their client ends them, and send keys unasked.
const ENDLESS: [&str; 3] = ["Kv/Watch", "etcd.Watch/Watch", "etcd.Election/Observe"];

/// The cases that only read protected keys, and that a user with all permissions is served.
fn reads() -> Vec<Case> {
    let mut reads = cases("1");
    reads.retain(|case| case.needs.contains(&READ) && !case.needs.contains(&WRITE));
    reads.retain(|case| case.is_top_level && case.permitted == Code::Ok);
    reads
}

/// Enables auth, and writes what the cases expect.
async fn prepare(cluster: &mut Cluster) {
    cluster.enable_auth().await;
    for (method, request) in UNOWNED_LEASES {
        cluster.run(method, request).await;
    }
    cluster.run("Kv/Txn", SEED).await;
    for setup in reads().iter().flat_map(|case| &case.setup) {
        cluster.nodes[0].expect::<()>(setup).await;
    }
}

/// Reads a stream until it fails, and asserts that it shows no `word`.
async fn last_code(mut stream: Responses, word: &str, context: &str) -> Code {
    loop {
        match stream.next().await {
            Ok(response) => assert!(!response.to_text_format().contains(word), "{context}"),
            Err(failure) => return failure.code,
        }
    }
}

#[test]
fn every_stream_is_tested_here_or_sends_only_what_was_asked_for() {
    // These authorize each request or write, or send one state from before the revocation.
    let others = ["Pipeline", "KeepAlive", "LeaseKeepAlive", "Backup", "Snapshot", "RangeStream", "Undo"];
    let mut streams = [methods(), etcd_methods()].concat();
    streams.retain(|method| method.is_server_streaming() && !others.contains(&method.name()));
    let tested = reads().into_iter().filter(|case| ENDLESS.contains(&case.call.name));
    assert_eq!(
        BTreeSet::from_iter(tested.map(|case| case.call.method.full_name().to_owned())),
        BTreeSet::from_iter(streams.iter().map(|method| method.full_name().to_owned()))
    );
}

#[tokio::test]
async fn every_stream_ends_when_its_permission_is_withdrawn() {
    let token = token::new();
    for (withdrawal, expected) in [
        (format!("set_role{{name:'reader' {}}}", role(ALL & !READ)), Code::PermissionDenied),
        ("remove_role:'reader'".to_owned(), Code::PermissionDenied),
        (format!("remove_token{{sha256:'{}'}}", digest(&token)), Code::Unauthenticated),
        ("remove_user:'reader'".to_owned(), Code::Unauthenticated),
    ] {
        let mut cluster = Cluster::start(1, |_| {}).await;
        prepare(&mut cluster).await;
        cluster.set_user("reader", &role(ALL), &token).await;
        let reader = cluster.nodes[0].with_token(Some(&token));
        let mut streams = Vec::new();
        for case in reads().iter().filter(|case| ENDLESS.contains(&case.call.name)) {
            for (protocol, call) in case.call.encodings() {
                let context = format!("{protocol:?} {call} after {withdrawal}");
                let mut stream = reader.open(protocol, &call).await.expect(&context);
                stream.next().await.expect(&context);
                streams.push((stream, context));
            }
        }

        cluster.change_auth(&withdrawal).await;
        cluster.run("Kv/Txn", &later_writes("afterwards")).await;
        for (stream, context) in streams {
            // This makes etcd's clients log in again.
            let logs_in = expected == Code::Unauthenticated && context.contains("etcd.Watch");
            let expected = if logs_in { Code::Unavailable } else { expected };
            assert_eq!(last_code(stream, "afterwards", &context).await, expected, "{context}");
        }
    }
}

#[tokio::test]
async fn a_member_that_has_not_heard_of_a_revocation_reveals_nothing_that_follows_it() {
    let (mut cluster, proxy) = Cluster::start_with_proxy().await;
    prepare(&mut cluster).await;
    let token = token::new();
    let [leader, _, lagging] = &cluster.nodes[..] else { panic!("three nodes") };
    let reader = lagging.with_token(Some(&token));
    let check = async |case: &Case, word: &str| {
        let context = case.call.to_string();
        let code = match reader.open(Protocol::Grpc, &case.call).await {
            Err(failure) => failure.code,
            Ok(stream) if ENDLESS.contains(&case.call.name) => last_code(stream, word, &context).await,
            Ok(mut responses) => {
                let reply = responses.next().await;
                assert!(
                    !reply.as_ref().is_ok_and(|reply| reply.to_text_format().contains(word)),
                    "{context}"
                );
                code(&reply)
            }
        };
        // A serializable read may be served from before the revocation.
        assert!(
            code == Code::PermissionDenied || code == Code::Ok && context.contains("serializable"),
            "{context}: {code:?}"
        );
    };

    let mut reads = reads();
    reads.retain(|case| case.call.supports(Protocol::Grpc));
    // In groups, so that no request has to wait for admission until the member has caught up.
    for (round, group) in reads.chunks(8).enumerate() {
        let word = format!("afterwards{round}x");
        cluster.set_user("reader", &role(ALL), &token).await;

        proxy.set_stalled(true);
        leader
            .expect::<()>(&call("Auth/Change", &format!("set_role{{name:'reader' {}}}", role(ALL & !READ))))
            .await;
        leader.expect::<()>(&call("Kv/Txn", &later_writes(&word))).await;
        let catch_up = async {
            // It shares its connection with the reads, so they have arrived when it is answered.
            lagging.expect::<()>(&call("Kv/Get", "key:'any' serializable:true")).await;
            proxy.set_stalled(false);
        };
        tokio::join!(biased; join_all(group.iter().map(|case| check(case, &word))), catch_up);
    }
}
