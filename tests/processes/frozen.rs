//! A node that hangs, as SIGSTOP makes it: the command line moves on to the next endpoint.

use crate::support::{Cluster, run};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_frozen_first_endpoint_holds_nothing_up_and_gets_no_write() {
    let cluster = Cluster::start(3).await;
    cluster.nodes[0].set("k", "v").await.expect("acknowledged");
    cluster.nodes[0].freeze();
    // The others need a leader, and n1 may have been it. From here on only the frozen endpoint can hold anything up.
    cluster.nodes[1].eventually_sets("k", "w").await;
    let address = |index: usize| format!("127.0.0.1:{}", cluster.nodes[index].client_port);
    let all = [address(0), address(1), address(2)].join(",");
    // A dial timeout that would use up all the time: the next endpoint must not wait for it.
    let long_timeouts = ["--endpoints", &all, "--command-timeout", "30s", "--dial-timeout", "30s"];
    let (code, output, errors) = run(&[&["get", "k"], &long_timeouts[..]].concat());
    assert_eq!((code, output.as_str()), (0, "k\nw\n"), "{errors}");
    let (code, output, errors) = run(&[&["set", "k", "x"], &long_timeouts[..]].concat());
    assert_eq!((code, output.as_str()), (0, "OK\n"), "{errors}");

    // As the only endpoint, it is named with what went wrong. Nothing was sent, so the exit code is that for no
    // connection.
    for args in [&["get", "k"][..], &["set", "k", "y"]] {
        let (code, _, errors) =
            run(&[args, &["--endpoints", &address(0), "--dial-timeout", "200ms"]].concat());
        let expected = format!(
            "lograft: cannot connect: {}: connected, but nothing was answered within 200ms\n",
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
    // Two fifths of it are needed. Without the failure detector, no follower would have asked for a vote yet.
    assert!(frozen_at.elapsed().as_secs() < 7, "{}", followers[0].log_tail());
    cluster.nodes[leader].thaw();
    cluster.nodes[leader].eventually_gets("k", |value| value == Some("v")).await;
}
