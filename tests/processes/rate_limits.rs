//! `lograft limit`, and how the client reacts to a rate limit.

use lograft_harness::process::{Cluster, run};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_rate_limit_survives_a_restart_and_the_client_waits_for_the_retry_delay() {
    let mut cluster = Cluster::start(1).await;
    cluster.leader().await;
    let endpoint = cluster.nodes[0].endpoint();
    let lograft = |line: &str| {
        run(&format!("{line} --command-timeout 60s --endpoints {endpoint}").split(' ').collect::<Vec<_>>())
    };
    let ok = |line: &str| {
        let (code, stdout, stderr) = lograft(line);
        assert_eq!(code, 0, "{line:.50}: {stderr}");
        stdout
    };
    ok("limit set --address 127.0.0.1 --bytes 100");
    ok("snapshot");
    let node = &mut cluster.nodes[0];
    node.kill();
    node.start();
    node.eventually_status().await;
    assert!(ok("limit list").contains("address 127.0.0.1"));

    // The first write leaves a debt of a second, and the second one of more than the timeout.
    let series = r#"lograft_rate_limited_total{client="address 127.0.0.1"}"#;
    ok(&format!("set k {}", "v".repeat(200)));
    ok(&format!("set k {}", "v".repeat(100_000)));
    let (code, _, stderr) = lograft("set k v");
    assert!(code != 0 && stderr.contains("rate limit of 100 written bytes per second"), "{stderr}");
    assert!((1.0..=2.0).contains(&node.metric(series).await));
    assert_eq!(node.http("PUT", "/v1/kv/k", "v").await.0, 429);
    assert_eq!(node.http("POST", "/v3/kv/put", r#"{"key":"aw=="}"#).await.0, 429);
    assert!(ok("top").starts_with("REFUSED"));

    ok("limit remove --address 127.0.0.1");
    ok("set k v");
    assert_eq!(ok("limit list"), "");

    ok("user set batch");
    for (flags, text) in
        [("--bytes 1", "inactive"), ("--requests 0", "positive"), ("-w simple", "or --bytes")]
    {
        let (_, _, stderr) = lograft(&format!("limit set --user batch {flags}"));
        assert!(stderr.contains(text), "{flags}: {stderr}");
    }
}
