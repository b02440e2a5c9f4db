//! Tests of the stream of a backup.

use lograft_node::config::limits::Limits;
use lograft_server::scripted_node::{Port, store};
use tokio::io::{AsyncReadExt, copy};
use tokio::net::{TcpListener, TcpStream};

use super::setup::connect;

#[tokio::test]
async fn a_backup_that_loses_its_connection_names_the_node() {
    let port = Port::open(Limits::default()).await;
    port.script.exports(store(400, 4 << 10));
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap();
    let relay = async {
        let (mut requests, mut to_client) = listener.accept().await.unwrap().0.into_split();
        let (responses, mut to_node) = TcpStream::connect(port.address).await.unwrap().into_split();
        let mut first_responses = responses.take(512 << 10);
        tokio::select! {
            _ = copy(&mut requests, &mut to_node) => panic!("the client should stay connected"),
            copied = copy(&mut first_responses, &mut to_client) => copied.unwrap(),
        };
        drop(to_client);
        // Closing a socket with unread requests would discard the responses that are still in transit.
        let _ = copy(&mut requests, &mut tokio::io::sink()).await;
    };
    let download = async {
        let client = connect(address);
        let mut chunks = client.raw().backup(false).await.unwrap();
        loop {
            match chunks.next().await {
                Ok(chunk) => assert!(chunk.is_some()),
                Err(error) => break error.to_string(),
            }
        }
    };

    let ((), error) = tokio::join!(relay, download);
    assert!(error.starts_with(&format!("backup interrupted: lost the connection to {address}")), "{error}");
}
