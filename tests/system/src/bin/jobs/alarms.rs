//! A service with slow timers that are all due together.

use std::time::Duration;

use hovercraft::{Class, Context, QueryContext, Service};
use serde::{Deserialize, Serialize};

#[derive(Clone, Copy, Debug, Default, Serialize, Deserialize)]
pub(super) struct Alarms {
    pub(super) fired: u64,
    pub(super) out_of_order: u64,
    millis: u64,
}

impl Service for Alarms {
    /// The number of timers to set, and how many milliseconds each takes.
    type Request = (u64, u64);
    type Reply = Self;
    type Event = ();

    fn classify(_: &(u64, u64)) -> Class {
        Class::Write
    }

    fn apply(&mut self, (count, millis): (u64, u64), context: &mut Context<'_>) -> Self {
        self.millis = millis;
        for id in 0..count {
            context
                .set_timer(id, context.now())
                .expect("the test stays below the limit");
        }
        *self
    }

    fn query(&self, _: (u64, u64), _: &QueryContext) -> Self {
        *self
    }

    #[expect(clippy::disallowed_methods, reason = "stands in for a slow disk")]
    fn timer(&mut self, id: u64, _: &mut Context<'_>) {
        std::thread::sleep(Duration::from_millis(self.millis));
        self.out_of_order += u64::from(id != self.fired);
        self.fired += 1;
    }
}
