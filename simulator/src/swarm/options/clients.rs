//! Options of the clients.

use std::time::Duration;

use r2p2::wire::Policy;

use super::bundles::Bundles;
use super::random::Draw;
use crate::WorldConfig;

/// The number of clients, and how they send their requests.
#[derive(Clone, PartialEq, Debug)]
pub struct ClientOptions {
    /// Number of clients with sessions.
    pub with_sessions: usize,
    /// Number of clients without sessions. Their writes go to registers that are not checked.
    pub plain: usize,
    /// Whether clients first send a read to a single node.
    pub direct_reads: bool,
    /// How clients form bundles (several operations in one request); `None` if they do not. Behind
    /// a gateway or router, clients only submit in bursts.
    pub bundles: Option<Bundles>,
    /// If set, the R2P2 routing policy in the headers of all requests, whatever their operation. It
    /// is not used with a gateway or router, because these act on the policy.
    pub policy: Option<Policy>,
    /// If set, clients with sessions have only this many request ids, so they reuse them soon.
    /// Duplicates of replies then arrive late at times.
    pub few_rids: Option<usize>,
}

impl ClientOptions {
    pub(super) fn draw(draw: Draw) -> Self {
        Self {
            with_sessions: draw.range("clients", 1..=8),
            plain: if draw.chance("plain", 0.3) {
                draw.range("plain clients", 1..=2)
            } else {
                0
            },
            direct_reads: draw.chance("direct reads", 0.5),
            bundles: Bundles::draw(draw),
            policy: if draw.chance("odd policy", 0.1) {
                *draw.pick("policy", &POLICIES)
            } else {
                None
            },
            few_rids: draw
                .chance("few rids", 0.25)
                .then(|| *draw.pick("rids", &[16, 32, 64])),
        }
    }

    /// Returns the number of all clients.
    pub fn count(&self) -> usize {
        self.with_sessions + self.plain
    }

    /// Returns the maximum number of operations in a request.
    pub fn bundle_max(&self) -> usize {
        self.bundles.map_or(1, |bundles| bundles.operations_max)
    }

    /// Applies everything but `policy`, which other options may rule out.
    pub(super) fn configure(&self, config: &mut WorldConfig) {
        config.clients = self.count();
        config.rid_count = self.few_rids;
        // A client that gave up would hide a missing reply.
        config.client.timeout = Duration::from_secs(3600);
        config.client.direct_reads = self.direct_reads;
        config.client.single_reads_to_group = true;
        config.client.bundle_max = self.bundle_max();
    }
}

/// Policies that no client should use for requests to a group.
const POLICIES: [Option<Policy>; 2] = [Some(Policy::Fixed), Some(Policy::LoadBalanced)];
