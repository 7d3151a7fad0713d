use super::cluster::ClusterOptions;
use super::frontend::FrontendOptions;
use super::random::Sampler;
use crate::WorldConfig;

/// Keys, encryption and attacks.
#[derive(Clone, PartialEq, Debug)]
pub struct SecurityOptions {
    /// Nodes have secret keys. The forger then also impersonates a compromised aggregator.
    pub keys: bool,
    /// All processes seal their datagrams with real packet protectors.
    pub seals: bool,
    /// An outsider sends forged messages.
    pub forgeries: bool,
    /// Fraction of node-to-node messages preceded by an invalid forgery from the same address.
    pub imposters: f64,
    /// A client tries to exceed its key's permissions.
    pub intruder: bool,
    /// An attacker replays recorded datagrams. Requires `seals`.
    pub replays: bool,
    /// Packet protectors' clocks jump. Requires `seals`.
    pub protector_clocks: bool,
    /// Clients and network roles reload their key files. Requires `seals`.
    pub key_reloads: bool,
}

impl SecurityOptions {
    pub(super) fn generate(
        sampler: Sampler,
        cluster: &ClusterOptions,
        frontend: &FrontendOptions,
    ) -> Self {
        let may_have_frontend = !cluster.is_replicated() || frontend.gateway.is_some();
        Self {
            keys: sampler.chance("keys", 0.3),
            seals: sampler.chance("seals", 0.15),
            forgeries: sampler.chance("forgeries", if may_have_frontend { 0.7 } else { 0.2 }),
            imposters: if sampler.chance("imposters", 0.4) {
                0.03
            } else {
                0.0
            },
            intruder: sampler.chance("intruder", 0.15),
            replays: sampler.chance("replays", 0.8),
            protector_clocks: sampler.chance("guard clocks", 0.7),
            key_reloads: sampler.chance("key reloads", 0.4),
        }
    }

    /// Turns on seals, because only they tell a node which key a client has. The attacks on them
    /// stay as rare as they were, since they test the protocol rather than the service.
    pub(crate) fn require_seals(&mut self) {
        if !self.seals {
            self.seals = true;
            self.replays = false;
            self.protector_clocks = false;
            self.key_reloads = false;
        }
    }

    pub(super) fn configure(&self, config: &mut WorldConfig) {
        config.seals = self.seals;
        if self.keys {
            config.node.digest_key = r2p2::DigestKey::new([7; 16]);
        }
    }
}
