//! Keys of a cluster: where they are stored, what is derived from them, and the
//! [guards](r2p2_seal::Guard) that use them (protocol.md §3.5).
//!
//! The key file of a cluster has three secrets. All other keys are derived from them.
//!
//! | secret | protects | held by |
//! |---|---|---|
//! | `members` | messages between nodes, their connections, and traffic with network roles | nodes, aggregator |
//! | `clients` | requests, answers and address tokens | nodes |
//! | `archive` | the identity of requests in the log, and backups. It never changes | nodes |
//!
//! A client and a gateway get files of their own, from which the secrets cannot be computed.

mod backup;
mod file;

use std::path::{Path, PathBuf};
use std::time::Duration;

use r2p2::wire::ClientKey;
use r2p2::{Address, DigestKey};
use r2p2_seal::{Accepted, Gates, GuardConfig, Key, KeyName, Purpose, Secret, SocketRole, Source};
use r2p2_udp::wall_time;

use crate::entropy;
use file::{Hex, KeyFile, Numbered, NumberedGates, Owner, prepare_directory};

pub use backup::BackupSignatureError;
pub use file::KeyError;

/// Where a process finds its key.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub enum KeySource {
    /// Nothing is authenticated or encrypted.
    #[default]
    Insecure,
    /// A key file that an administrator has created.
    File(PathBuf),
    /// A key file for the processes of this user on this machine. The first process creates it.
    Own {
        /// Path of the file.
        path: PathBuf,
        /// Whether the directory and its parent must belong to this user, because their names are
        /// predictable.
        must_own: bool,
    },
}

impl KeySource {
    /// Reads the keys. Returns `None` if nothing is to be authenticated.
    ///
    /// # Errors
    /// Why the key file cannot be used.
    pub fn load(&self) -> Result<Option<Keys>, KeyError> {
        match self {
            Self::Insecure => Ok(None),
            Self::File(path) => Keys::read(path).map(Some),
            Self::Own { path, must_own } => {
                if let Some(directory) = path.parent() {
                    prepare_directory(directory, *must_own)?;
                }
                if !path.exists() {
                    // If another process has created the file in the meantime, that one counts.
                    match create_cluster(path) {
                        Err(KeyError::Unwritable { .. }) if path.exists() => {}
                        other => other?,
                    }
                }
                Keys::read(path).map(Some)
            }
        }
    }
}

/// Number of the key that every owner of the cluster's key file uses as a client, within its epoch.
const OPERATOR: u32 = 1;

/// The keys that a process has.
#[derive(Clone, Debug)]
pub struct Keys {
    owner: Owner,
    members: Vec<(u8, Secret)>,
    clients: Vec<(u8, Secret)>,
    roles: Vec<(u8, Secret)>,
    refusals: Vec<(u8, Secret)>,
    gates: Vec<(u8, Gates)>,
    archive: Option<Secret>,
    client: Option<ClientKeys>,
}

/// The keys of one client.
#[derive(Clone, Debug)]
struct ClientKeys {
    request: Key,
    answer: Key,
    refusal: Key,
}

impl ClientKeys {
    fn derive(clients: &(u8, Secret), number: u32, rights: u8, expiry: u32) -> Self {
        let (epoch, secret) = clients;
        let number = u32::from(*epoch) << 28 | number & 0x0fff_ffff;
        let client = Some(ClientKey { number, rights });
        let source = Source::new(secret);
        Self {
            request: source.key(KeyName { client, purpose: Purpose::Request, epoch: *epoch, expiry }),
            answer: source.key(KeyName::to_client(Purpose::Answer, *epoch, number)),
            refusal: refusals(source_secret(secret)).key(KeyName::to_client(Purpose::Refusal, *epoch, number)),
        }
    }
}

/// The secret from which gateways derive the keys of their refusals.
fn source_secret(clients: &Secret) -> Secret {
    clients.derive("refusals")
}

fn refusals(secret: Secret) -> Source {
    Source::new(&secret)
}

fn sources(secrets: &[(u8, Secret)]) -> Vec<(u8, Source)> {
    secrets.iter().map(|(epoch, secret)| (*epoch, Source::new(secret))).collect()
}

impl Keys {
    fn read(path: &Path) -> Result<Self, KeyError> {
        let file = KeyFile::read(path)?;
        let invalid = |why: &str| KeyError::Invalid { path: path.to_owned(), why: why.to_owned() };
        let numbered = |list: Vec<Numbered>| -> Vec<(u8, Secret)> {
            list.into_iter().map(|one| (one.epoch, Secret::new(one.secret.0))).collect()
        };
        let mut keys = Self {
            owner: file.owner,
            members: numbered(file.members),
            clients: numbered(file.clients),
            roles: numbered(file.roles),
            refusals: numbered(file.refusals),
            gates: file.gates.into_iter().map(|one| (one.epoch, Gates::new(one.secret.0))).collect(),
            archive: file.archive.map(|secret| Secret::new(secret.0)),
            client: None,
        };
        match file.owner {
            Owner::Cluster => {
                let Some(clients) = keys.clients.first().filter(|_| keys.archive.is_some() && !keys.members.is_empty())
                else {
                    return Err(invalid("a secret is missing"));
                };
                keys.client = Some(ClientKeys::derive(clients, OPERATOR, ClientKey::WRITE | ClientKey::OPERATE, 0));
                keys.roles = keys.members.iter().map(|(epoch, secret)| (*epoch, secret.derive("roles"))).collect();
            }
            Owner::Client => {
                let key = |hex: Option<Hex<{ Key::LEN }>>| hex.and_then(|hex| Key::parse(&hex.0));
                let all = (key(file.request), key(file.answer), key(file.refusal));
                let (Some(request), Some(answer), Some(refusal)) = all else {
                    return Err(invalid("a key is missing"));
                };
                keys.client = Some(ClientKeys { request, answer, refusal });
            }
            Owner::Gateway if keys.roles.is_empty() || keys.gates.is_empty() || keys.refusals.is_empty() => {
                return Err(invalid("a secret is missing"));
            }
            Owner::Gateway => {}
        }
        Ok(keys)
    }

    fn wrong(&self, is: &'static str, remedy: &'static str) -> KeyError {
        KeyError::WrongKind { has: self.owner.name(), is, remedy }
    }

    /// Configuration of the guard for one thread of a node. `sockets` are the node's sockets, by
    /// index.
    ///
    /// # Errors
    /// If the key file is not that of the cluster.
    pub fn node(&self, sockets: Vec<SocketRole>, permits_plain: bool) -> Result<GuardConfig, KeyError> {
        let (Some(members), Some(_), Some(roles)) = (self.members.first(), &self.archive, self.roles.first()) else {
            return Err(self.wrong("node", "the key file of the cluster"));
        };
        let accepted =
            sources(&self.members).into_iter().map(|(epoch, source)| Accepted::Of(Purpose::Members, epoch, source));
        let requests =
            sources(&self.clients).into_iter().map(|(epoch, source)| Accepted::Of(Purpose::Request, epoch, source));
        Ok(GuardConfig {
            sockets,
            accepted: accepted.chain(requests).collect(),
            messages: Some(shared(Purpose::Members, members)),
            feedback: Some(shared(Purpose::Roles, roles)),
            clients: Some((Purpose::Answer, sources(&self.clients))),
            addresses: self.clients.first().map(|(_, secret)| secret.derive("addresses")),
            permits_plain,
            ..new_guard()
        })
    }

    /// Configuration of the guard of a client. `frontend` is the gateway or router to which it sends.
    ///
    /// # Errors
    /// If the key file is that of a gateway.
    pub fn client(&self, frontend: Option<Address>) -> Result<GuardConfig, KeyError> {
        let Some(ClientKeys { request, answer, refusal }) = self.client.clone() else {
            return Err(self.wrong("client", "a key file from `hovercraft key client`"));
        };
        let accepted = [answer, refusal].map(|key| Accepted::Key(Box::new(key))).to_vec();
        Ok(GuardConfig { accepted, requests: Some(request), frontend, ..new_guard() })
    }

    /// Configuration of the guard of an operator who asks a gateway, router or aggregator for its
    /// status.
    ///
    /// # Errors
    /// If the key file is that of a client.
    pub fn role_status(&self) -> Result<GuardConfig, KeyError> {
        let (accepted, key) = self.of_roles("operator")?;
        Ok(GuardConfig { accepted, requests: Some(key), ..new_guard() })
    }

    /// Configuration of the guard of a gateway or router at this address.
    ///
    /// # Errors
    /// If the key file is that of a client.
    pub fn gateway(&self, address: Address, permits_plain: bool) -> Result<GuardConfig, KeyError> {
        let (mut accepted, key) = self.of_roles("gateway or router")?;
        let (gates, refusals): (Vec<_>, Vec<_>) = match self.owner {
            Owner::Gateway => (self.gates.clone(), self.refusals.clone()),
            Owner::Cluster | Owner::Client => self.clients.iter().map(gateway_secrets).unzip(),
        };
        accepted.extend(gates.into_iter().map(|(epoch, gates)| Accepted::Unopened(Purpose::Request, epoch, gates)));
        let clients = Some((Purpose::Refusal, sources(&refusals)));
        let sockets = vec![SocketRole { address, answers: 0 }];
        Ok(GuardConfig { sockets, accepted, answers: Some(key), clients, permits_plain, ..new_guard() })
    }

    /// Configuration of the guard of an aggregator. `sockets` are its sockets, by index.
    ///
    /// # Errors
    /// If the key file is not that of the cluster.
    pub fn aggregator(&self, sockets: Vec<SocketRole>) -> Result<GuardConfig, KeyError> {
        let Some(members) = self.members.first() else {
            return Err(self.wrong("aggregator", "the key file of the cluster"));
        };
        let (mut accepted, key) = self.of_roles("aggregator")?;
        let members_of = |(epoch, source)| Accepted::Of(Purpose::Members, epoch, source);
        accepted.extend(sources(&self.members).into_iter().map(members_of));
        let messages = Some(shared(Purpose::Members, members));
        Ok(GuardConfig { sockets, accepted, messages, answers: Some(key), ..new_guard() })
    }

    fn of_roles(&self, is: &'static str) -> Result<(Vec<Accepted>, Key), KeyError> {
        let Some(roles) = self.roles.first() else {
            return Err(self.wrong(is, "the key file of the cluster, or one from `hovercraft key gateway`"));
        };
        let accepted =
            sources(&self.roles).into_iter().map(|(epoch, source)| Accepted::Of(Purpose::Roles, epoch, source));
        Ok((accepted.collect(), shared(Purpose::Roles, roles)))
    }

    /// Key of the digests that identify requests. No client has it, so no client can construct two
    /// requests with one identity.
    pub fn digest_key(&self) -> DigestKey {
        let Some(archive) = &self.archive else { return DigestKey::default() };
        let secret = archive.derive("digest");
        DigestKey::new(std::array::from_fn(|i| secret.bytes()[i]))
    }

    /// Secret of the connections between members, for all accepted epochs. The first is in use.
    pub(crate) fn connections(&self) -> Vec<Secret> {
        self.members.iter().map(|(_, secret)| secret.derive("connections")).collect()
    }

    /// Secret that authenticates backups.
    fn backups(&self) -> Option<Secret> {
        self.archive.as_ref().map(|archive| archive.derive("backups"))
    }

    /// Token that a program needs to read metrics from other machines.
    pub fn metrics_token(&self) -> Option<String> {
        let (_, secret) = self.roles.first()?;
        Some(file::to_hex(&secret.derive("metrics").bytes()[..16]))
    }
}

fn shared(purpose: Purpose, (epoch, secret): &(u8, Secret)) -> Key {
    Source::new(secret).key(KeyName::shared(purpose, *epoch))
}

fn gateway_secrets((epoch, secret): &(u8, Secret)) -> ((u8, Gates), (u8, Secret)) {
    ((*epoch, Source::new(secret).gates()), (*epoch, source_secret(secret)))
}

/// A guard without keys, with a seed of its own.
fn new_guard() -> GuardConfig {
    GuardConfig::new(Secret::new(entropy::secret()), wall_time())
}

/// Creates the key file of a cluster. An existing file is never replaced.
///
/// # Errors
/// If the file exists or cannot be written.
pub fn create_cluster(path: &Path) -> Result<(), KeyError> {
    let first = || vec![Numbered { epoch: 1, secret: Hex(entropy::secret()) }];
    let archive = Some(Hex(entropy::secret()));
    KeyFile { archive, members: first(), clients: first(), ..KeyFile::new(Owner::Cluster) }.write(path)
}

/// A step of the replacement of keys. Between two steps, all nodes have to be restarted with the new
/// file, one after the other.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Rotation {
    /// Adds new secrets, which are accepted and not used.
    Add,
    /// Uses the newest secrets, and accepts the old ones.
    Use,
    /// Removes the old secrets. Their owners have no access any more.
    Drop,
}

/// Takes a step of the replacement of keys in the file of a cluster.
///
/// # Errors
/// If the file cannot be read or written, or is not that of a cluster.
pub fn rotate(path: &Path, step: Rotation) -> Result<(), KeyError> {
    let mut file = KeyFile::read(path)?;
    if file.owner != Owner::Cluster {
        let (is, remedy) = ("program that replaces keys", "the key file of the cluster");
        return Err(KeyError::WrongKind { has: file.owner.name(), is, remedy });
    }
    for list in [&mut file.members, &mut file.clients] {
        match step {
            Rotation::Add => {
                let newest = list.iter().map(|one| one.epoch).max().unwrap_or(0);
                // 0 is no epoch, and a client's key names only four bits of it.
                let epoch = if newest >= 15 { 1 } else { newest + 1 };
                list.retain(|one| one.epoch != epoch);
                list.push(Numbered { epoch, secret: Hex(entropy::secret()) });
            }
            Rotation::Use => {
                if let Some(newest) = list.pop() {
                    list.insert(0, newest);
                }
            }
            Rotation::Drop => list.truncate(1),
        }
    }
    file.replace(path)
}

/// Creates a key file for a client from that of the cluster. `rights` are those of [`ClientKey`].
///
/// # Errors
/// If one of the files cannot be used.
pub fn create_client(
    cluster: &Path,
    path: &Path,
    name: &str,
    rights: u8,
    lifetime: Option<Duration>,
) -> Result<(), KeyError> {
    let keys = Keys::read(cluster)?;
    let Some(clients) = keys.clients.first().filter(|_| keys.owner == Owner::Cluster) else {
        return Err(keys.wrong("program that creates keys", "the key file of the cluster"));
    };
    // The number depends on the name, so that a new key of a client continues to own its sessions.
    let hash = clients.1.tag(&[b"number", name.as_bytes()]);
    let number = u32::from_be_bytes([hash[0], hash[1], hash[2], hash[3]]) | 2;
    let expiry = lifetime
        .map_or(0, |lifetime| u32::try_from(wall_time() / 60_000_000 + lifetime.as_secs() / 60).unwrap_or(u32::MAX));
    let ClientKeys { request, answer, refusal } = ClientKeys::derive(clients, number, rights, expiry);
    let hex = |key: Key| Some(Hex(key.emit()));
    let name = Some(name.to_owned());
    KeyFile { name, request: hex(request), answer: hex(answer), refusal: hex(refusal), ..KeyFile::new(Owner::Client) }
        .write(path)
}

/// Creates a key file for gateways and routers from that of the cluster.
///
/// # Errors
/// If one of the files cannot be used.
pub fn create_gateway(cluster: &Path, path: &Path) -> Result<(), KeyError> {
    let keys = Keys::read(cluster)?;
    if keys.owner != Owner::Cluster {
        return Err(keys.wrong("program that creates keys", "the key file of the cluster"));
    }
    let numbered = |(epoch, secret): &(u8, Secret)| Numbered { epoch: *epoch, secret: Hex(*secret.bytes()) };
    let (gates, refusals): (Vec<_>, Vec<_>) = keys.clients.iter().map(gateway_secrets).unzip();
    let gates = gates.into_iter().map(|(epoch, gates)| NumberedGates { epoch, secret: Hex(*gates.bytes()) });
    KeyFile {
        roles: keys.roles.iter().map(numbered).collect(),
        refusals: refusals.iter().map(numbered).collect(),
        gates: gates.collect(),
        ..KeyFile::new(Owner::Gateway)
    }
    .write(path)
}

#[cfg(test)]
mod tests {
    use std::fs;
    use std::os::unix::fs::PermissionsExt;

    use super::*;

    fn directory() -> PathBuf {
        let path = std::env::temp_dir().join(format!("hovercraft-keys-{:016x}", entropy::draw()));
        fs::create_dir(&path).unwrap();
        path
    }

    #[test]
    fn the_first_process_creates_the_key_and_all_others_read_it() {
        let directory = directory();
        let source = KeySource::Own { path: directory.join("own/key"), must_own: true };
        let all: Vec<_> = std::thread::scope(|scope| {
            let load = || source.load().unwrap().unwrap().members;
            let threads: Vec<_> = (0..8).map(|_| scope.spawn(load)).collect();
            threads.into_iter().map(|thread| thread.join().unwrap()).collect()
        });
        assert!(all.windows(2).all(|two| two[0] == two[1]));
        assert_eq!(fs::read_dir(directory.join("own")).unwrap().count(), 1, "no temporary file is left");
        fs::remove_dir_all(&directory).unwrap();
    }

    #[test]
    fn a_file_that_others_can_read_is_refused() {
        let directory = directory();
        let path = directory.join("key");
        create_cluster(&path).unwrap();
        assert_eq!(fs::metadata(&path).unwrap().permissions().mode() & 0o777, 0o600);
        assert!(matches!(create_cluster(&path), Err(KeyError::Unwritable { .. })), "a key is never replaced");
        fs::set_permissions(&path, fs::Permissions::from_mode(0o640)).unwrap();
        let error = KeySource::File(path).load().unwrap_err().to_string();
        assert!(error.contains("mode 640") && error.contains("chmod 600"), "{error}");
        fs::remove_dir_all(&directory).unwrap();
    }

    #[test]
    fn each_file_serves_only_its_purpose() {
        let directory = directory();
        let [cluster, client, gateway] = ["cluster", "client", "gateway"].map(|name| directory.join(name));
        create_cluster(&cluster).unwrap();
        create_client(&cluster, &client, "alice", 0, Some(Duration::from_secs(86_400))).unwrap();
        create_gateway(&cluster, &gateway).unwrap();
        let [cluster, client, gateway] =
            [cluster, client, gateway].map(|path| KeySource::File(path).load().unwrap().unwrap());
        let works = |keys: &Keys| {
            [
                keys.node(Vec::new(), false).is_ok(),
                keys.aggregator(Vec::new()).is_ok(),
                keys.gateway(Address::v4([127, 0, 0, 1].into(), 1), false).is_ok(),
                keys.role_status().is_ok(),
                keys.client(None).is_ok(),
            ]
        };
        assert_eq!(works(&cluster), [true; 5]);
        assert_eq!(works(&gateway), [false, false, true, true, false]);
        assert_eq!(works(&client), [false, false, false, false, true]);
        let error = client.node(Vec::new(), false).unwrap_err().to_string();
        assert_eq!(error, "the key file is for a client, but this process is a node; use the key file of the cluster");
        fs::remove_dir_all(&directory).unwrap();
    }

    /// With the key, a client could construct two requests with one identity, and replicas would
    /// execute different ones.
    #[test]
    fn the_nodes_compute_identities_with_a_key_of_their_own() {
        let directory = directory();
        let [path, client] = ["key", "client"].map(|name| directory.join(name));
        create_cluster(&path).unwrap();
        create_client(&path, &client, "alice", 0, None).unwrap();
        let own = Keys::read(&path).unwrap().digest_key();
        assert_ne!(own, DigestKey::default());
        assert_eq!(Keys::read(&client).unwrap().digest_key(), DigestKey::default());
        rotate(&path, Rotation::Add).unwrap();
        rotate(&path, Rotation::Use).unwrap();
        assert_eq!(Keys::read(&path).unwrap().digest_key(), own, "the log refers to this key");
        fs::remove_dir_all(&directory).unwrap();
    }

    #[test]
    fn keys_are_replaced_in_three_steps() {
        let directory = directory();
        let path = directory.join("key");
        create_cluster(&path).unwrap();
        let mut seen = Vec::new();
        for step in [Rotation::Add, Rotation::Use, Rotation::Drop] {
            rotate(&path, step).unwrap();
            let keys = Keys::read(&path).unwrap();
            seen.push(keys.members.iter().map(|(epoch, _)| *epoch).collect::<Vec<_>>());
        }
        assert_eq!(seen, [vec![1, 2], vec![2, 1], vec![2]]);
        fs::remove_dir_all(&directory).unwrap();
    }
}
