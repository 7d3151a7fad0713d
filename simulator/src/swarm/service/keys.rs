use std::sync::Arc;

use history::subject::NamedKey;
use r2p2::wire::ClientKey;
use r2p2_seal::client_number;
use rand::RngExt;
use rand::rngs::SmallRng;

const OPERATOR: &str = "admin";

/// The keys of the simulated clients, which take them in turn. Only the first has operator rights.
///
/// There are few of them, so that a random grant often reaches a client that then sends a request.
#[derive(Clone, Debug)]
pub(crate) struct Keys(Arc<[NamedKey]>);

impl Default for Keys {
    fn default() -> Self {
        Self::new(&["alice", "bob", "carol"])
    }
}

impl Keys {
    /// Returns the operator's key, followed by ordinary ones with these `names`.
    pub(crate) fn new(names: &[&str]) -> Self {
        let ordinary = names.iter().copied().filter(|name| *name != OPERATOR);
        let names = [OPERATOR].into_iter().chain(ordinary);
        let keys = names.map(|name| NamedKey::new(name, client_number(name)));
        Self(keys.collect())
    }

    pub(crate) fn all(&self) -> &[NamedKey] {
        &self.0
    }

    pub(crate) fn of(&self, client: usize) -> &NamedKey {
        &self.0[client % self.0.len()]
    }

    pub(crate) fn is_operator(&self, client: usize) -> bool {
        client.is_multiple_of(self.0.len())
    }

    pub(crate) fn rights_of(&self, client: usize) -> u8 {
        if self.is_operator(client) {
            ClientKey::WRITE | ClientKey::OPERATE
        } else {
            ClientKey::WRITE
        }
    }

    pub(super) fn random(&self, rng: &mut SmallRng) -> &NamedKey {
        self.of(rng.random_range(0..self.0.len()))
    }

    pub(super) fn name_of(&self, number: u64) -> Option<&str> {
        let key = self.0.iter().find(|key| key.number() == number);
        key.map(NamedKey::name)
    }

    /// Replaces the keys' numbers in `text`, which mean nothing to a reader.
    pub(super) fn name_numbers(&self, text: String) -> String {
        self.0.iter().fold(text, |text, key| {
            let name = format!("client_key_of({:?})", key.name());
            text.replace(&key.number().to_string(), &name)
        })
    }
}
