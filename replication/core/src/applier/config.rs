use r2p2::Address;
use r2p2::server::RESPONSE_BYTES_MAX;
use r2p2::wire::{HEADER_LEN, PAYLOAD_MAX};

use crate::Format;
use crate::id::NodeId;
use crate::log::settings::Settings;

/// Configuration of an [`Applier`](super::Applier).
///
/// Only `settings` affects the replicated state.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct ApplierConfig {
    /// This node's id. The applier only replies to entries that name it as the replier.
    pub me: NodeId,
    /// Maximum UDP payload to a client in bytes, including the header.
    pub packet_max: usize,
    /// Memory limit in bytes for multi-packet replies, which are kept until clients pull them.
    pub response_bytes_max: usize,
    /// Initial membership epoch, until the log or a [`Work::Epoch`](super::Work::Epoch) raises it.
    pub epoch: u64,
    /// Settings used until a log entry replaces them, which never happens in `unreplicated` mode.
    ///
    /// `reply_max` must fit in 65,535 packets of `packet_max` bytes.
    pub settings: Settings,
    /// Newest snapshot format to accept. Only the simulator changes this, to act as a later
    /// release.
    pub format: Format,
    /// Gateways and routers to send feedback about answered requests to.
    pub forwarders: Vec<Address>,
    /// Id of the applier's [`r2p2::feedback`] stream. Must be new for each process, and differ from
    /// that of the node's own stream, which has the same source address.
    pub feedback_epoch: u64,
    /// Initial event retransmission round, or `None` to derive it from the time. Simulations start
    /// just before the round number wraps around.
    pub initial_round: Option<u64>,
    /// Number of threads that run [jobs](super::Job) and [slow reads](super::SlowRead). With 0,
    /// everything runs on the applier's thread.
    pub workers: usize,
}

impl ApplierConfig {
    /// The default configuration for node `me`.
    #[must_use]
    pub fn new(me: NodeId) -> Self {
        Self {
            me,
            packet_max: HEADER_LEN + PAYLOAD_MAX,
            response_bytes_max: RESPONSE_BYTES_MAX,
            epoch: 1,
            settings: Settings::default(),
            format: Format::NEWEST,
            forwarders: Vec::new(),
            feedback_epoch: 0,
            initial_round: None,
            workers: 0,
        }
    }
}
