//! Custom workloads for the `bench` command.
//!
//! Implement [`Workload`], and add it with [`App::workload`](crate::App::workload):
//!
//! ```
//! use hovercraft::Class;
//! use hovercraft::workload::{Part, Request, Requests, Workload, WorkloadOptions};
//!
//! struct Pings;
//!
//! impl Workload for Pings {
//!     fn name(&self) -> &str {
//!         "pings"
//!     }
//!     fn about(&self) -> &str {
//!         "Reads of four bytes"
//!     }
//!     fn requests(&self, _: &WorkloadOptions, _: Part) -> Box<dyn Requests> {
//!         Box::new(Pings)
//!     }
//! }
//!
//! impl Requests for Pings {
//!     fn draw(&mut self) -> Request {
//!         Request { class: Class::Read, body: "ping".into(), then: None }
//!     }
//! }
//! ```

#[doc(inline)]
pub use hovercraft_bench::workload::{Ended, Part, Request, Requests, Workload, WorkloadOptions};
