//! Clients that act on behalf of other applications, as `hovercraft http` does.

use hovercraft_core::service::{Typed, decode, encode};
use hovercraft_core::{Class, ClientId, Context, QueryContext, Service, SessionEnd};
use lab::Scenario;
use r2p2::client::{ActsFor, Outcome};
use serde::{Deserialize, Serialize};
use simulator::World;

use crate::common::MS;

/// Records its clients and how their sessions ended.
#[derive(Default, Serialize, Deserialize)]
pub(super) struct Visitors {
    writes: u64,
    opened: Vec<ClientId>,
    ended: Vec<SessionEnd>,
}

/// The number of writes so far, and the requesting client.
pub(super) type Seen = (u64, Option<ClientId>);

impl Service for Visitors {
    /// `true` for a write.
    type Request = bool;
    type Reply = Seen;
    type Event = ();

    fn classify(writes: &bool) -> Class {
        if *writes { Class::Write } else { Class::Read }
    }

    fn apply(&mut self, _: bool, context: &mut Context<'_>) -> Seen {
        self.writes += 1;
        (self.writes, context.client())
    }

    fn query(&self, _: bool, context: &QueryContext) -> Seen {
        (self.writes, context.client())
    }

    fn session_opened(&mut self, client: ClientId, _: &mut Context<'_>) {
        self.opened.push(client);
    }

    fn session_closed(&mut self, _: ClientId, reason: SessionEnd, _: &mut Context<'_>) {
        self.ended.push(reason);
    }
}

fn submit(world: &mut World, client: usize, class: Class) {
    world
        .client_mut(client)
        .submit(class, encode(&(class == Class::Write)));
}

fn answer(s: &mut Scenario, client: usize) -> Seen {
    match &s.client(client).end(1)[0].outcome {
        Outcome::Ok(reply) => decode(reply).expect("the reply is valid"),
        other => panic!("{other:?}"),
    }
}

/// The first write is retransmitted until all nodes have restarted from their snapshots.
#[test]
fn an_anonymous_request_has_no_client_and_is_executed_once() {
    let setup = Scenario::cluster(3).with(|config| {
        config.client.acts_for = ActsFor::Anyone;
        config.client.direct_reads = true;
        config.node.durable = true;
    });
    let mut s = setup.of(Typed::<Visitors>::default);
    s.elect();
    submit(&mut s, 0, Class::Read);
    assert_eq!(answer(&mut s, 0), (0, None));

    let rule = s.lose("response");
    submit(&mut s, 0, Class::Write);
    s.run_for(300 * MS);
    for id in 1..=3 {
        assert!(s.node_mut(id).take_snapshot());
    }
    s.run_for(300 * MS);
    for id in 1..=3 {
        s.node_mut(id).kill();
    }
    for id in 1..=3 {
        s.node_mut(id).start();
    }
    s.stop(&rule);
    assert_eq!(answer(&mut s, 0), (1, None));

    for class in [Class::Write, Class::Read] {
        submit(&mut s, 0, class);
        assert_eq!(answer(&mut s, 0), (2, None));
    }

    s.client_mut(0).close();
    s.run_for(100 * MS);
    let visitors = &s.service::<Typed<Visitors>>(1).service;
    assert!(
        visitors.opened.is_empty() && visitors.ended.is_empty(),
        "the service is never told about the session"
    );
}

#[test]
fn an_abandoned_session_ends_immediately_and_counts_as_expired() {
    let mut s = Scenario::cluster(3)
        .clients(2)
        .of(Typed::<Visitors>::default);
    s.elect();
    for client in 0..2 {
        submit(&mut s, client, Class::Write);
        assert!(answer(&mut s, client).1.is_some());
    }

    s.client_mut(0).abandon();
    s.run_for(100 * MS);
    s.client_mut(1).close();
    s.run_for(100 * MS);
    assert_eq!(
        s.service::<Typed<Visitors>>(1).service.ended,
        [SessionEnd::Expired, SessionEnd::Closed]
    );
}
