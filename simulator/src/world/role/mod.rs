pub(super) mod aggregator;
pub(super) mod forwarder;
pub(super) mod gateway;
pub(super) mod host;
