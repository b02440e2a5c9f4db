//! The faults and variants of real S3 servers, on a small server in memory.

use std::sync::{Arc, Mutex};

use axum::Router;
use axum::body::Bytes;
use axum::extract::Query;
use axum::http::{Method, StatusCode, Uri};
use lograft_harness::process::command;
use tokio::net::TcpListener;

use super::*;

const URL: &str = "s3://bucket/prod";

#[derive(Default)]
struct State {
    objects: BTreeMap<String, Bytes>,
    /// How many requests are still to be refused with `SlowDown`.
    refusals: u32,
    cuts_listings: bool,
    deletes: u32,
}

impl State {
    fn serve(
        &mut self,
        method: &Method,
        key: &str,
        query: &BTreeMap<String, String>,
        body: Bytes,
    ) -> (u16, Bytes) {
        if self.refusals > 0 {
            self.refusals -= 1;
            return (503, "<Error><Code>SlowDown</Code></Error>".into());
        }
        match *method {
            Method::PUT => {
                self.objects.insert(key.to_owned(), body);
                (200, Bytes::new())
            }
            // As if the response to a first attempt had been lost.
            Method::DELETE => {
                self.objects.remove(key);
                self.deletes += u32::from(key.contains("/parts/"));
                (404, "<Error><Code>NoSuchKey</Code></Error>".into())
            }
            _ if key.is_empty() => (200, self.list(query).into()),
            _ => self.objects.get(key).map_or((404, Bytes::new()), |data| (200, data.clone())),
        }
    }

    fn list(&self, query: &BTreeMap<String, String>) -> String {
        let prefix = &query["prefix"];
        let mut items = Vec::new();
        for (key, data) in self.objects.range(query.get("start-after").cloned().unwrap_or_default()..) {
            let Some(rest) = key.strip_prefix(prefix) else { continue };
            items.push(match rest.split_once('/') {
                Some((dir, _)) => format!("<CommonPrefixes><Prefix>{prefix}{dir}/</Prefix></CommonPrefixes>"),
                None => {
                    let date = "<LastModified>2100-01-01T00:00:00Z</LastModified>";
                    let date =
                        if key.contains("/checks/") { date.to_owned() } else { date.replace("2100", "2000") };
                    format!("<Contents><Key>{key}</Key><Size>{}</Size>{date}</Contents>", data.len())
                }
            });
        }
        items.dedup();
        let is_cut = self.cuts_listings && items.len() > 1;
        items.truncate(if is_cut { 1 } else { usize::MAX });
        format!("<ListBucketResult><IsTruncated>{is_cut}</IsTruncated>{}</ListBucketResult>", items.concat())
    }
}

/// Starts a versioned bucket. Returns its state, and the variables that lead to it.
async fn bucket() -> (Arc<Mutex<State>>, Vec<(&'static str, String)>) {
    let state = Arc::new(Mutex::new(State::default()));
    let shared = Arc::clone(&state);
    let serve =
        async move |method: Method, uri: Uri, Query(query): Query<BTreeMap<String, String>>, body: Bytes| {
            let key = uri.path().trim_start_matches("/bucket").trim_start_matches('/');
            let (status, body) = shared.lock().unwrap().serve(&method, key, &query, body);
            let headers = [
                ("etag", "\"1\""),
                ("last-modified", "Sat, 01 Jan 2000 00:00:00 GMT"),
                ("x-amz-version-id", "1"),
            ];
            (StatusCode::from_u16(status).unwrap(), headers, body)
        };
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let endpoint = format!("http://{}", listener.local_addr().unwrap());
    tokio::spawn(axum::serve(listener, Router::new().fallback(serve)).into_future());
    let keys = ["AWS_ACCESS_KEY_ID", "AWS_SECRET_ACCESS_KEY"].map(|name| (name, "credential".to_owned()));
    (state, [("AWS_ENDPOINT_URL", endpoint)].into_iter().chain(keys).collect())
}

async fn node_with_backup(variables: &[(&str, String)], flags: &[(&str, &str)]) -> Cluster {
    let mut cluster = Cluster::new(1);
    let node = &mut cluster.nodes[0];
    node.add_flags(&[&[("backup-url", URL)], flags].concat());
    let mut serve = command();
    serve.args(node.arguments()).envs(variables.iter().cloned());
    node.start_as(serve);
    cluster.ready().await;
    cluster
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_command_outlasts_throttling_but_trusts_no_cut_listing() {
    let (state, variables) = bucket().await;
    let mut cluster = node_with_backup(&variables, &[]).await;
    for value in ["1", "2", "3"] {
        backed_up(&cluster.nodes[0], "a", value).await;
    }
    cluster.nodes[0].kill();
    let verify = || {
        let output = command().args(["verify", URL]).envs(variables.iter().cloned()).output().unwrap();
        (output.status.success(), String::from_utf8(output.stderr).unwrap())
    };

    state.lock().unwrap().refusals = 4;
    let (is_intact, errors) = verify();
    assert!(is_intact && errors.contains("SlowDown; retrying"), "{errors}");

    state.lock().unwrap().cuts_listings = true;
    let (is_intact, errors) = verify();
    assert!(!is_intact && errors.contains("ListObjectsV2") && !errors.contains("retrying"), "{errors}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_missing_object_counts_as_deleted_and_doctor_reports_versioning() {
    let (state, variables) = bucket().await;
    let cluster = node_with_backup(&variables, &[("backup-retention", "1s")]).await;
    let node = &cluster.nodes[0];
    until("two snapshots expire", async || {
        backed_up(node, "a", "v").await;
        assert_eq!(backup_status(node).await.error, "");
        state.lock().unwrap().deletes >= 2
    })
    .await;
    let findings = node.doctor().1;
    assert!(findings.contains("the bucket is versioned"), "{findings}");
}
