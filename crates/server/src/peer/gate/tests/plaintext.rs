//! A caller that has skipped the dialback, on a peer port without TLS.

use super::*;

const AUTH_ENABLED_AT: LogIndex = LogIndex::new(3);

#[tokio::test]
async fn with_auth_enabled_an_unauthenticated_caller_can_only_ask_to_join() {
    let peer_urls = vec!["http://localhost:1".to_owned()];
    let announce =
        v1::JoinRequest { name: "n2".to_owned(), peer_urls, protocol: PROTOCOL, ..Default::default() };
    let mut calls: Vec<_> =
        requests().into_iter().map(|(method, request)| (method, request, method == "Join")).collect();
    calls.extend(REPAIR_METHODS.map(|method| (method, fetch_request(), false)));
    calls.push(("Join", announce.encode_to_vec(), false));

    for (method, request, is_public) in calls {
        for required_at in [LogIndex::ZERO, AUTH_ENABLED_AT] {
            let mut node = Node::serve(false).await;
            node.actor.auth_required_at.send_replace(required_at);
            let code = match node.call("plaintext", method, framed(&request)).await {
                Outcome::Served => Code::Ok,
                Outcome::Refused(status) => status.code(),
            };
            let expected =
                if is_public || required_at == LogIndex::ZERO { Code::Ok } else { Code::Unauthenticated };
            assert_eq!(code, expected, "{method}, required at {required_at}");
        }
    }
}

#[tokio::test]
async fn with_auth_enabled_a_repairing_node_gives_an_unauthenticated_caller_no_data() {
    for (required_at, expected) in [(LogIndex::ZERO, None), (AUTH_ENABLED_AT, Some(Code::Unauthenticated))] {
        let dir = tempfile::tempdir().unwrap();
        let port = PeerPort::serve(repairing_node(dir.path(), required_at).await, false).await;
        for method in REPAIR_METHODS {
            let response = port.call("plaintext", method, framed(&fetch_request()).into()).await;
            assert_eq!(response.err().map(|status| status.code()), expected, "{method}");
        }
    }
}

#[tokio::test]
async fn a_stream_that_was_opened_earlier_is_refused_once_auth_is_enabled() {
    for (method, request) in
        requests().into_iter().filter(|(method, _)| ["AppendEntries", "Forward"].contains(method))
    {
        let mut node = Node::serve(false).await;
        let (messages, body) = mpsc::channel::<Result<_, Infallible>>(1);
        let body = axum::body::Body::from_stream(ReceiverStream::new(body));
        let mut call = node.port.call("plaintext", method, body).boxed();
        messages.send(Ok(framed(&request))).await.unwrap();

        // The actor never responds, so only a refusal completes the call.
        let mut forwards = Vec::new();
        let mut streams = Vec::new();
        let mut served = 0;
        while served < 2 {
            tokio::select! {
                biased;
                Some(forward) = node.mailbox.recv() => forwards.push(forward),
                Some(event) = node.lane.recv() => match event {
                    PeerEvent::StreamOpened { stream, .. } => {
                        streams.push(stream);
                        continue;
                    }
                    PeerEvent::Event(Event::Refused) | PeerEvent::StreamEnded { .. } => continue,
                    _ => {}
                },
                _ = &mut call => break,
            }
            served += 1;
            node.actor.auth_required_at.send_replace(AUTH_ENABLED_AT);
            messages.send(Ok(framed(&request))).await.unwrap();
        }
        assert_eq!(served, 1, "{method}");
    }
}
