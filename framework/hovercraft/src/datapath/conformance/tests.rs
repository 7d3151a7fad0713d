//! Checks that the suite passes the built-in datapaths, and catches injected bugs.

use std::io;
use std::net::UdpSocket;
use std::sync::Arc;

use prerequisites::{holds, require};
use r2p2::{Address, Instant};
use r2p2_udp::*;

use super::fixture::{FIRST_SOCKET, payloads, send};
use super::*;

const COUNTS_DROPS: &str = "a_full_queue_counts_what_it_drops";

/// Returns the suite, minus multicast if this machine doesn't support it.
fn suite(provider: Provider) -> Suite {
    let trial = || {
        let bench = bench(Provider::default());
        let group = Ipv4Addr::new(239, 77, 40, 3);
        let member = bench.here().join(group, 0);
        bench
            .here()
            .bind()
            .send_to(b"trial", member.local_addr()?)?;
        member.set_read_timeout(Some(Duration::from_secs(1)))?;
        member.recv(&mut [0; 8])
    };
    match prerequisites::check("multicast", trial()) {
        Some(_) => Suite::new(provider),
        None => Suite::new(provider).without_multicast(),
    }
}

fn bench(provider: Provider) -> Fixture {
    Fixture::new(
        Host::new(provider, Ipv4Addr::LOCALHOST, None),
        None,
        Duration::from_secs(60),
    )
}

fn built_in() -> impl Iterator<Item = Provider> {
    [Provider::LINUX, Provider::PORTABLE]
        .into_iter()
        .filter_map(|name| Provider::named(name).ok())
}

#[test]
fn the_datapath_linux_conforms() {
    let suite = suite(require!("linux", Provider::named(Provider::LINUX)));
    let Err(Failures { failed, .. }) = suite.timeout(Duration::from_secs(60)).run() else {
        return;
    };
    // Some sandboxes don't support the socket option that counts drops.
    assert!(
        matches!(&failed[..], [(COUNTS_DROPS, why)] if why.contains(" 0 as dropped")),
        "{failed:#?}"
    );
    require!(
        "so-meminfo",
        holds(false, "this kernel does not report drops")
    );
}

#[test]
fn the_datapath_portable_conforms() {
    let suite =
        suite(Provider::named(Provider::PORTABLE).unwrap()).timeout(Duration::from_secs(60));
    suite.run().unwrap();
}

#[test]
fn the_built_in_datapaths_exchange_runs_and_the_longest_datagrams() {
    let options = SocketOptions {
        datagram_max: DATAGRAM_MAX,
        ..SocketOptions::default()
    };
    let packets = [vec![vec![1; 1000]; 20], vec![vec![2; DATAGRAM_MAX]]].concat();
    for (from, to) in
        built_in().flat_map(|from| built_in().map(move |to| (bench(from.clone()), bench(to))))
    {
        let mut left = from.open_sender(options);
        let mut right = to.open_sender(options);
        send(
            &mut *left,
            &[right.local_address(FIRST_SOCKET)],
            packets.clone(),
        );
        assert!(
            payloads(&to.receive_exactly(&mut *right, FIRST_SOCKET, 21)) == packets,
            "{left:?} to {right:?}"
        );
    }
}

#[test]
fn a_socket_for_both_families_exchanges_datagrams_with_ipv4() {
    for bench in built_in().map(bench) {
        let both = require!("ipv6", UdpSocket::bind("[::]:0"));
        let at = Address::v4(Ipv4Addr::LOCALHOST, both.local_addr().unwrap().port());
        let mut both = bench.open_with(
            bench.here(),
            vec![both],
            SocketOptions::default(),
            Duration::ZERO,
        );
        let mut other = bench.open_sender(SocketOptions::default());
        send(&mut *both, &[other.local_address(FIRST_SOCKET)], [vec![1]]);
        assert!(
            bench
                .receive_exactly(&mut *other, FIRST_SOCKET, 1)
                .iter()
                .all(|received| received.from == at)
        );
        send(&mut *other, &[at], [vec![2]]);
        assert!(
            bench
                .receive_exactly(&mut *both, FIRST_SOCKET, 1)
                .iter()
                .all(|it| it.from == other.local_address(FIRST_SOCKET))
        );
    }
}

#[test]
fn a_socket_at_all_addresses_sends_from_the_chosen_one() {
    let source = Ipv4Addr::new(127, 0, 0, 9);
    require!("linux", UdpSocket::bind((source, 0)));
    for (bench, wildcard) in built_in()
        .flat_map(|provider| ["0.0.0.0:0", "[::]:0"].map(|at| (bench(provider.clone()), at)))
    {
        let Some(all) = prerequisites::check("ipv6", UdpSocket::bind(wildcard)) else {
            continue;
        };
        let mut left = bench.open_with(
            bench.here(),
            vec![all],
            SocketOptions::default(),
            Duration::ZERO,
        );
        let mut right = bench.open_sender(SocketOptions::default());
        for (chosen, seen) in [(Some(source.into()), source), (None, Ipv4Addr::LOCALHOST)] {
            left.sender().set_source(FIRST_SOCKET, chosen);
            send(&mut *left, &[right.local_address(FIRST_SOCKET)], [vec![1]]);
            assert!(
                bench
                    .receive_exactly(&mut *right, FIRST_SOCKET, 1)
                    .iter()
                    .all(|it| it.from.ip() == seen),
                "{left:?}"
            );
        }
    }
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Bug {
    Reorders,
    SkipsEmpty,
    IgnoresBudget,
    StopsAtError,
    LosesMulticast,
    EndsEarly,
    TriggersOnEdges,
    ForgetsWakeUps,
    NeverWakes,
    CountsNothing,
}

/// The portable datapath with one injected bug.
#[derive(Debug)]
struct Broken {
    inner: Box<dyn Datapath>,
    bug: Bug,
    was_readable: bool,
}

impl Datapath for Broken {
    fn receive(
        &mut self,
        socket: SocketId,
        budget: usize,
        batch: &mut ReceiveBatch,
    ) -> io::Result<usize> {
        let budget = if self.bug == Bug::IgnoresBudget {
            64
        } else {
            budget
        };
        self.inner.receive(socket, budget, batch)
    }

    fn transmit(&mut self, batch: &mut TransmitBatch) -> io::Result<()> {
        let mut datagrams: Vec<_> = batch.drain().collect();
        match self.bug {
            Bug::Reorders => datagrams.reverse(),
            Bug::SkipsEmpty => datagrams.retain(|datagram| !datagram.packet.is_empty()),
            Bug::StopsAtError => {
                datagrams.truncate(datagrams.iter().take_while(|it| it.to.port() != 0).count())
            }
            Bug::LosesMulticast => datagrams.retain(|datagram| !datagram.to.ip().is_multicast()),
            _ => {}
        }
        for Outgoing {
            socket, to, packet, ..
        } in datagrams
        {
            batch.push(socket, to, packet);
        }
        self.inner.transmit(batch)
    }

    fn wait(&mut self, deadline: Option<Instant>) -> io::Result<Wake> {
        match self.bug {
            Bug::EndsEarly => self.inner.wait(Some(Instant::ZERO)),
            Bug::TriggersOnEdges if self.was_readable => Ok(Wake::Deadline),
            Bug::ForgetsWakeUps => self
                .inner
                .wait(Some(Instant::ZERO))
                .and_then(|_| self.inner.wait(deadline)),
            _ => self
                .inner
                .wait(deadline)
                .inspect(|wake| self.was_readable = *wake == Wake::Readable),
        }
    }

    fn waker(&self) -> Waker {
        if self.bug == Bug::NeverWakes {
            Waker::new(|| ())
        } else {
            self.inner.waker()
        }
    }

    fn sender(&self) -> Arc<dyn Sender> {
        self.inner.sender()
    }

    fn local_address(&self, socket: SocketId) -> Address {
        self.inner.local_address(socket)
    }

    fn counters(&self, socket: SocketId) -> SocketCounters {
        if self.bug == Bug::CountsNothing {
            SocketCounters::default()
        } else {
            self.inner.counters(socket)
        }
    }
}

#[test]
fn each_mutant_fails_its_check() {
    for (bug, name) in [
        (Bug::Reorders, "a_batch_arrives_complete_and_in_order"),
        (Bug::SkipsEmpty, "a_batch_arrives_complete_and_in_order"),
        (Bug::IgnoresBudget, "receive_respects_its_budget"),
        (
            Bug::StopsAtError,
            "a_datagram_that_cannot_be_sent_affects_no_other",
        ),
        (Bug::LosesMulticast, checks::MULTICAST),
        (Bug::EndsEarly, "a_wait_ends_at_its_deadline_and_not_before"),
        (
            Bug::TriggersOnEdges,
            "waits_report_a_socket_until_it_is_empty",
        ),
        (
            Bug::ForgetsWakeUps,
            "a_wake_up_before_a_wait_ends_that_wait",
        ),
        (Bug::NeverWakes, "no_wake_up_from_another_thread_is_lost"),
        (Bug::CountsNothing, "counters_count_datagrams_and_bytes"),
        (Bug::CountsNothing, COUNTS_DROPS),
    ] {
        let open = move |setup| {
            Ok(Broken {
                inner: Provider::named(Provider::PORTABLE).unwrap().open(setup)?,
                bug,
                was_readable: false,
            })
        };
        let mut suite =
            Suite::new(Provider::new("broken", open)).timeout(Duration::from_millis(200));
        suite.skipped.extend(
            checks::ALL
                .iter()
                .map(|check| check.0)
                .filter(|other| *other != name),
        );
        let failures = suite.run().expect_err(&format!("{bug:?} passes {name}"));
        assert!(
            failures.to_string().contains(&format!("\n- {name}: ")),
            "{failures}"
        );
    }
}
