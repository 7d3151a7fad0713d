//! Extensions of [`App`] and [`Program`] for the binaries of this repository. They take types of
//! internal crates, so semantic versioning does not cover them.

use hovercraft_commands::any_app::{CounterRequests, JsonForm};
use hovercraft_commands::checked::CheckedLoad;
use hovercraft_commands::health::Finding;

use crate::{App, Program};

/// Internal settings of a service.
pub trait AppExt {
    /// Sets a function that checks what the service needs of a machine. `doctor` shows its findings
    /// on the machines of the nodes.
    #[must_use]
    fn examine(self, examine: fn() -> Vec<Finding>) -> Self;

    /// Sets the workload that the `demo` command generates. The workload includes its own
    /// correctness check. `new` creates it, given the total number of operations that the clients
    /// keep in flight.
    #[must_use]
    fn checked<L: CheckedLoad + 'static>(
        self,
        new: impl Fn(usize) -> L + Send + Sync + 'static,
    ) -> Self;

    /// Sets the JSON representation `F` of a service that exchanges raw bytes. The commands `http`,
    /// `call` and `cluster log` use it.
    #[must_use]
    fn json<F: JsonForm>(self) -> Self;

    /// Tells the `bench failover` command how to increment and read a counter in this service. The
    /// function `counter` takes a counter's name, and returns the requests for that counter.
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
        self.erased_mut()
            .set_checked(Box::new(move |in_flight| Box::new(new(in_flight))));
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

/// Internal settings of a program.
pub trait ProgramExt {
    /// Adds a command with a full definition, such as its section in the help. It replaces the
    /// standard `sim`, `bench`, `http` or `top` if it has that name.
    #[must_use]
    fn defined_command(self, command: hovercraft_commands::Command) -> Self;
}

impl ProgramExt for Program {
    fn defined_command(mut self, command: hovercraft_commands::Command) -> Self {
        self.catalog_mut().commands.push(command);
        self
    }
}
