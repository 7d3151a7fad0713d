//! Containers that know nothing of the protocol.

pub(crate) mod digest_map;
pub(crate) mod fair_queue;
