//! The secrets of a cluster, the keys that each kind of process gets from them, and the
//! configuration of its protector (docs/internals/protocol/keys.md).
//!
//! Only nodes and operators have the [`ClusterSecrets`]. The secrets cannot be computed from
//! [`ClientKeys`], [`GatewayKeys`] or [`AggregatorKeys`].
//!
//! Each method that configures a protector completes a `blank` one from [`ProtectorConfig::new`].

use r2p2::wire::ClientKey;
use r2p2::{Address, DigestKey};

use crate::key::{Gates, Key, KeyName, Purpose, Secret, Source};
use crate::protector::{Accepted, Aggregation, ProtectorConfig, SocketRole};

/// Secrets, each with its epoch (its generation in key rotation). The first is used for sending,
/// and all are accepted on receipt.
pub type Epochs<T = Secret> = Vec<(u8, T)>;

/// A step of the replacement of keys. Between two steps, all nodes have to be restarted with the
/// new secrets, one after the other.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Rotation {
    /// First step of a key rotation: adds new secrets. Nodes accept packets encrypted with them,
    /// but still send with the old secrets.
    Add,
    /// The second step of a key rotation: nodes send with the newest secrets, and still accept the
    /// old ones.
    Use,
    /// The last step of a key rotation: removes the old secrets. Keys derived from those secrets no
    /// longer give access.
    Drop,
}

/// Two predicates that recognise the messages between nodes that involve the aggregator, a process
/// that merges the followers' acknowledgements. Both take an unencrypted packet.
#[derive(Clone, Copy, Debug)]
pub struct AggregatedMessages {
    /// Returns whether the aggregator, which merges the followers' acknowledgements, has to read
    /// the given message between nodes.
    pub reads: fn(&[u8]) -> bool,
    /// Returns whether a message between nodes is of a kind that an aggregator (a process that
    /// merges acknowledgements) may send.
    pub writes: fn(&[u8]) -> bool,
}

/// The three secrets from which all keys of a cluster are derived.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct ClusterSecrets {
    /// Secrets for messages between nodes, and for traffic with gateways, routers and aggregators.
    /// Never empty.
    members: Epochs,
    /// Secrets from which the keys for client requests and their replies are derived. There is one,
    /// or two during a key rotation. Never empty.
    clients: Epochs,
    archive: Secret,
}

impl ClusterSecrets {
    /// Creates the secrets of a new cluster. `draw` returns a new random secret.
    pub fn generate(mut draw: impl FnMut() -> Secret) -> Self {
        Self {
            members: vec![(1, draw())],
            clients: vec![(1, draw())],
            archive: draw(),
        }
    }

    /// Creates the cluster's secrets from stored values. Returns `None` if `members` or `clients`
    /// is empty.
    pub fn new(members: Epochs, clients: Epochs, archive: Secret) -> Option<Self> {
        (!members.is_empty() && !clients.is_empty()).then_some(Self {
            members,
            clients,
            archive,
        })
    }

    /// Returns the secrets for messages between nodes, and for traffic with gateways, routers and
    /// aggregators.
    pub fn members(&self) -> &[(u8, Secret)] {
        &self.members
    }

    /// Returns the secrets from which the keys for client requests and their replies are derived.
    /// Each comes with the number of its key rotation.
    pub fn clients(&self) -> &[(u8, Secret)] {
        &self.clients
    }

    /// Returns the one secret that key rotation never replaces. Nodes use it for the hashes that
    /// identify requests in the log, and for the tokens that validate client addresses.
    pub const fn archive(&self) -> &Secret {
        &self.archive
    }

    /// Performs one step of key rotation. `draw` returns a new random secret.
    ///
    /// # Errors
    /// Returns the step that is due, if `step` is a different one. A repeated or omitted step would
    /// keep the old secrets, and the operator would not know.
    pub fn rotate(
        &mut self,
        step: Rotation,
        mut draw: impl FnMut() -> Secret,
    ) -> Result<(), Rotation> {
        // 0 is no epoch, and a client's key names only four bits of it.
        let after = |epoch: u8| epoch % 15 + 1;
        let due = match self.members[..] {
            [_] => Rotation::Add,
            [(used, _), (other, _)] if other == after(used) => Rotation::Use,
            _ => Rotation::Drop,
        };
        if step != due {
            return Err(due);
        }
        for list in [&mut self.members, &mut self.clients] {
            match step {
                Rotation::Add => list.push((after(list[0].0), draw())),
                Rotation::Use => list.reverse(),
                Rotation::Drop => list.truncate(1),
            }
        }
        Ok(())
    }

    /// Returns the key for the keyed hashes (digests) that identify requests. Clients do not have
    /// this key, so they cannot construct two different requests with the same digest.
    pub fn digest_key(&self) -> DigestKey {
        let secret = self.archive.derive("digest");
        DigestKey::new(std::array::from_fn(|i| secret.bytes()[i]))
    }

    /// Derives a client's keys from the cluster's current secret for clients. `serial` is the
    /// client's serial number. `rights` says what the client may do, as in [`ClientKey`], and
    /// `expiry` says when its key expires, as in [`KeyName`].
    pub fn client(&self, serial: u32, rights: u8, expiry: u32) -> ClientKeys {
        let (epoch, secret) = &self.clients[0];
        let number = ClientKey::number(*epoch, serial);
        let source = Source::new(secret);
        let client = Some(ClientKey { number, rights });
        ClientKeys {
            request: source.key(KeyName {
                client,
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

    /// Derives the client keys for a holder of the cluster's secrets. These keys grant all rights.
    pub fn owner(&self) -> ClientKeys {
        self.client(ClientKey::OWNER, ClientKey::WRITE | ClientKey::OPERATE, 0)
    }

    /// Derives the keys of gateways and routers.
    pub fn gateway(&self) -> GatewayKeys {
        GatewayKeys {
            roles: derive(&self.members, ROLES),
            feedback: derive(&self.members, FEEDBACK),
            refusals: derive(&self.clients, REFUSALS),
            gates: sources(&self.clients)
                .into_iter()
                .map(|(epoch, source)| (epoch, source.gates()))
                .collect(),
        }
    }

    /// Derives the keys of aggregators.
    pub fn aggregator(&self) -> AggregatorKeys {
        AggregatorKeys {
            roles: derive(&self.members, ROLES),
            aggregation: derive(&self.members, AGGREGATION),
        }
    }

    /// Completes the configuration `blank` with the keys that one thread of a node needs to encrypt
    /// and authenticate its packets, and returns it. `sockets` are the node's sockets, by index.
    /// `messages` selects which messages use the key shared with the aggregator, the process that
    /// merges the followers' acknowledgements.
    pub fn protector(
        &self,
        blank: ProtectorConfig,
        sockets: Vec<SocketRole>,
        messages: AggregatedMessages,
    ) -> ProtectorConfig {
        let feedback = derive(&self.members, FEEDBACK);
        let aggregation = derive(&self.members, AGGREGATION);
        let accepted = [
            accept(Purpose::Members, &self.members),
            accept(Purpose::Request, &self.clients),
            accept(Purpose::Aggregation, &aggregation),
            accept(Purpose::Announcement, &feedback),
        ];
        let AggregatedMessages {
            reads: seals,
            writes: opens,
        } = messages;
        ProtectorConfig {
            sockets,
            accepted: accepted.concat(),
            aggregation: in_use(Purpose::Aggregation, &aggregation).map(|key| Aggregation {
                key,
                seals,
                opens,
            }),
            messages: in_use(Purpose::Members, &self.members),
            feedback: in_use(Purpose::Feedback, &feedback),
            announcements: in_use(Purpose::Announcement, &feedback),
            clients: Some((Purpose::Reply, sources(&self.clients))),
            // A request has one token for all nodes, also while they replace their keys one by one.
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
    /// Key for the replies of nodes.
    pub answer: Key,
    /// Key that protects the packets with which gateways and routers refuse this client's requests.
    pub refusal: Key,
}

impl ClientKeys {
    /// Returns `blank` with this client's keys added, as the configuration for encrypting and
    /// authenticating its packets. `frontend` is the gateway or router to which the client sends.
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

/// The contents of the key file of gateways and routers.
#[derive(Clone, Debug)]
pub struct GatewayKeys {
    /// Secrets for status requests to gateways, routers and aggregators, and for their replies.
    pub roles: Epochs,
    /// Secrets for FEEDBACK, the packets in which nodes report finished requests to a gateway or
    /// router.
    pub feedback: Epochs,
    /// Secrets that protect the packets in which a gateway or router refuses a client's request, or
    /// challenges the client to prove itself.
    pub refusals: Epochs,
    /// Secrets that let a gateway or router verify, without decrypting a request, that its sender
    /// holds a valid client credential.
    pub gates: Epochs<Gates>,
}

impl GatewayKeys {
    /// Adds to the configuration `blank` the keys that a gateway or router at `address` needs to
    /// authenticate and encrypt its packets, and returns the result.
    pub fn protector(&self, blank: ProtectorConfig, address: Address) -> ProtectorConfig {
        let requests = self
            .gates
            .iter()
            .map(|&(epoch, gates)| Accepted::Unopened(Purpose::Request, epoch, gates));
        let mut config = role(blank, &self.roles);
        config.accepted.extend(requests);
        config
            .accepted
            .extend(accept(Purpose::Feedback, &self.feedback));
        config
            .accepted
            .extend(accept(Purpose::Announcement, &self.feedback));
        ProtectorConfig {
            sockets: vec![SocketRole {
                address,
                answers: 0,
            }],
            announcements: in_use(Purpose::Announcement, &self.feedback),
            clients: Some((Purpose::Refusal, sources(&self.refusals))),
            ..config
        }
    }
}

/// The contents of the key file of aggregators.
#[derive(Clone, Debug)]
pub struct AggregatorKeys {
    /// Secrets for status requests to gateways, routers and aggregators, and for their replies.
    pub roles: Epochs,
    /// Secrets that protect the messages between the nodes and an aggregator, the process that
    /// combines the followers' acknowledgements.
    pub aggregation: Epochs,
}

impl AggregatorKeys {
    /// Returns the configuration with which an aggregator, a process that merges Raft
    /// acknowledgements, encrypts and authenticates its packets. The result is `blank` with these
    /// keys added. `sockets` gives the purpose of each socket, by index. `messages` says which
    /// messages between nodes the aggregator has to decrypt.
    pub fn protector(
        &self,
        blank: ProtectorConfig,
        sockets: Vec<SocketRole>,
        messages: AggregatedMessages,
    ) -> ProtectorConfig {
        let mut config = role(blank, &self.roles);
        config
            .accepted
            .extend(accept(Purpose::Aggregation, &self.aggregation));
        let rules = |key| Aggregation {
            key,
            seals: |_| true,
            opens: messages.reads,
        };
        ProtectorConfig {
            sockets,
            aggregation: in_use(Purpose::Aggregation, &self.aggregation).map(rules),
            ..config
        }
    }
}

/// Returns the packet encryption settings with which an operator asks a gateway, router or
/// aggregator for its status. The keys derive from the secrets in `roles`, the field of that name
/// in `GatewayKeys` or `AggregatorKeys`. All other settings come from `blank`.
pub fn status_protector(blank: ProtectorConfig, roles: &[(u8, Secret)]) -> ProtectorConfig {
    ProtectorConfig {
        accepted: accept(Purpose::Roles, roles),
        requests: in_use(Purpose::Roles, roles),
        ..blank
    }
}

// Labels of derived secrets.
const ROLES: &str = "roles";
const FEEDBACK: &str = "feedback";
const AGGREGATION: &str = "aggregation";
const REFUSALS: &str = "refusals";

/// Adds to the configuration `blank` the keys that a gateway, router or aggregator needs to answer
/// status requests. With this configuration, a requester must first present a token that proves its
/// source address.
fn role(blank: ProtectorConfig, roles: &[(u8, Secret)]) -> ProtectorConfig {
    let addresses = Some(blank.seed.derive("addresses"));
    ProtectorConfig {
        accepted: accept(Purpose::Roles, roles),
        answers: in_use(Purpose::Roles, roles),
        addresses,
        ..blank
    }
}

fn derive(secrets: &[(u8, Secret)], label: &str) -> Epochs {
    secrets
        .iter()
        .map(|(epoch, secret)| (*epoch, secret.derive(label)))
        .collect()
}

fn sources(secrets: &[(u8, Secret)]) -> Epochs<Source> {
    secrets
        .iter()
        .map(|(epoch, secret)| (*epoch, Source::new(secret)))
        .collect()
}

fn accept(purpose: Purpose, secrets: &[(u8, Secret)]) -> Vec<Accepted> {
    sources(secrets)
        .into_iter()
        .map(|(epoch, source)| Accepted::Of(purpose, epoch, source))
        .collect()
}

fn in_use(purpose: Purpose, secrets: &[(u8, Secret)]) -> Option<Key> {
    secrets
        .first()
        .map(|(epoch, secret)| Source::new(secret).key(KeyName::shared(purpose, *epoch)))
}
