//! A service whose calls can hang or kill their process.

use std::hint::black_box;
use std::time::Duration;

use hovercraft::service::{Needs, ParallelService};
use hovercraft::{Class, Context, QueryContext, Service, Table};
use serde::{Deserialize, Serialize};

#[derive(Default, Serialize, Deserialize)]
pub(super) struct Hangs {
    counts: Table<u8, u64>,
}

#[derive(Debug, Serialize, Deserialize)]
pub(super) enum Request {
    /// Counts, and returns the count.
    Add,
    /// Counts in another partition, and then never returns.
    Spin,
    Recurse,
    /// Sets a timer that never returns.
    SpinLater,
    /// A read that takes this many milliseconds.
    Report(u64),
    RecurseInRead,
    Exit,
    /// Sets a timer that overflows the stack.
    RecurseLater,
}

impl Service for Hangs {
    type Request = Request;
    type Reply = u64;
    type Event = ();

    fn classify(request: &Request) -> Class {
        match request {
            Request::Report(_) | Request::RecurseInRead => Class::Read,
            _ => Class::Write,
        }
    }

    fn apply(&mut self, request: Request, context: &mut Context<'_>) -> u64 {
        if let Request::SpinLater | Request::RecurseLater = request {
            let id = matches!(request, Request::RecurseLater).into();
            _ = context.set_timer(id, context.now());
            return 0;
        }

        let count = self.counts.get(&0).unwrap_or(0) + 1;
        self.counts.put(&0, &count);
        match request {
            Request::Spin => pause(u64::MAX),
            Request::Recurse => _ = recurse(0),
            Request::Exit => std::process::exit(0),
            _ => {}
        }
        count
    }

    fn query(&self, request: Request, _: &QueryContext) -> u64 {
        match request {
            Request::Report(millis) => pause(millis),
            _ => _ = recurse(0),
        }
        self.counts.get(&0).unwrap_or(0)
    }

    fn timer(&mut self, id: u64, _: &mut Context<'_>) {
        match id {
            0 => pause(u64::MAX),
            _ => _ = recurse(0),
        }
    }
}

impl ParallelService for Hangs {
    const PARTITIONS: usize = 2;

    fn cost(_: &Request) -> Duration {
        Duration::from_millis(10)
    }

    fn needs(request: &Request) -> Needs {
        Needs::one(u64::from(matches!(request, Request::Spin)))
    }
}

#[expect(
    clippy::disallowed_methods,
    reason = "spares the machine an endless loop"
)]
fn pause(millis: u64) {
    std::thread::sleep(Duration::from_millis(millis));
}

fn recurse(depth: u64) -> u64 {
    if black_box(true) {
        black_box(recurse(depth + 1)) + 1
    } else {
        depth
    }
}
