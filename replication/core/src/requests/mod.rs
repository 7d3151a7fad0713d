//! Bookkeeping for requests in flight through a node.
//!
//! | Module | Tracks |
//! |---|---|
//! | [`unordered`] | Bodies without a log entry |
//! | [`fetcher`] | Missing bodies |
//! | [`sessionless_dedup`] | Recently ordered sessionless requests |
//! | [`repliers`] | The replies that each node owes |

pub mod fetcher;
pub mod repliers;
pub mod sessionless_dedup;
pub mod unordered;
