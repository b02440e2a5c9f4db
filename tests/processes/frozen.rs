//! A node frozen by SIGSTOP: the command line fails over to the next endpoint, and a frozen leader is replaced.

use lograft_harness::process::{Cluster, run};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_frozen_first_endpoint_holds_nothing_up_and_gets_no_write() {
    let cluster = Cluster::start(3).await;
    cluster.nodes[0].set("k", "v").await.expect("the write is acknowledged");
    cluster.nodes[0].freeze();
    // n1 may have been the leader, so wait for a new one. After that, only the frozen endpoint can cause a delay.
    cluster.nodes[1].eventually_sets("k", "w").await;
    let address = |index: usize| cluster.nodes[index].endpoint();
    let all = [address(0), address(1), address(2)].join(",");
    // The dial timeout equals the command timeout, so the client must try the next endpoint without waiting for it.
    let long_timeouts = ["--endpoints", &all, "--command-timeout", "30s", "--dial-timeout", "30s"];
    let (code, output, errors) = run(&[&["get", "k"], &long_timeouts[..]].concat());
    assert_eq!((code, output.as_str()), (0, "k\nw\n"), "{errors}");
    let (code, output, errors) = run(&[&["set", "k", "x"], &long_timeouts[..]].concat());
    assert_eq!((code, output.as_str()), (0, "OK\n"), "{errors}");

    // If the frozen node is the only endpoint, the error names it. No request was sent, so the exit code is 2 (bad
    // connection).
    for args in [&["get", "k"][..], &["set", "k", "y"]] {
        let (code, _, errors) =
            run(&[args, &["--endpoints", &address(0), "--dial-timeout", "200ms"]].concat());
        let expected = format!(
            "lograft: cannot connect: {}: connected, but the node sent no response within 200ms\n",
            address(0)
        );
        assert_eq!((code, errors), (2, expected));
    }
    cluster.nodes[0].thaw();
    cluster.nodes[0].eventually_gets("k", |value| value == Some("x")).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_frozen_leader_is_replaced_before_any_election_timeout() {
    let mut cluster = Cluster::new(3);
    for node in &mut cluster.nodes {
        node.flags.push("--election-timeout=8s".to_owned());
        node.start();
    }
    let leader = cluster.leader().await;
    let followers = [1, 2].map(|next| &cluster.nodes[(leader + next) % 3]);
    for follower in followers {
        follower.eventually_sets("k", "u").await;
    }
    cluster.nodes[leader].freeze();
    let frozen_at = tokio::time::Instant::now();
    for follower in followers {
        follower.eventually_sets("k", "v").await;
    }
    // Failover takes two fifths of the election timeout. Without the failure detector, no follower would have
    // campaigned yet.
    assert!(frozen_at.elapsed().as_secs() < 7, "{}", followers[0].log_tail());
    cluster.nodes[leader].thaw();
    cluster.nodes[leader].eventually_gets("k", |value| value == Some("v")).await;
}
