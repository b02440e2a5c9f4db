use std::os::unix::net::UnixStream;

use super::super::watchdog;
use super::*;
use crate::Node;

const SECOND: Duration = Duration::from_secs(1);
const HOUR: Duration = Duration::from_secs(3600);

#[test]
fn a_command_is_killed_before_its_lease_can_expire() {
    for (ttl_s, term_ms, grace_s) in [(10, 7500, 2), (25, 18_750, 5), (100, 90_000, 5)] {
        let schedule = Schedule { ttl: ttl_s * SECOND };
        let term = Duration::from_millis(term_ms);
        let before = uptime();
        let deadline = schedule.deadline(Instant::now() + schedule.ttl);
        let after = uptime();

        assert!((before + term - (after - before)..=after + term).contains(&deadline.at), "{schedule:?}");
        assert_eq!(deadline.grace, grace_s * SECOND);
        assert!(
            term - schedule.renewal_interval() >= schedule.ttl * 2 / 3,
            "the outage that a command outlasts"
        );
    }
}

#[tokio::test]
async fn a_revocation_leaves_a_command_250_ms_and_fails_the_release() {
    let node = Node::temporary().await.unwrap();
    let client = node.client();
    let lock = client.lock("job").ttl(HOUR).await.unwrap();
    let (ours, theirs) = UnixStream::pair().unwrap();
    let (orders, _reports) = watchdog::split(ours).unwrap();
    let (_, mut received) = watchdog::split(theirs).unwrap();

    let revoke = async {
        assert!(matches!(received.next().await, Some(Order::Extend(_))));
        client.raw().revoke(lock.lease().id()).await.unwrap();
        timeout(60 * SECOND, received.next::<Order>()).await
    };
    let order = tokio::select! {
        never = follow_lease(&lock, Schedule { ttl: HOUR }, &orders) => match never {},
        order = revoke => order,
    };
    assert!(matches!(order, Ok(Some(Order::Expire(grace))) if grace == SECOND / 4), "{order:?}");
    assert_eq!(release(lock).await.map_err(|failure| failure.code), Err(Code::Error));
}
