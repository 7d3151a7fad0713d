//! Tables of the requests that are on their way through a node.
//!
//! | module | has |
//! |---|---|
//! | [`unordered`] | bodies that no log entry names yet |
//! | [`fetcher`] | bodies that an entry names and that are missing |
//! | [`sessionless_dedup`] | requests without a session that were ordered lately |
//! | [`repliers`] | ordered requests whose replies a node still owes |

pub mod fetcher;
pub mod repliers;
pub mod sessionless_dedup;
pub mod unordered;
