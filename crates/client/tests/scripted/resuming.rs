//! Tests of reads and undos that continue after their node has lagged or failed.

use lograft_client::{Outcome, Reason, v1};
use lograft_node::config::limits::Limits;
use lograft_node::{ClientRequest, Consistency, RequestError};
use lograft_server::scripted_node::Port;

use super::setup::{connect, soon};

#[tokio::test]
async fn a_serializable_page_from_a_revision_that_the_node_lacks_is_read_again_as_linearizable() {
    let port = Port::open(Limits::default()).await;
    let mut list = v1::ListRequest { revision: 2, serializable: true, ..Default::default() };
    let error = connect(port.address).raw().list_page(&mut list).await.unwrap_err();
    assert_eq!(error.reason(), Some(Reason::FutureRevision));
    let seen: Vec<_> = port.script.seen().into_iter().map(|(request, _)| request).collect();
    let expected = [Consistency::Serializable, Consistency::Linearizable];
    assert_eq!(seen, expected.map(|consistency| ClientRequest::View { consistency }));
}

#[tokio::test]
async fn an_undo_resumes_only_after_a_transient_failure() {
    for (failure, resumes) in [
        (RequestError::ShuttingDown, true),
        (RequestError::UnknownOutcome { reason: "the leader was lost".to_owned() }, true),
        (RequestError::Overloaded { what: "max-pending-requests", limit: 1 }, true),
        (RequestError::DiskFull { node: "n1".to_owned() }, false),
    ] {
        let port = Port::open(Limits::default()).await;
        let client = connect(port.address);
        client.set("k", "v").await.unwrap();
        port.script.clear_seen();
        port.script.hold_writes();
        let mut undo = client.raw().undo(v1::UndoRequest { revision: 2, ..Default::default() });
        assert_eq!(undo.next().await.unwrap().unwrap().total_keys, 1);
        soon(async {
            while !port.script.seen().iter().any(|(request, _)| matches!(request, ClientRequest::Write(_))) {
                tokio::task::yield_now().await;
            }
        })
        .await;
        port.script.fail_with(failure.clone());
        port.script.release();
        port.script.recover();

        let keys = soon(async {
            let mut keys = 0;
            while let Some(response) = undo.next().await.map_err(|error| error.outcome())? {
                keys += response.keys.len();
            }
            Ok(keys)
        });
        assert_eq!(keys.await, if resumes { Ok(1) } else { Err(Outcome::NotApplied) }, "{failure}");
        assert_eq!(client.get("k").await.unwrap().is_none(), resumes);
    }
}
