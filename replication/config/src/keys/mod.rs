//! Key files, and the [packet protectors](r2p2_seal::PacketProtector) built from them. See
//! docs/internals/protocol/keys.md.
//!
//! Nodes hold the cluster key file. It contains the secrets from which [`ClusterSecrets`] derives
//! every other key. Clients, gateways and aggregators each get a key file of their own, which
//! doesn't reveal the cluster's secrets.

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
use r2p2::wire::{ClientKey, KeyEpochs};
use r2p2::{Address, DigestKey};
use r2p2_seal::{
    AggregatedMessages, AggregatorKeys, ClientKeys, ClusterSecrets, Epochs, Gates, GatewayKeys,
    Key, ProtectorConfig, Secret, SocketRole, status_protector,
};
use r2p2_udp::wall_time;

use expiry::Expiry;
use file::{EpochSecret, Hex, KeyFile, Owner};
use hovercraft_platform::entropy;

pub use backup::{BackupSignatureError, EarlySignature};
pub use file::KeyError;
pub use issuing::{create_aggregator, create_client, create_cluster, create_gateway, rotate};
pub use r2p2_seal::{Rotation, client_number};
pub use source::KeySource;
pub use watch::KeyWatch;

const AGGREGATED: AggregatedMessages = AggregatedMessages {
    reads: is_for_aggregator,
    writes: may_come_from_aggregator,
};

/// The keys loaded from a key file.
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
    /// Reads a key file, and checks that it has all the secrets that its kind of owner needs.
    fn read(path: &Path) -> Result<Self, KeyError> {
        let file = KeyFile::read(path)?;
        let invalid = |why: &str| KeyError::Invalid {
            path: path.to_owned(),
            why: why.to_owned(),
        };
        let to_epochs = |secrets: Vec<EpochSecret>| -> Epochs {
            secrets
                .into_iter()
                .map(|entry| (entry.epoch, Secret::new(entry.secret.0)))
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
                let archive = file.archive.ok_or_else(|| invalid("a secret is missing"))?;
                let cluster = ClusterSecrets::new(
                    to_epochs(file.members),
                    to_epochs(file.clients),
                    Secret::new(archive.0),
                )
                .ok_or_else(|| invalid("a secret is missing"))?;

                keys.client = Some(cluster.owner());
                keys.gateway = Some(cluster.gateway());
                keys.aggregator = Some(cluster.aggregator());
                keys.cluster = Some(cluster);
            }
            Owner::Client => {
                let parse = |hex: Option<Hex<{ Key::LEN }>>| {
                    hex.and_then(|hex| Key::parse(&hex.0))
                        .ok_or_else(|| invalid("a key is missing"))
                };
                keys.client = Some(ClientKeys {
                    request: parse(file.request)?,
                    answer: parse(file.answer)?,
                    refusal: parse(file.refusal)?,
                });
            }
            Owner::Gateway => {
                if file.roles.is_empty() || file.gates.is_empty() || file.refusals.is_empty() {
                    return Err(invalid("a secret is missing"));
                }
                if file.feedback.is_empty() {
                    return Err(invalid(
                        "the `feedback` secret, which `hovercraft key gateway` writes, is missing",
                    ));
                }

                let gates = file
                    .gates
                    .into_iter()
                    .map(|entry| (entry.epoch, Gates::new(entry.secret.0)));
                keys.gateway = Some(GatewayKeys {
                    roles: to_epochs(file.roles),
                    feedback: to_epochs(file.feedback),
                    refusals: to_epochs(file.refusals),
                    gates: gates.collect(),
                });
            }
            Owner::Aggregator => {
                if file.roles.is_empty() || file.aggregation.is_empty() {
                    return Err(invalid("a secret is missing"));
                }
                keys.aggregator = Some(AggregatorKeys {
                    roles: to_epochs(file.roles),
                    aggregation: to_epochs(file.aggregation),
                });
            }
        }
        Ok(keys)
    }

    fn wrong_kind(&self, is: &'static str, remedy: &'static str) -> KeyError {
        KeyError::WrongKind {
            has: self.owner.name(),
            is,
            remedy,
        }
    }

    /// Returns the protector configuration for one of a node's threads. `sockets` gives each
    /// socket's role, by index. `permits_plain` allows unencrypted requests that have no header
    /// extensions.
    pub fn node_protector_config(
        &self,
        sockets: Vec<SocketRole>,
        permits_plain: bool,
    ) -> Result<ProtectorConfig, KeyError> {
        let Some(cluster) = &self.cluster else {
            return Err(self.wrong_kind("node", "the cluster's key file"));
        };
        let base = ProtectorConfig {
            permits_plain,
            ..base_protector_config()
        };
        Ok(cluster.protector(base, sockets, AGGREGATED))
    }

    /// Returns the protector configuration for a client, whose gateway or router is `frontend`.
    pub fn client(&self, frontend: Option<Address>) -> Result<ProtectorConfig, KeyError> {
        self.check_expiry()?;
        let Some(client) = &self.client else {
            return Err(self.wrong_kind("client", "a key file from `hovercraft key client`"));
        };
        Ok(client.protector(base_protector_config(), frontend))
    }

    /// Returns the id of the client key, which owns the sessions opened with it. Network roles have
    /// none.
    pub fn client_key_id(&self) -> Option<u64> {
        self.client
            .as_ref()
            .map(|client| client.request.name.number)
    }

    /// Returns the identity and permissions that nodes see in this client's requests.
    pub fn client_key(&self) -> Option<ClientKey> {
        let name = &self.client.as_ref()?.request.name;
        Some(ClientKey {
            number: name.number,
            rights: name.rights,
            epoch: name.epoch,
        })
    }

    fn expiry(&self) -> Option<Expiry> {
        let expires_at = self.client.as_ref()?.request.name.expiry;
        if expires_at == 0 {
            return None;
        }
        Some(Expiry {
            expires_at: expires_at.into(),
            now: expiry::now_minutes(),
        })
    }

    /// Fails if the client key has expired. Nodes silently ignore expired keys, so only the client
    /// can report this.
    pub fn check_expiry(&self) -> Result<(), KeyError> {
        match self.expiry() {
            Some(expiry) if expiry.has_passed() => Err(KeyError::Expired {
                path: self.path.clone(),
                since: expiry.format_distance(),
            }),
            _ => Ok(()),
        }
    }

    /// Returns a warning if the key has expired or will within two weeks.
    pub fn expiry_warning(&self) -> Option<String> {
        let expiry = self.expiry().filter(|expiry| expiry.is_near())?;
        if let Err(error) = self.check_expiry() {
            return Some(error.to_string());
        }

        Some(format!(
            "the key in {} expires in {}; replace the file with a new one from `hovercraft key \
             client`",
            self.path.display(),
            expiry.format_distance()
        ))
    }

    /// Like [`expiry_warning`](Self::expiry_warning), but at most once a day per process.
    pub fn take_daily_expiry_warning(&self) -> Option<String> {
        let key_id = self.client_key_id()?;
        let expiry = self.expiry()?;
        if !expiry.is_near() || !expiry.claim_daily_warning(key_id) {
            return None;
        }
        self.expiry_warning()
    }

    /// Returns the protector configuration for querying a network role's status.
    pub fn status_protector_config(&self) -> Result<ProtectorConfig, KeyError> {
        let Some(roles) = self.role_secrets() else {
            let remedy = "the cluster's key file, or one from `hovercraft key gateway`";
            return Err(self.wrong_kind("operator", remedy));
        };
        Ok(status_protector(base_protector_config(), roles))
    }

    /// Returns the protector configuration for a gateway or router at `address`.
    pub fn gateway(
        &self,
        address: Address,
        permits_plain: bool,
    ) -> Result<ProtectorConfig, KeyError> {
        let Some(gateway) = &self.gateway else {
            let remedy = "a key file from `hovercraft key gateway`";
            return Err(self.wrong_kind("gateway or router", remedy));
        };
        let base = ProtectorConfig {
            permits_plain,
            ..base_protector_config()
        };
        Ok(gateway.protector(base, address))
    }

    /// Returns the protector configuration for an aggregator. `sockets` gives each socket's role,
    /// by index.
    pub fn aggregator(&self, sockets: Vec<SocketRole>) -> Result<ProtectorConfig, KeyError> {
        let Some(aggregator) = &self.aggregator else {
            let remedy = "a key file from `hovercraft key aggregator`";
            return Err(self.wrong_kind("aggregator", remedy));
        };
        Ok(aggregator.protector(base_protector_config(), sockets, AGGREGATED))
    }

    fn role_secrets(&self) -> Option<&Epochs> {
        self.gateway
            .as_ref()
            .map(|keys| &keys.roles)
            .or(self.aggregator.as_ref().map(|keys| &keys.roles))
    }

    fn member_secrets(&self) -> &[(u8, Secret)] {
        self.cluster.as_ref().map_or(&[], ClusterSecrets::members)
    }

    /// Returns the key for request identities. Clients don't have it, so they can't craft
    /// collisions.
    pub fn digest_key(&self) -> DigestKey {
        self.cluster
            .as_ref()
            .map(ClusterSecrets::digest_key)
            .unwrap_or_default()
    }

    /// Derives the secrets for TCP connections between members, one per accepted epoch, current
    /// first.
    pub fn connection_secrets(&self) -> Vec<Secret> {
        self.member_secrets()
            .iter()
            .map(|(_, secret)| secret.derive("connections"))
            .collect()
    }

    /// Whether this is the cluster key file, the only one that can sign backups.
    pub fn can_sign_backups(&self) -> bool {
        self.cluster.is_some()
    }

    /// Signs a snapshot just written to the backup `directory`, along with its label. Does nothing
    /// unless this is the cluster key file, and fails if another user could have replaced a file.
    pub fn sign_backup(
        &self,
        directory: &Path,
        snapshot: &SnapshotInfo,
    ) -> Result<(), BackupSignatureError> {
        self.sign_download(directory, snapshot, None)
    }

    /// Prepares to sign the snapshot that is about to be downloaded into the backup `directory`.
    /// Returns `None` unless this is the cluster key file.
    pub fn begin_signing(&self, directory: &Path) -> Option<EarlySignature> {
        let secret = self.backup_secrets().next()?;
        Some(EarlySignature::new(secret, directory))
    }

    /// Like [`sign_backup`](Self::sign_backup), but continues `early`, which must have followed the
    /// download of this snapshot.
    pub fn sign_download(
        &self,
        directory: &Path,
        snapshot: &SnapshotInfo,
        early: Option<EarlySignature>,
    ) -> Result<(), BackupSignatureError> {
        match self.backup_secrets().next() {
            Some(secret) => backup::sign(&secret, directory, snapshot, early),
            None => Ok(()),
        }
    }

    /// Verifies the signatures of a backup directory or a single snapshot file, and that no other
    /// user can modify it afterwards. Call this before parsing any of it.
    pub fn verify_backup(&self, path: &Path) -> Result<(), BackupSignatureError> {
        backup::verify(&self.backup_secrets().collect::<Vec<_>>(), path)
    }

    /// Signs an archive segment once per accepted epoch, current first. Yields nothing unless this
    /// is the cluster key file.
    pub fn segment_signatures(&self, contents: &[u8]) -> impl Iterator<Item = [u8; Secret::LEN]> {
        self.member_secrets().iter().map(|(_, secret)| {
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

    fn backup_secrets(&self) -> impl Iterator<Item = Secret> {
        self.member_secrets()
            .iter()
            .map(|(_, secret)| secret.derive("backups"))
    }

    /// Returns the epochs whose client keys a node accepts, if this is the cluster key file.
    pub fn client_epochs(&self) -> Option<KeyEpochs> {
        self.cluster.as_ref().map(ClusterSecrets::client_epochs)
    }

    /// Returns the current bearer token for reading metrics, or `None` for a client's key file.
    pub fn metrics_token(&self) -> Option<String> {
        self.accepted_metrics_tokens().into_iter().next()
    }

    /// Returns the bearer token of each accepted epoch, current first, so that a scraper has time
    /// to switch during a rotation. A client's key file has none.
    pub fn accepted_metrics_tokens(&self) -> Vec<String> {
        self.role_secrets()
            .into_iter()
            .flatten()
            .map(|(_, secret)| hex::encode(&secret.derive("metrics").bytes()[..16]))
            .collect()
    }
}

fn base_protector_config() -> ProtectorConfig {
    ProtectorConfig::new(Secret::new(entropy::secret()), wall_time())
}
