//! The overhead of typed requests, replies and snapshots, using trivial services.

use std::collections::BTreeMap;
use std::hint::black_box;
use std::marker::PhantomData;

use hovercraft_core::service::table::Table;
use hovercraft_core::service::{Effects, Message, Typed, encode};
use hovercraft_core::{
    Class, Context, IntoStateMachine, QueryContext, Reply, Service, StateMachine,
};
use serde::{Deserialize, Serialize};

#[derive(Serialize, Deserialize)]
struct Echo<T>(PhantomData<T>);

impl<T: Message + Send> Service for Echo<T> {
    type Request = T;
    type Reply = T;
    type Event = ();

    fn classify(_: &T) -> Class {
        Class::Write
    }

    fn apply(&mut self, request: T, _: &mut Context<'_>) -> T {
        request
    }

    fn query(&self, request: T, _: &QueryContext) -> T {
        request
    }
}

/// The leader's part of a write: decoding the request twice and encoding the reply.
pub(super) fn write<T: Message + Send>(request: &T) -> Box<dyn FnMut()> {
    let mut service = Echo::<T>(PhantomData).into_state_machine();
    let mut effects = Effects::default();
    let mut reply = Reply::new(64 << 10);
    let request = encode(request);
    Box::new(move || {
        reply.clear();
        black_box(Typed::<Echo<T>>::classify(black_box(&request)));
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
/// fewer per job. Requests wait only for the view; writing it, which checks that it decodes, is the
/// job of another thread.
pub(super) fn snapshot(active_version: u32, is_written: bool) -> Box<dyn FnMut()> {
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
    if is_written {
        Box::new(move || drop(black_box(service.snapshot())))
    } else {
        Box::new(move || drop(black_box(service.view())))
    }
}
