//! Clients of another service or version connect, and refusals are delayed across an upgrade.
//!
//! See docs/internals/protocol/sessions.md.

use std::cell::Cell;
use std::rc::Rc;
use std::time::Duration;

use bytes::Bytes;
use hovercraft_core::service::{BoxError, ClientHello, Migration, Service, Typed, encode};
use hovercraft_core::{Class, Context, Mode, QueryContext, Reply, StateMachine};
use lab::Scenario;
use lab::scenario::Setup;
use r2p2::client::{NotExecuted, Outcome};
use serde::{Deserialize, Serialize};
use simulator::Party;
use simulator::registers::Request::{Add, Get};
use simulator::world::{Nat, Program, client_address, request_address};

/// Declares one version of a service that keeps a sum. `Add` changes the sum, and `Preview` only
/// returns the result.
macro_rules! version {
    ($module:ident, $version:expr, [$($variant:ident),*], $migration:expr) => {
        mod $module {
            use super::*;

            #[derive(Default, Serialize, Deserialize)]
            pub(super) struct Sum(pub(super) u64);

            #[derive(Serialize, Deserialize)]
            pub(super) enum Request {
                $($variant(u64)),*
            }

            impl Service for Sum {
                type Request = Request;
                type Reply = u64;
                type Event = ();

                const VERSION: u32 = $version;

                fn classify(request: &Request) -> Class {
                    if matches!(request, Request::Add(_)) { Class::Write } else { Class::Read }
                }

                fn apply(&mut self, request: Request, context: &mut Context<'_>) -> u64 {
                    self.0 = self.query(request, context);
                    self.0
                }

                fn query(&self, request: Request, _: &QueryContext) -> u64 {
                    let (Request::Add(amount) | Request::Preview(amount)) = request;
                    self.0 + amount
                }

                fn migration() -> Option<Migration<Self>> {
                    $migration
                }
            }
        }
    };
}

// Each version's read has the same encoding as the other version's write.
version!(old, 1, [Add, Preview], None);
version!(
    new,
    2,
    [Preview, Add],
    Some(Migration::new(old::Sum::default, |sum| Sum(sum.0)))
);

fn cluster_for(client: &ClientHello, nodes: u16) -> Setup {
    Scenario::cluster(nodes).with(|config| config.client.client_hello = client.emit())
}

fn of_another_service() -> ClientHello {
    ClientHello::default().named("another")
}

/// Starts three nodes with the old build, and a client of `S`.
fn old_cluster_for<S: Service>() -> Scenario {
    let programs = vec![
        Program::new(Typed::<old::Sum>::default),
        Program::new(Typed::<new::Sum>::default),
    ];
    let setup = cluster_for(
        &ClientHello::of::<S>().expect("the types can be encoded"),
        3,
    );
    let setup = setup.with(|config| {
        config.node.durable = true;
        config.client.timeout = Duration::from_secs(60);
    });
    let mut s = setup.of_programs(programs);
    s.elect();
    s
}

fn upgrade(s: &mut Scenario) {
    for id in 1..=3 {
        s.node_mut(id).restart_with(1);
        s.elect();
    }
    s.until("all nodes execute version 2", |world| {
        (1..=3).all(|id| {
            world
                .applier(id)
                .is_some_and(|applier| applier.settings().service_version() == 2)
        })
    });
}

fn call(s: &mut Scenario, request: &impl Serialize) -> Outcome {
    s.client(0).call((Class::Write, encode(request)))
}

#[track_caller]
fn reason(outcome: Outcome) -> String {
    let Outcome::NotExecuted(NotExecuted::Refused(reason)) = outcome else {
        panic!("not refused: {outcome:?}")
    };
    reason
}

/// A request for another service happens to decode as a valid `Add`. It must not be executed.
#[test]
fn a_client_of_another_service_is_refused_in_every_mode() {
    for (mode, nodes) in [
        (Mode::Hovercraft, 3),
        (Mode::Raft, 3),
        (Mode::Unreplicated, 1),
    ] {
        let mut s = cluster_for(&of_another_service(), nodes)
            .with(|config| config.node.mode = mode)
            .registers();
        if mode != Mode::Unreplicated {
            s.elect();
        }

        for request in [Add(1, 5), Get(1)] {
            let reason = reason(s.client(0).call(request));
            assert!(
                reason.contains("`service`") && reason.contains("`another`"),
                "{mode:?}: {reason}"
            );
        }

        assert!(
            s.running()
                .iter()
                .all(|id| s.applier(*id).expect("it runs").counters().writes_applied == 0)
        );
    }
}

/// The ClientHello exceeds the request limit, and followers must either fetch it or receive it with
/// the entry.
#[test]
fn a_client_hello_is_carried_whatever_the_limit_on_requests_is() {
    let long = ClientHello::default().named(&"n".repeat(48_000));
    for mode in [Mode::Hovercraft, Mode::Raft] {
        let setup = cluster_for(&long, 3).with(|config| {
            config.node.mode = mode;
            config.node.limits.request_max = 100;
        });
        let mut s = setup.registers();
        let leader = s.elect();

        s.lose("request").not_to(leader);
        reason(s.client(0).call(Add(1, 5)));
        s.converge();
    }
}

/// Each node sees a different source port, so each copy of the ClientHello has its own identity.
/// See docs/internals/protocol/networks.md#clients-behind-nat.
#[test]
fn a_client_behind_a_symmetric_nat_opens_one_session() {
    let mut s = cluster_for(&ClientHello::default().named("service"), 3)
        .clients(6)
        .with(|config| config.client.remote = true)
        .registers();
    s.elect();
    s.run_for(Duration::from_millis(300));

    for client in 0..6 {
        s.network_mut().set_nat(client, Some(Nat::Symmetric));
        assert_eq!(s.client(client).value(Add(1, 1)), client as u64 + 1);
    }

    s.run_for(Duration::from_millis(500));
    assert!(
        s.clients()
            .iter()
            .all(|client| client.counters().timeouts == 0)
    );
    assert_eq!(s.applier(1).expect("it runs").counters().sessions_opened, 6);
}

/// A refusal is delayed while the version changes. If the retransmission were now executed, a
/// caller that retries after the refusal would apply its write twice.
#[test]
fn a_delayed_refusal_stays_the_reply_after_the_version_has_changed() {
    let mut s = old_cluster_for::<new::Sum>();
    reason(call(&mut s, &new::Request::Preview(1)));

    let refusals = s.hold("response").to(Party::Client(0));
    s.client(0)
        .begin((Class::Write, encode(&new::Request::Add(5))));
    s.until("the refusal is in flight", |_| refusals.hits() > 0);

    upgrade(&mut s);
    let before = refusals.hits();
    s.until("retransmissions are answered", |_| {
        refusals.hits() > before + 1
    });

    s.release(&refusals);
    assert!(reason(s.client(0).end(1).remove(0).outcome).contains("version 1"));
    assert_eq!(
        call(&mut s, &new::Request::Add(5)),
        Outcome::Ok(encode(&5_u64)),
        "only the caller's second attempt counts"
    );
}

/// A follower answers a retransmission that only it receives, and re-executes it if the entry is a
/// read. The reply must still be the original refusal.
#[test]
fn a_follower_repeats_a_refusal_after_the_version_has_changed() {
    let mut s = old_cluster_for::<new::Sum>();
    reason(call(&mut s, &new::Request::Preview(1)));
    s.run_for(Duration::from_millis(10));

    let request = Rc::new(Cell::new(None));
    let sent = Rc::clone(&request);
    let losing = s.network_mut().lose_when(move |flight| {
        if (flight.from, flight.what) == (Party::Client(0), "request") {
            sent.set(sent.take().or_else(|| Some(flight.packet.clone())));
        }
        flight.to == Party::Client(0)
    });

    s.client(0)
        .begin((Class::Write, encode(&new::Request::Add(5))));
    s.run_for(Duration::from_millis(10));

    s.lose("request").from(Party::Client(0));
    upgrade(&mut s);
    s.run_for(Duration::from_millis(10));

    s.network_mut().remove_rule(losing);
    let [_, follower, _] = s.cast();
    s.network_mut().send_raw(
        client_address(0),
        request_address(follower),
        request.take().expect("the client has sent it"),
    );
    assert!(reason(s.client(0).end(1).remove(0).outcome).contains("version 1"));
}

/// After the migration, an old client's read would decode as a write.
#[test]
fn an_old_client_is_refused_after_a_migration() {
    let mut s = old_cluster_for::<old::Sum>();
    assert_eq!(
        call(&mut s, &old::Request::Add(1)),
        Outcome::Ok(encode(&1_u64))
    );

    upgrade(&mut s);
    assert!(reason(call(&mut s, &old::Request::Preview(5))).contains("version 2"));
    s.converge();
}

#[test]
fn a_direct_read_of_a_client_of_another_service_is_refused_in_the_log() {
    let mut s = cluster_for(&of_another_service(), 3)
        .with(|config| config.client.direct_reads = true)
        .registers();
    s.elect();
    reason(s.client(0).call(Get(1)));
    assert!((1..=3).any(|id| s.counters(id).direct_reads_received > 0));
}

/// Classifies every request as a read, and refuses it.
struct Picky;

impl StateMachine for Picky {
    fn classify(_: &[u8]) -> Class {
        Class::Read
    }

    fn apply(&mut self, _: &Bytes, _: &mut Context<'_>, _: &mut Reply) {}

    fn query(&self, _: &Bytes, _: &QueryContext, reply: &mut Reply) {
        reply.refuse("unknown");
    }

    fn snapshot(&self) -> Vec<u8> {
        Vec::new()
    }

    fn restore(&mut self, _: &[u8]) -> Result<(), BoxError> {
        Ok(())
    }
}

#[test]
fn only_an_entry_refuses_a_read() {
    let mut s = Scenario::cluster(3)
        .with(|config| config.client.direct_reads = true)
        .of(|| Picky);
    let leader = s.elect();

    s.client(0).begin((Class::Read, "?"));
    let done = s.client(0).end(1).remove(0);
    assert!((1..=3).any(|id| s.counters(id).direct_reads_received > 0));

    let log = s.node(leader).expect("it runs").consensus().log();
    assert_eq!(
        done.entry_index
            .and_then(|index| log.get(index))
            .map(|record| &record.body[..]),
        Some(&b"?"[..])
    );
    assert_eq!(reason(done.outcome), "unknown");
}
