//! Configuration of an [`Applier`](super::Applier).

use r2p2::Address;
use r2p2::server::RESPONSE_BYTES_MAX;
use r2p2::wire::{HEADER_LEN, PAYLOAD_MAX};

use crate::Format;
use crate::id::NodeId;
use crate::log::settings::Settings;

/// Configuration of an [`Applier`](super::Applier), which executes committed entries and sends the
/// replies.
///
/// Nothing in it determines replicated state, except that `settings` apply until a log entry sets
/// others. Without a log (mode `unreplicated`) they always apply.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct ApplierConfig {
    /// Id of this node. Each request's log entry names the node that answers the client, and the
    /// applier replies only for entries with this id.
    pub me: NodeId,
    /// Maximum UDP payload to a client in bytes, including the header.
    pub packet_max: usize,
    /// Memory in bytes for the replies of several packets, which are kept until their clients have
    /// pulled them.
    pub response_bytes_max: usize,
    /// Initial epoch (version number) of the membership. Responses report it to clients until the
    /// log or a [`Work::Epoch`](super::Work::Epoch) raises it.
    pub epoch: u64,
    /// Initial cluster settings. Their `reply_max` must not exceed what 65 535 packets of
    /// `packet_max` bytes can carry.
    pub settings: Settings,
    /// Newest version of the data layouts that this program knows. The applier refuses a snapshot
    /// of a later one. Only the simulator changes this field, to simulate a later release.
    pub format: Format,
    /// Gateways and routers, which receive feedback about the requests that this node has answered;
    /// see [`Applier::flush`].
    ///
    /// [`Applier::flush`]: super::Applier::flush
    pub forwarders: Vec<Address>,
    /// Id of the stream of FEEDBACK packets in which the applier reports answered requests to
    /// gateways and routers ([`r2p2::feedback`]). Each process needs a new id. The node core sends
    /// its own stream from the same address, so the two ids must differ.
    pub feedback_epoch: u64,
    /// Initial value of the retransmission round counter, or `None` to derive it from the time. The
    /// leader numbers each round in which it resends messages that the service has pushed to a
    /// client (docs/internals/protocol/services.md#events). Simulations choose a value just before
    /// the round numbers in packets wrap around.
    pub rounds_after: Option<u64>,
    /// Number of threads that run [jobs](super::Job). With 0, the applier executes everything
    /// itself.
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
            rounds_after: None,
            workers: 0,
        }
    }
}
