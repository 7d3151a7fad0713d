//! The cost of typed requests and replies, around a service that does nothing else.

use std::hint::black_box;

use hovercraft_core::service::{Effects, Typed, encode};
use hovercraft_core::{Class, Context, QueryContext, Reply, Service, StateMachine};
use serde::{Deserialize, Serialize};

#[derive(Default, Serialize, Deserialize)]
struct Echo;

impl Service for Echo {
    type Request = [u64; 3];
    type Reply = [u64; 3];
    type Event = ();

    fn classify(_: &[u64; 3]) -> Class {
        Class::Write
    }

    fn apply(&mut self, request: [u64; 3], _: &mut Context<'_>) -> [u64; 3] {
        request
    }

    fn query(&self, request: [u64; 3], _: &QueryContext) -> [u64; 3] {
        request
    }
}

/// Does the leader's part of a write: decodes the request twice, and encodes the reply.
pub(super) fn write() -> Box<dyn FnMut()> {
    let (mut service, mut effects, mut reply) = (Typed::<Echo>::default(), Effects::default(), Reply::new(100));
    let request = encode(&[7_u64, 10_100, 5_000_000]);
    Box::new(move || {
        reply.clear();
        black_box(Typed::<Echo>::classify(black_box(&request)));
        service.apply(&mut Context::new(QueryContext::at(1), &mut effects), black_box(&request), black_box(&mut reply));
    })
}
