//! Request handling, apart from ordering and replication.
//!
//! | Module | Owns |
//! |---|---|
//! | [`bodies`] | unordered and missing bodies |
//! | [`execution`] | applier progress, panics, state comparison |
//! | [`intake`] | admission, the quota, gateway feedback |
//! | [`reads`] | direct reads |
//! | [`waiting_reads`] | reads that wait for news, and their pace |
//! | [`retried_reads`] | reads that have timed out, and may be slow |
//! | [`stuck_reads`] | reads that occupy a member, and may never return |
//! | [`local_reads`] | local reads |
//! | [`load`] | queueing delay and overload detection |
//! | [`refusals`] | the log of refused requests |
//!
//! Each module depends only on those above it.

pub(super) mod bodies;
pub(super) mod execution;
pub(super) mod intake;
pub(super) mod load;
pub(super) mod local_reads;
pub(super) mod reads;
pub(super) mod refusals;
pub(super) mod retried_reads;
pub(super) mod stuck_reads;
pub(super) mod waiting_reads;
