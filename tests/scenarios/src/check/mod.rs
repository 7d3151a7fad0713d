//! Tests of `simulator::check`, the API that users call to test their own services.

mod alarms;
mod feeds;
mod fields;
mod generated;
mod methods;
#[expect(
    clippy::disallowed_methods,
    reason = "the tests read the page written for a failed run"
)]
mod services;
mod tables;
mod upgrade_from;
mod views;
