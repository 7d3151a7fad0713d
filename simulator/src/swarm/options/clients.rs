use std::time::Duration;

use r2p2::wire::Policy;

use super::bundles::Bundles;
use super::random::Sampler;
use crate::WorldConfig;

/// Client count and behavior.
#[derive(Clone, PartialEq, Debug)]
pub struct ClientOptions {
    /// Number of clients with sessions.
    pub with_sessions: usize,
    /// Number of sessionless clients. They write to unchecked registers.
    pub plain: usize,
    /// Clients first send a read to a single node.
    pub direct_reads: bool,
    /// How clients bundle, if at all. Behind a gateway or router, they only submit in bursts.
    pub bundles: Option<Bundles>,
    /// Forces this R2P2 policy on all requests. Unused with a gateway or router, which act on it.
    pub policy: Option<Policy>,
    /// Limits clients with sessions to this many request ids, so that late duplicate replies meet
    /// reused ids.
    pub few_rids: Option<usize>,
    /// Clients with sessions keep their writes in order.
    pub ordered: bool,
    /// For how long half of the reads in sessions wait for news, if they do.
    pub waiting: Option<Duration>,
}

impl ClientOptions {
    pub(super) fn generate(sampler: Sampler) -> Self {
        Self {
            with_sessions: sampler.range("clients", 1..=8),
            plain: if sampler.chance("plain", 0.3) {
                sampler.range("plain clients", 1..=2)
            } else {
                0
            },
            direct_reads: sampler.chance("direct reads", 0.5),
            bundles: Bundles::generate(sampler),
            policy: if sampler.chance("odd policy", 0.1) {
                *sampler.pick("policy", &UNSUITABLE_POLICIES)
            } else {
                None
            },
            few_rids: sampler
                .chance("few rids", 0.25)
                .then(|| *sampler.pick("rids", &[16, 32, 64])),
            ordered: sampler.chance("ordered", 0.25),
            waiting: sampler
                .chance("waiting", 0.6)
                .then(|| sampler.micros("wait", 1_000..=30_000)),
        }
    }

    /// Returns the total number of clients.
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
        // A client timeout would hide a missing reply.
        config.client.timeout = Duration::from_secs(3600);
        config.client.direct_reads = self.direct_reads;
        config.client.single_reads_to_group = true;
        config.client.bundle_max = self.bundle_max();
    }
}

const UNSUITABLE_POLICIES: [Option<Policy>; 2] = [Some(Policy::Fixed), Some(Policy::LoadBalanced)];
