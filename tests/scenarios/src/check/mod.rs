//! Tests of `simulator::check`, with which users test their own services.

mod feeds;
#[expect(
    clippy::disallowed_methods,
    reason = "the tests read the page of a failed run"
)]
mod services;
mod tables;
mod upgrade_from;
