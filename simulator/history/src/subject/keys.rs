use std::sync::Arc;

use r2p2::wire::ClientKey;
use r2p2_seal::client_number;
use rand::RngExt;
use rand::rngs::SmallRng;

const OPERATOR: &str = "admin";

/// A client's key, as `hovercraft key client NAME` creates it.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct NamedKey {
    name: String,
    number: u64,
    is_operator: bool,
}

impl NamedKey {
    /// Describes the key `name`.
    pub fn new(name: &str, is_operator: bool) -> Self {
        Self {
            name: name.to_owned(),
            number: client_number(name),
            is_operator,
        }
    }

    /// Returns the key's name.
    pub fn name(&self) -> &str {
        &self.name
    }

    /// Returns the number that services see.
    pub fn number(&self) -> u64 {
        self.number
    }

    /// Returns whether the key has operator rights.
    pub fn is_operator(&self) -> bool {
        self.is_operator
    }

    /// Returns the key's [permissions](ClientKey::rights).
    pub fn rights(&self) -> u8 {
        if self.is_operator {
            ClientKey::WRITE | ClientKey::OPERATE
        } else {
            ClientKey::WRITE
        }
    }
}

/// The keys of a test's clients, which take them in turn. Only the first has operator rights.
///
/// There are few of them, so that a random grant often reaches a client that then sends a request.
#[derive(Clone, Debug)]
pub struct Keys(Arc<[NamedKey]>);

impl Default for Keys {
    fn default() -> Self {
        Self::new(&Self::DEFAULT_NAMES)
    }
}

impl Keys {
    /// The names of the ordinary keys, unless the user chooses others.
    pub const DEFAULT_NAMES: [&str; 3] = ["alice", "bob", "carol"];

    /// Returns the operator's key, followed by ordinary ones with these `names`.
    pub fn new(names: &[&str]) -> Self {
        let ordinary = names.iter().copied().filter(|name| *name != OPERATOR);
        let names = [OPERATOR].into_iter().chain(ordinary);
        let keys = names.map(|name| NamedKey::new(name, name == OPERATOR));
        Self(keys.collect())
    }

    /// Returns all keys. There is at least one.
    pub fn all(&self) -> &[NamedKey] {
        &self.0
    }

    /// Returns the key of the client with this number.
    pub fn of(&self, client: usize) -> &NamedKey {
        &self.0[client % self.0.len()]
    }

    /// Picks one of the keys.
    pub fn random(&self, rng: &mut SmallRng) -> &NamedKey {
        self.of(rng.random_range(0..self.0.len()))
    }

    /// Returns the name of the key with this number.
    pub fn name_of(&self, number: u64) -> Option<&str> {
        let key = self.0.iter().find(|key| key.number() == number);
        key.map(NamedKey::name)
    }

    /// Replaces the keys' numbers in `text`, which mean nothing to a reader.
    pub fn name_numbers(&self, text: String) -> String {
        self.0.iter().fold(text, |text, key| {
            let name = format!("client_key_of({:?})", key.name());
            text.replace(&key.number().to_string(), &name)
        })
    }
}
