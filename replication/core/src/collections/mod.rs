pub(crate) mod digest_map;
pub(crate) mod fair_queue;
