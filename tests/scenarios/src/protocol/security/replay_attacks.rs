//! An attacker replays recorded replies.
//!
//! A seal prevents modifying a packet, but rids repeat, so a long enough recording has a reply for
//! each one. These tests overwrite the rid to get the same effect. See
//! docs/internals/protocol/keys.md.

use std::cell::RefCell;
use std::rc::Rc;
use std::time::Duration;

use bytes::Bytes;
use hovercraft_multicast::gateway::GatewayConfig;
use lab::Scenario;
use r2p2::client::{NotExecuted, Outcome};
use simulator::Party;
use simulator::registers::Request::{Add, Get};
use simulator::world::{client_address, request_address};

use crate::common::MS;
use crate::protocol::network::routers;

const CLIENT: Party = Party::Client(0);

/// An attacker on the client's link.
struct Recorder {
    answers: Rc<RefCell<Vec<Bytes>>>,
}

impl Recorder {
    fn start(s: &mut Scenario) -> Self {
        let answers = Rc::new(RefCell::new(Vec::new()));
        let recorded = answers.clone();
        s.watch("*").to(CLIENT).which(move |flight| {
            recorded.borrow_mut().push(flight.packet.clone());
            false
        });
        Self { answers }
    }

    /// Runs `act`, and drops the client's requests for `time`. Then answers each of them with
    /// everything recorded so far.
    fn answer(&self, s: &mut Scenario, time: Duration, act: impl FnOnce(&mut Scenario)) {
        let replies = self.answers.take();
        let rids = Rc::new(RefCell::new(Vec::new()));
        let seen = rids.clone();
        s.lose("request").from(CLIENT).which(move |flight| {
            seen.borrow_mut().push([flight.packet[4], flight.packet[5]]);
            true
        });
        act(s);
        s.run_for(time);
        assert!(!replies.is_empty() && !rids.borrow().is_empty());

        for rid in rids.take() {
            for reply in &replies {
                let packet = [&reply[..4], &rid, &reply[6..]].concat();
                s.network_mut()
                    .send_raw(request_address(1), client_address(0), packet.into());
            }
        }
        s.run_for(MS);
    }
}

/// A recorded reply must not confirm a write while no node is running, nor a recorded DROP deny
/// one.
#[test]
fn no_recorded_packet_completes_a_request_behind_a_router() {
    let mut s = routers::one_worker()
        .with(|config| config.client.nonce_seed = Some(77))
        .registers();
    routers::await_worker(&mut s);

    let recorder = Recorder::start(&mut s);
    assert_eq!([s.add(1, 1), s.get(1)], [1, 1]);
    s.node_mut(1).resign();
    s.node_mut(1).kill();
    s.run_for(MS);
    assert_eq!(
        s.client(0).call(Add(1, 1)),
        Outcome::NotExecuted(NotExecuted::Dropped)
    );

    recorder.answer(&mut s, MS, |s| {
        _ = [s.client(0).begin(Add(1, 1)), s.client(0).begin(Get(1))]
    });
    assert!(!s.clients().has_completions_of(0));
}

/// The nonce travels in the log, so any node can answer.
#[test]
fn no_recorded_packet_completes_a_sessionless_request_behind_a_gateway() {
    let cluster = Scenario::cluster(3).with(|config| {
        config.plain_clients = 1;
        config.client.nonce_seed = Some(77);
        config.gateway = Some(GatewayConfig::default());
    });
    let mut s = cluster.registers();
    let [_, one, other] = s.cast();

    let recorder = Recorder::start(&mut s);
    for _ in 0..12 {
        s.client(0).begin(Get(1));
    }
    assert!(
        s.client(0)
            .end(12)
            .iter()
            .all(|read| matches!(read.outcome, Outcome::Ok(_)) && read.entry_index.is_none())
    );
    assert!([one, other].iter().all(|id| {
        s.applier(*id)
            .is_some_and(|applier| applier.counters().replies_sent > 0)
    }));

    recorder.answer(&mut s, MS, |s| _ = s.client(0).begin(Add(1, 1)));
    assert!(!s.clients().has_completions_of(0));
}

/// If a recorded reply confirmed a keep-alive, the client would rely on an expired lease.
#[test]
fn no_recorded_reply_extends_a_lease() {
    let expiry = 400 * MS;
    let mut s = Scenario::cluster(3)
        .with(|config| config.client.session_expiry = Some(expiry))
        .registers();
    s.elect();

    let recorder = Recorder::start(&mut s);
    assert_eq!(s.add(1, 1), 1);
    s.run_for(expiry * 3 / 8);
    let until = |s: &Scenario| {
        s.clients()
            .iter()
            .next()
            .and_then(|client| client.session_until())
    };
    let before = until(&s);

    recorder.answer(&mut s, expiry / 4, |s| _ = s.client(0).begin(Add(1, 1)));
    assert_eq!(
        (until(&s), s.clients().has_completions_of(0)),
        (before, false)
    );
}
