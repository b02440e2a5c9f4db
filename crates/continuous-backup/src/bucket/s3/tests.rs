//! The quirks of S3 servers, against one that has a single response.

use std::time::Duration;

use object_store::RetryConfig;
use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader};
use tokio::net::TcpListener;

use super::*;

/// A bucket whose server answers one request. `head` is the status, and any further headers.
async fn responding(head: &str, body: &str) -> S3 {
    let response = format!("HTTP/1.1 {head}\r\ncontent-length: {}\r\n\r\n{body}", body.len());
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let endpoint = format!("http://{}", listener.local_addr().unwrap());
    tokio::spawn(async move {
        let mut lines = BufReader::new(listener.accept().await.unwrap().0).lines();
        while lines.next_line().await.unwrap().is_some_and(|line| !line.is_empty()) {}
        lines.into_inner().write_all(response.as_bytes()).await.unwrap();
    });

    let http = Http::new(Retries::new(None)).unwrap();
    let builder = AmazonS3Builder::new()
        .with_endpoint(endpoint)
        .with_allow_http(true)
        .with_bucket_name("bucket")
        .with_access_key_id("test-id")
        .with_secret_access_key("test-key")
        .with_disable_bulk_delete(true)
        .with_retry(RetryConfig { max_retries: 0, ..Default::default() })
        .with_http_connector(http.clone());
    S3 { client: builder.build().unwrap(), prefix: Path::default(), http }
}

#[tokio::test]
async fn a_listing_that_is_cut_without_a_continuation_token_fails() {
    for is_cut in [false, true] {
        let listing = format!("<ListBucketResult><IsTruncated>{is_cut}</IsTruncated></ListBucketResult>");
        let listed = responding("200 OK", &listing).await.list("series".to_owned(), String::new()).await;
        let names_cause = listed.err().map(|error| error.to_string().contains("ListObjectsV2"));
        assert_eq!(names_cause, is_cut.then_some(true));
    }
}

#[tokio::test]
async fn a_missing_object_counts_as_deleted_but_a_missing_bucket_does_not() {
    for (code, is_deleted) in [("NoSuchKey", true), ("NoSuchBucket", false)] {
        let bucket = responding("404 Not Found", &format!("<Error><Code>{code}</Code></Error>")).await;
        assert_eq!(bucket.delete("object".to_owned()).await.is_ok(), is_deleted, "{code}");
    }
}

#[tokio::test]
async fn a_version_id_shows_that_the_bucket_keeps_versions() {
    for (id, keeps_versions) in [("null", false), ("3HL4", true)] {
        let bucket = responding(&format!("200 OK\r\nx-amz-version-id: {id}"), "").await;
        bucket.delete("object".to_owned()).await.unwrap();
        assert_eq!(bucket.keeps_versions(), keeps_versions, "{id}");
    }
}

#[test]
fn a_command_retries_for_minutes_once_the_server_has_answered() {
    let command = Retries::new(Some(|_| {}));
    assert_eq!(command.config().retry_timeout, Duration::from_mins(5));
    assert!(command.config().max_retries > 1000 && Retries::new(None).config().max_retries < 5);
    assert_eq!([command.allows_retry("refused"), command.allows_retry("refused")], [true, false]);
    command.answered();
    assert!(command.allows_retry("refused"));
}
