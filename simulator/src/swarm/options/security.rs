//! Options for keys, encryption and attackers.

use super::cluster::ClusterOptions;
use super::frontend::FrontendOptions;
use super::random::Draw;
use crate::WorldConfig;

/// Keys and encryption, and the attacks on them.
#[derive(Clone, PartialEq, Debug)]
pub struct SecurityOptions {
    /// Whether the nodes have secret keys. The forger then also sends from the aggregator's
    /// address, as if it had compromised the aggregator.
    pub keys: bool,
    /// Whether all processes seal (encrypt and authenticate) their datagrams with real packet
    /// protectors.
    pub seals: bool,
    /// Whether a process outside the group sends forged messages.
    pub forgeries: bool,
    /// Share of the messages between nodes that are preceded by a forged invalid message from the
    /// same address.
    pub imposters: f64,
    /// Whether a client attempts operations that its key does not permit.
    pub intruder: bool,
    /// Whether an attacker replays recorded datagrams. Applies only if `seals` is set.
    pub replays: bool,
    /// Whether the clocks of packet protectors (the encryption layer) jump. Applies only if `seals`
    /// is set.
    pub protector_clocks: bool,
    /// Whether clients, gateways, routers and aggregators reload their key files. Applies only if
    /// `seals` is set.
    pub key_reloads: bool,
}

impl SecurityOptions {
    pub(super) fn draw(draw: Draw, cluster: &ClusterOptions, frontend: &FrontendOptions) -> Self {
        let may_have_frontend = !cluster.is_replicated() || frontend.gateway.is_some();
        Self {
            keys: draw.chance("keys", 0.3),
            seals: draw.chance("seals", 0.15),
            forgeries: draw.chance("forgeries", if may_have_frontend { 0.7 } else { 0.2 }),
            imposters: if draw.chance("imposters", 0.4) {
                0.03
            } else {
                0.0
            },
            intruder: draw.chance("intruder", 0.15),
            replays: draw.chance("replays", 0.8),
            protector_clocks: draw.chance("guard clocks", 0.7),
            key_reloads: draw.chance("key reloads", 0.4),
        }
    }

    pub(super) fn configure(&self, config: &mut WorldConfig) {
        config.seals = self.seals;
        if self.keys {
            config.node.digest_key = r2p2::DigestKey::new([7; 16]);
        }
    }
}
