//! Configuration of an [`Applier`](super::Applier).

use r2p2::Address;
use r2p2::wire::{HEADER_LEN, PAYLOAD_MAX};

use crate::Format;
use crate::id::NodeId;
use crate::log::settings::Settings;

/// Configuration of an [`Applier`](super::Applier).
///
/// Nothing in it determines replicated state, except that `settings` are in force until the log
/// sets others. Without a log (mode `unreplicated`) they stay in force.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct ApplierConfig {
    /// Id of this node. The applier answers the entries that name it as their replier.
    pub me: NodeId,
    /// Maximum UDP payload to a client in bytes, including the header.
    pub packet_max: usize,
    /// Initial epoch of the membership, which answers name until the log or a
    /// [`Work::Epoch`](super::Work::Epoch) raises it.
    pub epoch: u64,
    /// Initial settings. Their `reply_max` is at most what 65 535 packets of `packet_max` carry.
    pub settings: Settings,
    /// Newest format that this program knows. The applier refuses a snapshot of a later one. Only
    /// the simulator changes this field, to make up a later release.
    pub format: Format,
    /// Gateways and routers, which receive feedback about the requests that this node has answered;
    /// see [`Applier::flush`].
    ///
    /// [`Applier::flush`]: super::Applier::flush
    pub forwarders: Vec<Address>,
    /// Epoch under which the applier numbers its feedback ([`r2p2::feedback`]). Each process needs
    /// a new one, different from that of the node core, which replies from the same address.
    pub feedback_epoch: u64,
    /// Number after which each repair of a client's messages numbers its rounds (protocol.md
    /// §5.10). `None` derives it from the time. Simulations begin just before the labels wrap.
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
