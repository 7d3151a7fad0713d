//! A cluster's secrets, and the keys derived from them. Only nodes and operators hold the
//! [`ClusterSecrets`], which can't be recovered from derived keys.

use r2p2::wire::{ClientKey, KeyEpochs};
use r2p2::{Address, DigestKey};

use crate::key::{Gates, Key, KeyName, Purpose, Secret, Source};
use crate::protector::{Accepted, Aggregation, ProtectorConfig, SocketRole};

/// Secrets with their key rotation epochs. The first is used for sending, and all are accepted.
pub type Epochs<T = Secret> = Vec<(u8, T)>;

/// A step of key rotation. Each must be followed by a rolling restart of all nodes.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Rotation {
    /// Accept new secrets, but keep sending with the old.
    Add,
    /// Send with the new secrets, but keep accepting the old.
    Use,
    /// Remove the old secrets, revoking all keys derived from them.
    Drop,
}

/// Predicates on plaintext packets that select the messages involving the aggregator.
#[derive(Clone, Copy, Debug)]
pub struct AggregatedMessages {
    /// Whether the aggregator needs to read the message.
    pub reads: fn(&[u8]) -> bool,
    /// Whether the aggregator may send the message.
    pub writes: fn(&[u8]) -> bool,
}

/// The three secrets from which all keys of a cluster are derived.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct ClusterSecrets {
    // Neither list is ever empty.
    members: Epochs,
    clients: Epochs,
    archive: Secret,
}

impl ClusterSecrets {
    /// Creates the secrets of a new cluster. `random` must return a fresh secret each time.
    pub fn generate(mut random: impl FnMut() -> Secret) -> Self {
        Self {
            members: vec![(1, random())],
            clients: vec![(1, random())],
            archive: random(),
        }
    }

    /// Restores stored secrets. Returns `None` if `members` or `clients` is empty.
    pub fn new(members: Epochs, clients: Epochs, archive: Secret) -> Option<Self> {
        if members.is_empty() || clients.is_empty() {
            return None;
        }
        Some(Self {
            members,
            clients,
            archive,
        })
    }

    /// Returns the secrets for traffic among nodes and network roles.
    pub fn members(&self) -> &[(u8, Secret)] {
        &self.members
    }

    /// Returns the secrets for client traffic.
    pub fn clients(&self) -> &[(u8, Secret)] {
        &self.clients
    }

    /// Returns the epochs whose client keys are accepted.
    pub fn client_epochs(&self) -> KeyEpochs {
        self.clients
            .iter()
            .map(|(epoch, _)| KeyEpochs::only(*epoch))
            .fold(KeyEpochs::NONE, KeyEpochs::union)
    }

    /// Returns the secret for digests and address tokens, which is never rotated.
    pub const fn archive(&self) -> &Secret {
        &self.archive
    }

    /// Performs one step of key rotation. `random` must return a fresh secret each time. Fails with
    /// the expected step if that isn't `step`, because repeating or skipping a step would silently
    /// keep the old secrets.
    pub fn rotate(
        &mut self,
        step: Rotation,
        mut random: impl FnMut() -> Secret,
    ) -> Result<(), Rotation> {
        let next_epoch = |epoch: u8| epoch % KeyEpochs::LAST + 1;
        let expected = match self.members[..] {
            [_] => Rotation::Add,
            [(active, _), (other, _)] if other == next_epoch(active) => Rotation::Use,
            _ => Rotation::Drop,
        };
        if step != expected {
            return Err(expected);
        }

        for list in [&mut self.members, &mut self.clients] {
            match step {
                Rotation::Add => list.push((next_epoch(list[0].0), random())),
                Rotation::Use => list.reverse(),
                Rotation::Drop => list.truncate(1),
            }
        }
        Ok(())
    }

    /// Returns the key for request digests. Clients don't have it, so they can't construct
    /// collisions.
    pub fn digest_key(&self) -> DigestKey {
        let secret = self.archive.derive("digest");
        DigestKey::new(std::array::from_fn(|i| secret.bytes()[i]))
    }

    /// Derives a client's keys in the current epoch. See [`ClientKey`] for `number` and `rights`,
    /// and [`KeyName`] for `expiry`.
    pub fn client(&self, number: u64, rights: u8, expiry: u32) -> ClientKeys {
        let (epoch, secret) = &self.clients[0];
        let source = Source::new(secret);

        ClientKeys {
            request: source.key(KeyName {
                number,
                rights,
                purpose: Purpose::Request,
                epoch: *epoch,
                expiry,
            }),
            answer: source.key(KeyName::to_client(Purpose::Reply, *epoch, number)),
            refusal: Source::new(&secret.derive(REFUSALS)).key(KeyName::to_client(
                Purpose::Refusal,
                *epoch,
                number,
            )),
        }
    }

    /// Derives the owner's client keys, which have all permissions.
    pub fn owner(&self) -> ClientKeys {
        self.client(ClientKey::OWNER, ClientKey::WRITE | ClientKey::OPERATE, 0)
    }

    /// Derives the keys of gateways and routers.
    pub fn gateway(&self) -> GatewayKeys {
        GatewayKeys {
            roles: derive_all(&self.members, ROLES),
            feedback: derive_all(&self.members, FEEDBACK),
            refusals: derive_all(&self.clients, REFUSALS),
            gates: to_sources(&self.clients)
                .into_iter()
                .map(|(epoch, source)| (epoch, source.gates()))
                .collect(),
        }
    }

    /// Derives the keys of aggregators.
    pub fn aggregator(&self) -> AggregatorKeys {
        AggregatorKeys {
            roles: derive_all(&self.members, ROLES),
            aggregation: derive_all(&self.members, AGGREGATION),
        }
    }

    /// Configures a protector for one thread of a node.
    pub fn protector(
        &self,
        blank: ProtectorConfig,
        sockets: Vec<SocketRole>,
        messages: AggregatedMessages,
    ) -> ProtectorConfig {
        let feedback = derive_all(&self.members, FEEDBACK);
        let aggregation = derive_all(&self.members, AGGREGATION);
        let accepted = [
            accept_rules(Purpose::Members, &self.members),
            accept_rules(Purpose::Request, &self.clients),
            accept_rules(Purpose::Aggregation, &aggregation),
            accept_rules(Purpose::Announcement, &feedback),
        ];
        let AggregatedMessages {
            reads: seals,
            writes: opens,
        } = messages;

        ProtectorConfig {
            sockets,
            accepted: accepted.concat(),
            aggregation: sending_key(Purpose::Aggregation, &aggregation).map(|key| Aggregation {
                key,
                seals,
                opens,
            }),
            messages: sending_key(Purpose::Members, &self.members),
            feedback: sending_key(Purpose::Feedback, &feedback),
            announcements: sending_key(Purpose::Announcement, &feedback),
            clients: Some((Purpose::Reply, to_sources(&self.clients))),
            // One token must be valid at all nodes, even during a rolling key rotation.
            addresses: Some(self.archive.derive("addresses")),
            ..blank
        }
    }
}

/// The contents of a client's key file.
#[derive(Clone, Debug)]
pub struct ClientKeys {
    /// Key for the client's requests.
    pub request: Key,
    /// Key for replies from nodes.
    pub answer: Key,
    /// Key for refusals from gateways and routers.
    pub refusal: Key,
}

impl ClientKeys {
    /// Configures a client's protector. `frontend` is its gateway or router, if any.
    pub fn protector(&self, blank: ProtectorConfig, frontend: Option<Address>) -> ProtectorConfig {
        let accepted = [&self.answer, &self.refusal]
            .map(|key| Accepted::Key(Box::new(key.clone())))
            .to_vec();
        ProtectorConfig {
            accepted,
            requests: Some(self.request.clone()),
            frontend,
            ..blank
        }
    }
}

/// The contents of a gateway's or router's key file.
#[derive(Clone, Debug)]
pub struct GatewayKeys {
    /// Secrets for status requests and their replies.
    pub roles: Epochs,
    /// Secrets for FEEDBACK from nodes.
    pub feedback: Epochs,
    /// Secrets for refusing and challenging clients.
    pub refusals: Epochs,
    /// Secrets for checking requests without decrypting them.
    pub gates: Epochs<Gates>,
}

impl GatewayKeys {
    /// Configures the protector of a gateway or router at `address`.
    pub fn protector(&self, blank: ProtectorConfig, address: Address) -> ProtectorConfig {
        let requests = self
            .gates
            .iter()
            .map(|&(epoch, gates)| Accepted::Unopened(Purpose::Request, epoch, gates));
        let mut config = role_config(blank, &self.roles);
        config.accepted.extend(requests);
        config
            .accepted
            .extend(accept_rules(Purpose::Feedback, &self.feedback));
        config
            .accepted
            .extend(accept_rules(Purpose::Announcement, &self.feedback));

        ProtectorConfig {
            sockets: vec![SocketRole {
                address,
                answers: 0,
            }],
            announcements: sending_key(Purpose::Announcement, &self.feedback),
            clients: Some((Purpose::Refusal, to_sources(&self.refusals))),
            ..config
        }
    }
}

/// The contents of an aggregator's key file.
#[derive(Clone, Debug)]
pub struct AggregatorKeys {
    /// Secrets for status requests and their replies.
    pub roles: Epochs,
    /// Secrets for messages between nodes and the aggregator.
    pub aggregation: Epochs,
}

impl AggregatorKeys {
    /// Configures an aggregator's protector.
    pub fn protector(
        &self,
        blank: ProtectorConfig,
        sockets: Vec<SocketRole>,
        messages: AggregatedMessages,
    ) -> ProtectorConfig {
        let mut config = role_config(blank, &self.roles);
        config
            .accepted
            .extend(accept_rules(Purpose::Aggregation, &self.aggregation));
        let rules = |key| Aggregation {
            key,
            seals: |_| true,
            opens: messages.reads,
        };
        ProtectorConfig {
            sockets,
            aggregation: sending_key(Purpose::Aggregation, &self.aggregation).map(rules),
            ..config
        }
    }
}

/// Configures a protector for querying the status of a gateway, router or aggregator with its
/// `roles` secrets.
pub fn status_protector(blank: ProtectorConfig, roles: &[(u8, Secret)]) -> ProtectorConfig {
    ProtectorConfig {
        accepted: accept_rules(Purpose::Roles, roles),
        requests: sending_key(Purpose::Roles, roles),
        ..blank
    }
}

const ROLES: &str = "roles";
const FEEDBACK: &str = "feedback";
const AGGREGATION: &str = "aggregation";
const REFUSALS: &str = "refusals";

fn role_config(blank: ProtectorConfig, roles: &[(u8, Secret)]) -> ProtectorConfig {
    let addresses = Some(blank.seed.derive("addresses"));
    ProtectorConfig {
        accepted: accept_rules(Purpose::Roles, roles),
        answers: sending_key(Purpose::Roles, roles),
        addresses,
        ..blank
    }
}

fn derive_all(secrets: &[(u8, Secret)], label: &str) -> Epochs {
    secrets
        .iter()
        .map(|(epoch, secret)| (*epoch, secret.derive(label)))
        .collect()
}

fn to_sources(secrets: &[(u8, Secret)]) -> Epochs<Source> {
    secrets
        .iter()
        .map(|(epoch, secret)| (*epoch, Source::new(secret)))
        .collect()
}

fn accept_rules(purpose: Purpose, secrets: &[(u8, Secret)]) -> Vec<Accepted> {
    to_sources(secrets)
        .into_iter()
        .map(|(epoch, source)| Accepted::Of(purpose, epoch, source))
        .collect()
}

fn sending_key(purpose: Purpose, secrets: &[(u8, Secret)]) -> Option<Key> {
    secrets
        .first()
        .map(|(epoch, secret)| Source::new(secret).key(KeyName::shared(purpose, *epoch)))
}
