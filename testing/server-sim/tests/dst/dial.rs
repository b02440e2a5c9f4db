//! The dialer of peers and clients, on a scripted network and a simulated clock.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::future::{pending, ready};
use std::io::{self, ErrorKind};
use std::net::SocketAddr;
use std::pin::{Pin, pin};
use std::rc::Rc;
use std::task::{Context, Poll};
use std::time::Duration;

use futures_util::FutureExt;
use futures_util::future::{BoxFuture, select};
use lograft_net::{Accept, Connection, Network, Resolver, Stream, simulate};
use lograft_server_sim::simulation::Simulation;
use lograft_server_sim::trace::{Lines, Trace};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::time::{Instant, sleep, timeout};

/// Enough turns of the runtime for any chain of timers that are due in the same millisecond.
const TURNS_PER_STEP: u32 = 8;

const TCP_TIMEOUT: Duration = Duration::from_secs(5);
const SLOW_DNS: Duration = Duration::from_secs(4);

const A: &str = "10.0.0.1:1";
const B: &str = "10.0.0.2:1";
const V6: &str = "[fd00::1]:1";
/// Accepts connections, but never completes a handshake.
const FROZEN: &str = "10.0.0.9:1";

#[derive(Default)]
struct Script {
    /// The addresses that the name resolves to. If empty, lookups fail.
    addresses: RefCell<Vec<&'static str>>,
    dns_delay: Cell<Duration>,
    lookups: Cell<u32>,
    /// Whether each host accepts or refuses. Packets to other addresses are dropped.
    hosts: RefCell<BTreeMap<&'static str, bool>>,
    round_trip: Cell<Duration>,
    resolver: Resolver,
}

impl Script {
    fn install(addresses: &[&'static str], hosts: &[(&'static str, bool)]) -> Rc<Self> {
        let script = Rc::new(Self::default());
        script.addresses.replace(addresses.to_vec());
        script.hosts.replace(hosts.iter().copied().collect());
        simulate(Rc::clone(&script) as Rc<dyn Network>);
        script
    }

    /// Dials. Returns the address reached or the error, and the elapsed milliseconds.
    async fn dial(&self) -> (String, u128) {
        let started = Instant::now();
        let handshake = |stream: Stream| match stream.peer_addr().unwrap().to_string() {
            address if address == FROZEN => pending().boxed(),
            address => ready(Ok(address)).boxed(),
        };
        let dialed = async { self.resolver.resolve("name:1").await?.connect(TCP_TIMEOUT, handshake).await };
        (dialed.await.unwrap_or_else(|error| error.to_string()), started.elapsed().as_millis())
    }

    /// Dials, and makes a change after `ms`.
    async fn dial_during(&self, ms: u64, change: impl FnOnce()) -> (String, u128) {
        tokio::join!(self.dial(), sleep(Duration::from_millis(ms)).map(|()| change())).0
    }
}

impl Network for Script {
    fn lookup(&self, _authority: &str) -> BoxFuture<'static, io::Result<Vec<SocketAddr>>> {
        self.lookups.set(self.lookups.get() + 1);
        let addresses = self.addresses.borrow().iter().map(|address| address.parse().unwrap()).collect();
        sleep(self.dns_delay.get()).map(|()| Ok(addresses)).boxed()
    }

    fn connect(&self, address: SocketAddr) -> BoxFuture<'static, io::Result<Stream>> {
        let result: io::Result<Stream> = match self.hosts.borrow().get(address.to_string().as_str()) {
            Some(true) => Ok(Box::new(Socket(address))),
            Some(false) => Err(ErrorKind::ConnectionRefused.into()),
            None => return pending().boxed(),
        };
        sleep(self.round_trip.get()).map(|()| result).boxed()
    }

    fn bind(&self, _address: SocketAddr) -> io::Result<Box<dyn Accept>> {
        Err(ErrorKind::Unsupported.into())
    }
}

/// A connection that carries no data.
struct Socket(SocketAddr);

impl Connection for Socket {
    fn peer_addr(&self) -> io::Result<SocketAddr> {
        Ok(self.0)
    }

    fn poll_peek(&mut self, _: &mut Context<'_>, _: &mut ReadBuf<'_>) -> Poll<io::Result<usize>> {
        Poll::Pending
    }
}

impl AsyncRead for Socket {
    fn poll_read(self: Pin<&mut Self>, _: &mut Context<'_>, _: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        Poll::Pending
    }
}

impl AsyncWrite for Socket {
    fn poll_write(self: Pin<&mut Self>, _: &mut Context<'_>, _: &[u8]) -> Poll<io::Result<usize>> {
        Poll::Pending
    }

    fn poll_flush(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Pending
    }

    fn poll_shutdown(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Pending
    }
}

/// Runs a test on a thread of its own, whose clock is simulated.
fn run(test: impl AsyncFnOnce() + Send + 'static) {
    let simulated = || {
        let mut simulation = Simulation::new(0, Trace::new(Lines::default()));
        let clock = async {
            loop {
                for _ in 0..TURNS_PER_STEP {
                    tokio::task::yield_now().await;
                }
                simulation.step();
            }
        };
        let runtime = tokio::runtime::Builder::new_current_thread().enable_time().build().unwrap();
        runtime.block_on(select(pin!(test()), pin!(clock)));
    };
    std::thread::Builder::new().spawn(simulated).unwrap().join().unwrap();
}

#[test]
fn the_next_address_is_tried_after_a_delay_or_a_failure() {
    run(async || {
        for (first, ms) in [(A, 250), (FROZEN, 250), (V6, 0)] {
            let script = Script::install(&[first, B], &[(FROZEN, true), (V6, false), (B, true)]);
            assert_eq!(script.dial().await, (B.into(), ms), "after {first}");
        }
    });
}

#[test]
fn address_families_alternate() {
    run(async || {
        let script = Script::install(&[V6, "[fd00::2]:1", "[fd00::3]:1", A], &[(A, true)]);
        assert_eq!(script.dial().await, (A.into(), 250));
    });
}

#[test]
fn each_stage_reports_its_own_failure() {
    run(async || {
        assert_eq!(Script::install(&[A], &[(A, false)]).dial().await, ("connection refused".into(), 0));
        assert_eq!(Script::install(&[A], &[]).dial().await, ("no connection within 5s".into(), 5_000));
        let script = Script::install(&[], &[]);
        assert_eq!(script.dial().await, ("cannot resolve name:1: the name has no addresses".into(), 0));
        script.dns_delay.set(Duration::from_secs(100));
        assert_eq!(script.dial().await, ("cannot resolve name:1: no DNS response within 30s".into(), 30_000));
    });
}

#[test]
fn a_slow_lookup_leaves_tcp_its_whole_timeout() {
    run(async || {
        let script = Script::install(&[A], &[(A, true)]);
        script.dns_delay.set(SLOW_DNS);
        script.round_trip.set(Duration::from_secs(3));
        assert_eq!(script.dial().await, (A.into(), 7_000));
    });
}

#[test]
fn the_end_of_a_partition_is_noticed_within_the_redial_interval() {
    run(async || {
        let script = Script::install(&[A], &[]);
        let heal = || script.hosts.borrow_mut().extend([(A, true)]);
        assert_eq!(script.dial_during(3_100, heal).await, (A.into(), 3_500));
    });
}

#[test]
fn the_last_good_addresses_are_used_while_dns_fails_or_is_slow() {
    run(async || {
        let script = Script::install(&[A], &[(A, true)]);
        script.dial().await;
        script.addresses.take();
        assert_eq!(script.dial().await, (A.into(), 0));
        script.dns_delay.set(SLOW_DNS);
        assert_eq!(script.dial().await, (A.into(), 250));
        assert_eq!(script.dial().await, (A.into(), 0), "the lookup in flight is known to be slow");
    });
}

#[test]
fn a_name_that_has_moved_is_followed() {
    run(async || {
        let script = Script::install(&[A], &[(A, true), (B, true)]);
        script.dial().await;
        script.addresses.replace(vec![B]);
        assert_eq!(script.dial().await, (B.into(), 0), "although the old address still accepts");

        script.hosts.borrow_mut().remove(B);
        let moves = || drop(script.addresses.replace(vec![A]));
        assert_eq!(script.dial_during(1_100, moves).await, (A.into(), 1_500), "during a dial");

        script.hosts.replace([(A, false), (B, true)].into());
        script.addresses.replace(vec![B]);
        script.dns_delay.set(SLOW_DNS);
        assert_eq!(script.dial().await, (B.into(), 4_000), "although the stale address refuses first");
    });
}

#[test]
fn dials_that_time_out_share_one_lookup_and_then_use_its_result() {
    run(async || {
        let script = Script::install(&[A], &[(A, true)]);
        script.dns_delay.set(SLOW_DNS);
        for _ in 0..3 {
            timeout(Duration::from_secs(1), script.dial()).await.unwrap_err();
        }
        assert_eq!(script.lookups.get(), 1);
        sleep(SLOW_DNS).await;
        assert_eq!(script.dial().await, (A.into(), 250));
    });
}

#[test]
fn lookups_in_flight_are_bounded() {
    run(async || {
        let script = Script::install(&[A], &[(A, true)]);
        script.dns_delay.set(SLOW_DNS);
        (0..1_000)
            .for_each(|number| drop(script.resolver.resolve(&format!("name{number}:1")).now_or_never()));
        assert_eq!(script.lookups.get(), 128);
        sleep(SLOW_DNS).await;
        assert_eq!(script.dial().await, (A.into(), 4_000), "a finished lookup is evicted");
    });
}
