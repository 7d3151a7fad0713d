//! Extensions to [`App`] and [`Program`] for this repository's binaries. They expose internal
//! types, so they are exempt from semantic versioning.

use hovercraft_commands::any_app::{CounterRequests, JsonForm};
use hovercraft_commands::checked::CheckedLoad;
use hovercraft_commands::health::Finding;

use crate::{App, Program};

/// Internal settings for an [`App`].
pub trait AppExt {
    /// Sets a check of the service's system requirements, which `doctor` runs on node machines.
    #[must_use]
    fn examine(self, examine: fn() -> Vec<Finding>) -> Self;

    /// Sets the self-checking workload for `demo`. `new` receives the total number of operations
    /// that the clients keep in flight.
    #[must_use]
    fn checked<L: CheckedLoad + 'static>(
        self,
        new: impl Fn(usize) -> L + Send + Sync + 'static,
    ) -> Self;

    /// Gives a byte-oriented service a JSON form, for `http`, `call` and `cluster log`.
    #[must_use]
    fn json<F: JsonForm>(self) -> Self;

    /// Tells `bench failover` how to increment and read a counter, given its name.
    #[must_use]
    fn counter(self, counter: fn(&str) -> CounterRequests) -> Self;
}

impl<S, K> AppExt for App<S, K> {
    fn examine(mut self, examine: fn() -> Vec<Finding>) -> Self {
        self.erased_mut().examine = examine;
        self
    }

    fn checked<L: CheckedLoad + 'static>(
        mut self,
        new: impl Fn(usize) -> L + Send + Sync + 'static,
    ) -> Self {
        self.erased_mut().checked = Some(Box::new(move |in_flight| Box::new(new(in_flight))));
        self
    }

    fn json<F: JsonForm>(mut self) -> Self {
        self.erased_mut().set_json::<F>();
        self
    }

    fn counter(mut self, counter: fn(&str) -> CounterRequests) -> Self {
        self.erased_mut().counter = Some(counter);
        self
    }
}

/// Internal settings for a [`Program`].
pub trait ProgramExt {
    /// Adds a fully defined command, including its help section. It can override `sim`, `bench`,
    /// `http` or `top`.
    #[must_use]
    fn defined_command(self, command: hovercraft_commands::Command) -> Self;
}

impl ProgramExt for Program {
    fn defined_command(mut self, command: hovercraft_commands::Command) -> Self {
        self.catalog_mut().commands.push(command);
        self
    }
}
