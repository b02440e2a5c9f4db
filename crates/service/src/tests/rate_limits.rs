//! Which requests a rate limit refuses. The clock is paused, so no bucket refills by itself.

use lograft_kv::{LimitedClient, RateLimit};

use super::*;

/// Both users may send one request and write one byte per second.
async fn limited() -> Fixture {
    let fixture = Fixture::with_auth().await;
    let root = fixture.context("root").await;
    for user in ["root", "ann"] {
        let limit =
            RateLimit { client: LimitedClient::User(user.to_owned()), requests_per_s: 1, bytes_per_s: 1 };
        fixture.service.change_auth(&root, AccessChange::SetRateLimit(limit)).await.unwrap();
    }
    assert!(fixture.service.rate_limiter().has_limits());
    fixture
}

#[tokio::test(start_paused = true)]
async fn each_metering_admits_its_share_of_a_flood_and_only_operators_are_exempt() {
    for (user, metering, expected) in [
        ("ann", Metering::Exempt, 100),
        ("root", Metering::ExemptForOperators, 100),
        ("ann", Metering::ExemptForOperators, 1),
        ("root", Metering::Request, 1),
        ("ann", Metering::Release, 34),
        ("ann", Metering::Write, 1),
        ("ann", Metering::MultiWrite, 1),
    ] {
        let fixture = limited().await;
        let mut context = fixture.context(user).await;
        let accepted = (0..100).filter(|_| fixture.service.check_rate(&mut context, metering).is_ok());
        assert_eq!(accepted.count(), expected, "{user} {metering:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_request_that_loses_its_exemption_counts_once() {
    let fixture = limited().await;
    let service = &fixture.service;
    let mut ann = fixture.context("ann").await;
    let mut root = fixture.context("root").await;
    for context in [&mut ann, &mut root] {
        service.check_rate(context, Metering::ExemptForOperators).unwrap();
        service.check_operator_rate(context).await.unwrap();
    }
    let begun = Instant::now();
    assert_eq!(service.check_operator_rate(&root).await.unwrap_err().reason, Reason::RateLimited);
    assert!(Instant::now() > begun, "the refusal is delayed");
}

#[tokio::test(start_paused = true)]
async fn a_debt_refuses_writes_except_those_of_a_request_that_has_begun() {
    let write = Command::Set { key: "k".into(), value: vec![0; 99].into(), if_mod_revision: None };
    for (metering, continues, debt_s) in [(Metering::Write, false, 100), (Metering::MultiWrite, true, 200)] {
        let fixture = limited().await;
        let service = &fixture.service;
        let mut context = fixture.context("ann").await;
        context.metering = metering;
        service.charge_write(&context, &write).unwrap();
        assert_eq!(service.charge_write(&context, &write).is_ok(), continues);
        assert_eq!(service.write_debt(&context).as_secs(), debt_s);
        service.check_rate(&mut context, metering).unwrap_err();
        service.check_rate(&mut context, Metering::Request).unwrap();
    }
}

#[tokio::test(start_paused = true)]
async fn a_refusal_is_delayed_but_precedes_the_deadline() {
    let fixture = limited().await;
    let mut context = fixture.context("ann").await;
    context.deadline = Instant::now() + Duration::from_millis(100);
    fixture.service.check_rate(&mut context, Metering::Request).unwrap();
    let refusal = fixture.service.check_rate(&mut context, Metering::Request).unwrap_err();
    assert_eq!(refusal.send_at - Instant::now(), Duration::from_millis(50));
    assert!(refusal.reservation.is_some());
}

#[tokio::test(start_paused = true)]
async fn requests_on_a_stream_wait_for_their_turns_even_if_it_is_older_than_auth() {
    let fixture = limited().await;
    let mut context = fixture.context("ann").await;
    context.admitted_user = None;
    let begun = Instant::now();
    join_all((0..4).map(|_| fixture.service.await_rate(&context))).await;
    assert_eq!(begun.elapsed().as_secs_f64().round() as u64, 3);
}

#[tokio::test(start_paused = true)]
async fn the_addresses_of_an_ipv6_network_share_a_limit() {
    let fixture = limited().await;
    let client = LimitedClient::Address("2001:db8::".parse().unwrap());
    let change = AccessChange::SetRateLimit(RateLimit { client, requests_per_s: 1, bytes_per_s: 0 });
    let root = fixture.context("root").await;
    fixture.service.change_auth(&root, change).await.unwrap();
    fixture.service.change_auth(&root, AccessChange::Disable).await.unwrap();
    for (address, is_accepted) in [("2001:db8::1", true), ("2001:db8::2", false), ("2001:db8:0:1::1", true)] {
        let mut context = fixture.admit(Remote { address: address.parse().ok(), ..Remote::default() }).await;
        let result = fixture.service.check_rate(&mut context, Metering::Request);
        assert_eq!(result.is_ok(), is_accepted, "{address}");
    }
}
