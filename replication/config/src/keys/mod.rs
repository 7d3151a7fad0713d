//! Keys of a cluster: where they are stored, what is derived from them, and the [packet
//! protectors](r2p2_seal::PacketProtector) that use them (docs/internals/protocol/keys.md).
//!
//! The key file of a cluster has three secrets. [`ClusterSecrets`] derives all other keys.
//!
//! | secret | protects | held by |
//! |---|---|---|
//! | `members` | messages between nodes, their connections, traffic with network roles, and backups | nodes |
//! | `clients` | requests and replies | nodes |
//! | `archive` | the identity of requests in the log, and address tokens. It never changes | nodes |
//!
//! Clients, gateways and aggregators get files of their own, from which the secrets cannot be
//! computed.

mod backup;
mod expiry;
mod file;
mod issuing;
mod source;
#[cfg(test)]
mod tests;
mod watch;

use std::path::{Path, PathBuf};

use hovercraft_core::snapshot::SnapshotInfo;
use hovercraft_multicast::message::{is_for_aggregator, may_come_from_aggregator};
use r2p2::wire::ClientKey;
use r2p2::{Address, DigestKey};
use r2p2_seal::{
    AggregatedMessages, AggregatorKeys, ClientKeys, ClusterSecrets, Epochs, Gates, GatewayKeys,
    Key, ProtectorConfig, Secret, SocketRole, status_protector,
};
use r2p2_udp::wall_time;

use expiry::Expiry;
use file::{Hex, KeyFile, Numbered, Owner};
use hovercraft_platform::entropy;

pub use backup::BackupSignatureError;
pub use file::KeyError;
pub use issuing::{create_aggregator, create_client, create_cluster, create_gateway, rotate};
pub use r2p2_seal::Rotation;
pub use source::KeySource;
pub use watch::KeyWatch;

const AGGREGATED: AggregatedMessages = AggregatedMessages {
    reads: is_for_aggregator,
    writes: may_come_from_aggregator,
};

/// The keys that a process has.
#[derive(Clone, Debug)]
pub struct Keys {
    path: PathBuf,
    owner: Owner,
    cluster: Option<ClusterSecrets>,
    client: Option<ClientKeys>,
    gateway: Option<GatewayKeys>,
    aggregator: Option<AggregatorKeys>,
}

impl Keys {
    fn read(path: &Path) -> Result<Self, KeyError> {
        let file = KeyFile::read(path)?;
        let invalid = |why: &str| KeyError::Invalid {
            path: path.to_owned(),
            why: why.to_owned(),
        };
        let numbered = |list: Vec<Numbered>| -> Epochs {
            list.into_iter()
                .map(|one| (one.epoch, Secret::new(one.secret.0)))
                .collect()
        };
        let mut keys = Self {
            path: path.to_owned(),
            owner: file.owner,
            cluster: None,
            client: None,
            gateway: None,
            aggregator: None,
        };
        match file.owner {
            Owner::Cluster => {
                let secrets = |archive: Hex<{ Secret::LEN }>| {
                    ClusterSecrets::new(
                        numbered(file.members),
                        numbered(file.clients),
                        Secret::new(archive.0),
                    )
                };
                let cluster = file
                    .archive
                    .and_then(secrets)
                    .ok_or_else(|| invalid("a secret is missing"))?;
                (keys.client, keys.gateway) = (Some(cluster.owner()), Some(cluster.gateway()));
                (keys.aggregator, keys.cluster) = (Some(cluster.aggregator()), Some(cluster));
            }
            Owner::Client => {
                let key = |hex: Option<Hex<{ Key::LEN }>>| hex.and_then(|hex| Key::parse(&hex.0));
                let all = (key(file.request), key(file.answer), key(file.refusal));
                let (Some(request), Some(answer), Some(refusal)) = all else {
                    return Err(invalid("a key is missing"));
                };
                keys.client = Some(ClientKeys {
                    request,
                    answer,
                    refusal,
                });
            }
            Owner::Gateway
                if file.roles.is_empty() || file.gates.is_empty() || file.refusals.is_empty() =>
            {
                return Err(invalid("a secret is missing"));
            }
            Owner::Gateway if file.feedback.is_empty() => {
                return Err(invalid(
                    "it lacks the secret `feedback`, which `hovercraft key gateway` writes",
                ));
            }
            Owner::Gateway => {
                keys.gateway = Some(GatewayKeys {
                    roles: numbered(file.roles),
                    feedback: numbered(file.feedback),
                    refusals: numbered(file.refusals),
                    gates: file
                        .gates
                        .into_iter()
                        .map(|one| (one.epoch, Gates::new(one.secret.0)))
                        .collect(),
                });
            }
            Owner::Aggregator if file.roles.is_empty() || file.aggregation.is_empty() => {
                return Err(invalid("a secret is missing"));
            }
            Owner::Aggregator => {
                keys.aggregator = Some(AggregatorKeys {
                    roles: numbered(file.roles),
                    aggregation: numbered(file.aggregation),
                });
            }
        }
        Ok(keys)
    }

    fn wrong(&self, is: &'static str, remedy: &'static str) -> KeyError {
        KeyError::WrongKind {
            has: self.owner.name(),
            is,
            remedy,
        }
    }

    /// Returns the configuration with which one thread of a node encrypts and authenticates its
    /// packets. `sockets` gives the purpose of each of the node's sockets, by index. With
    /// `permits_plain`, requests without header extensions are accepted and answered unencrypted.
    ///
    /// # Errors
    /// If these keys were not loaded from the cluster's key file.
    pub fn node(
        &self,
        sockets: Vec<SocketRole>,
        permits_plain: bool,
    ) -> Result<ProtectorConfig, KeyError> {
        let cluster = self
            .cluster
            .as_ref()
            .ok_or_else(|| self.wrong("node", "the key file of the cluster"))?;
        Ok(cluster.protector(
            ProtectorConfig {
                permits_plain,
                ..new_protector()
            },
            sockets,
            AGGREGATED,
        ))
    }

    /// Returns the configuration with which a client encrypts and authenticates packets. `frontend`
    /// is the gateway or router to which the client sends, if any.
    ///
    /// # Errors
    /// If the key file is that of a gateway or an aggregator, or if the key has expired.
    pub fn client(&self, frontend: Option<Address>) -> Result<ProtectorConfig, KeyError> {
        self.check_expiry()?;
        let missing = || self.wrong("client", "a key file from `hovercraft key client`");
        Ok(self
            .client
            .as_ref()
            .ok_or_else(missing)?
            .protector(new_protector(), frontend))
    }

    /// Numeric id of the key with which a client encrypts and authenticates its requests. A session
    /// belongs to the key id that has opened it. `None` for the key file of a gateway, router or
    /// aggregator.
    pub fn client_number(&self) -> Option<u32> {
        self.client
            .as_ref()
            .map(|client| client.request.name.number())
    }

    fn expiry(&self) -> Option<Expiry> {
        let at = self.client.as_ref()?.request.name.expiry;
        (at != 0).then(|| Expiry {
            at: at.into(),
            now: wall_time() / 60_000_000,
        })
    }

    /// Checks that the client key has not expired. Nodes ignore an expired key without a reply, so
    /// only the client itself can report the cause.
    ///
    /// # Errors
    /// [`KeyError::Expired`].
    pub fn check_expiry(&self) -> Result<(), KeyError> {
        let passed = self.expiry().filter(|expiry| expiry.has_passed());
        passed.map_or(Ok(()), |expiry| {
            Err(KeyError::Expired {
                path: self.path.clone(),
                since: expiry.distance(),
            })
        })
    }

    /// Returns a warning if the key expires within two weeks, or has expired.
    pub fn warning(&self) -> Option<String> {
        let expiry = self.expiry().filter(|expiry| expiry.is_near())?;
        Some(self.check_expiry().err().map_or_else(
            || {
                let path = self.path.display();
                let left = expiry.distance();
                format!(
                    "the key in {path} expires in {left}; replace the file with a new one from \
                     `hovercraft key client`"
                )
            },
            |error| error.to_string(),
        ))
    }

    /// Returns the [warning](Self::warning) about the key's expiry, at most once a day in each
    /// process.
    pub fn take_warning(&self) -> Option<String> {
        let number = self.client_number()?;
        self.expiry()
            .filter(|expiry| expiry.is_near() && expiry.take_turn(number))?;
        self.warning()
    }

    /// Returns the encryption and authentication settings that an operator needs to ask a gateway,
    /// router or aggregator for its status.
    ///
    /// # Errors
    /// If these keys come from a client's key file.
    pub fn role_status(&self) -> Result<ProtectorConfig, KeyError> {
        let missing = || {
            self.wrong(
                "operator",
                "the key file of the cluster, or one from `hovercraft key gateway`",
            )
        };
        Ok(status_protector(
            new_protector(),
            self.roles().ok_or_else(missing)?,
        ))
    }

    /// Returns the configuration with which a gateway or router at `address` encrypts and
    /// authenticates packets.
    ///
    /// # Errors
    /// If the key file is that of a client or an aggregator.
    pub fn gateway(
        &self,
        address: Address,
        permits_plain: bool,
    ) -> Result<ProtectorConfig, KeyError> {
        let missing = || {
            self.wrong(
                "gateway or router",
                "a key file from `hovercraft key gateway`",
            )
        };
        Ok(self.gateway.as_ref().ok_or_else(missing)?.protector(
            ProtectorConfig {
                permits_plain,
                ..new_protector()
            },
            address,
        ))
    }

    /// Returns the configuration with which an aggregator (the process that merges the followers'
    /// acknowledgements) encrypts and authenticates packets. `sockets` gives the role of each of
    /// its sockets, by index.
    ///
    /// # Errors
    /// If the key file is that of a client or a gateway.
    pub fn aggregator(&self, sockets: Vec<SocketRole>) -> Result<ProtectorConfig, KeyError> {
        let missing = || self.wrong("aggregator", "a key file from `hovercraft key aggregator`");
        Ok(self.aggregator.as_ref().ok_or_else(missing)?.protector(
            new_protector(),
            sockets,
            AGGREGATED,
        ))
    }

    /// The secrets that protect status requests to gateways, routers and aggregators. `None` for
    /// the key file of a client.
    fn roles(&self) -> Option<&Epochs> {
        self.gateway
            .as_ref()
            .map(|keys| &keys.roles)
            .or(self.aggregator.as_ref().map(|keys| &keys.roles))
    }

    /// The secrets that protect the traffic between nodes, each with its key epoch. Empty unless
    /// this is the key file of the cluster.
    fn members(&self) -> &[(u8, Secret)] {
        self.cluster.as_ref().map_or(&[], ClusterSecrets::members)
    }

    /// Key of the digests that identify requests. No client has it, so no client can construct two
    /// requests with one identity.
    pub fn digest_key(&self) -> DigestKey {
        self.cluster
            .as_ref()
            .map(ClusterSecrets::digest_key)
            .unwrap_or_default()
    }

    /// Derives the secrets that authenticate the TCP connections between members, one for each
    /// generation of the cluster's key that is still accepted. The first is the one in use.
    pub fn connections(&self) -> Vec<Secret> {
        self.members()
            .iter()
            .map(|(_, secret)| secret.derive("connections"))
            .collect()
    }

    /// Returns whether these keys come from the cluster's own key file, the only one that can sign
    /// backups.
    pub fn can_sign_backups(&self) -> bool {
        self.cluster.is_some()
    }

    /// Signs a snapshot that this process has just written into a backup `directory`, and the label
    /// file that describes it. Does nothing unless this is the key file of the cluster.
    ///
    /// # Errors
    /// If a file cannot be read or written, or if another user could have replaced it.
    pub fn sign_backup(
        &self,
        directory: &Path,
        snapshot: &SnapshotInfo,
    ) -> Result<(), BackupSignatureError> {
        self.backups()
            .next()
            .map_or(Ok(()), |secret| backup::sign(&secret, directory, snapshot))
    }

    /// Checks the signatures of the backups at `path`, before anything in them is interpreted.
    /// `path` is a directory of backups, or a single snapshot file.
    ///
    /// # Errors
    /// If a snapshot is not signed with this key, or if another user could change it after the
    /// check.
    pub fn verify_backup(&self, path: &Path) -> Result<(), BackupSignatureError> {
        backup::verify(&self.backups().collect::<Vec<_>>(), path)
    }

    /// Returns the signatures of an archive's segment with these `contents`, one for each accepted
    /// key epoch. The first is in use. There are none unless this is the key file of the cluster.
    pub fn segment_signatures(&self, contents: &[u8]) -> impl Iterator<Item = [u8; Secret::LEN]> {
        self.members().iter().map(|(_, secret)| {
            let mut tagger = secret.derive("archives").tagger();
            tagger.add(contents);
            tagger.finish()
        })
    }

    /// Whether `signature` is one of the [signatures](Self::segment_signatures) of `contents`.
    pub fn verify_segment(&self, contents: &[u8], signature: &[u8]) -> bool {
        self.segment_signatures(contents)
            .any(|expected| r2p2_seal::is_equal(&expected, signature))
    }

    /// Secrets that authenticate backups, one for each accepted key epoch. The first is in use.
    fn backups(&self) -> impl Iterator<Item = Secret> {
        self.members()
            .iter()
            .map(|(_, secret)| secret.derive("backups"))
    }

    /// Returns the numeric ids of the keys of the client `name`, one for each accepted generation
    /// of key rotation. Empty unless `self` was read from the cluster's own key file.
    pub fn numbers_of(&self, name: &str) -> Vec<u32> {
        let number = |(epoch, secret): &(u8, Secret)| {
            let [a, b, c, d, ..] = secret.tag(&[b"number", name.as_bytes()]);
            // The bit keeps the serial apart from that of the owner.
            ClientKey::number(*epoch, u32::from_be_bytes([a, b, c, d]) | 2)
        };
        self.cluster
            .iter()
            .flat_map(ClusterSecrets::clients)
            .map(number)
            .collect()
    }

    /// Bearer token that other users and other machines need to read metrics. `None` for the key
    /// file of a client.
    pub fn metrics_token(&self) -> Option<String> {
        let (_, secret) = self.roles()?.first()?;
        Some(file::to_hex(&secret.derive("metrics").bytes()[..16]))
    }
}

/// Returns a configuration for encrypting and authenticating packets, with a fresh random seed and
/// no keys yet.
fn new_protector() -> ProtectorConfig {
    ProtectorConfig::new(Secret::new(entropy::secret()), wall_time())
}
