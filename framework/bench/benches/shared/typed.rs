//! The overhead of typed requests, replies and snapshots, using trivial services.

use std::collections::BTreeMap;
use std::hint::black_box;

use hovercraft_core::service::{Effects, Message, Typed, encode};
use hovercraft_core::table::Table;
use hovercraft_core::{
    Class, Context, IntoStateMachine, QueryContext, Reply, Service, StateMachine,
};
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

/// The leader's part of a write: decoding the request twice and encoding the reply.
pub(super) fn write() -> Box<dyn FnMut()> {
    let mut service = Typed::<Echo>::default();
    let mut effects = Effects::default();
    let mut reply = Reply::new(100);
    let request = encode(&[7_u64, 10_100, 5_000_000]);
    Box::new(move || {
        reply.clear();
        black_box(Typed::<Echo>::classify(black_box(&request)));
        service.apply(
            black_box(&request),
            &mut Context::new(QueryContext::at(1), &mut effects),
            black_box(&mut reply),
        );
    })
}

#[derive(Default, Serialize, Deserialize)]
pub(super) struct Store(Table<String, String>);

impl Service for Store {
    type Request = (String, String);
    type Reply = ();
    type Event = ();

    fn classify(_: &(String, String)) -> Class {
        Class::Write
    }

    fn apply(&mut self, (key, value): (String, String), _: &mut Context<'_>) {
        self.0.put(&key, &value);
    }

    fn query(&self, _: (String, String), _: &QueryContext) {}
}

#[derive(Default, Serialize, Deserialize)]
struct Jobs<J, const VERSION: u32>(BTreeMap<u64, J>);

#[derive(Default, Serialize, Deserialize)]
struct OldJob {
    name: String,
    due: u64,
}

#[derive(Default, Serialize, Deserialize)]
struct Job {
    name: String,
    due: u64,
    #[serde(default)]
    tries: u32,
}

impl<J: Message + Send, const VERSION: u32> Service for Jobs<J, VERSION> {
    type Request = ();
    type Reply = ();
    type Event = ();

    const VERSION: u32 = VERSION;

    fn classify((): &()) -> Class {
        Class::Write
    }

    fn apply(&mut self, (): (), _: &mut Context<'_>) {}

    fn query(&self, (): (), _: &QueryContext) {}
}

/// Snapshots version 2 of the service while `active_version` is active. Version 1 has one field
/// fewer per job.
pub(super) fn snapshot(active_version: u32) -> Box<dyn FnMut()> {
    let job = |id| {
        (
            id,
            Job {
                name: format!("job {id}"),
                due: id << 20,
                tries: 1,
            },
        )
    };
    let mut service = Jobs::<Job, 2>((0..100).map(job).collect()).into_state_machine();
    if active_version == 1 {
        service.set_active_version(
            Typed::<Jobs<OldJob, 1>>::versions("jobs")
                .expect("postcard carries the types")
                .own(),
        );
    }
    Box::new(move || drop(black_box(service.snapshot())))
}
