//! Creates key files, and replaces the secrets in that of a cluster.

use std::path::Path;
use std::time::Duration;

use r2p2_seal::{Key, Secret};
use r2p2_udp::wall_time;

use super::file::{Hex, KeyError, KeyFile, Numbered, NumberedGates, Owner};
use super::{ClientKeys, Keys, gateway_secrets};
use crate::system::entropy;

/// Creates the key file of a cluster. An existing file is never replaced.
///
/// # Errors
/// If the file exists or cannot be written.
pub fn create_cluster(path: &Path) -> Result<(), KeyError> {
    let first = || vec![Numbered { epoch: 1, secret: Hex(entropy::secret()) }];
    let archive = Some(Hex(entropy::secret()));
    KeyFile { archive, members: first(), clients: first(), ..KeyFile::new(Owner::Cluster) }.write(path)
}

/// A step of the replacement of keys. Between two steps, all nodes have to be restarted with the
/// new file, one after the other.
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
/// If the file cannot be read or written, is not that of a cluster, or needs another step first.
pub fn rotate(path: &Path, step: Rotation) -> Result<(), KeyError> {
    // 0 is no epoch, and a client's key names only four bits of it.
    let after = |epoch: u8| epoch % 15 + 1;
    // A repeated or omitted step would keep the old secrets, and the operator would not know.
    let (expected, next) = match read_cluster(path)?.members[..] {
        [_] => (Rotation::Add, "add"),
        [(used, _), (other, _)] if other == after(used) => (Rotation::Use, "use"),
        _ => (Rotation::Drop, "drop"),
    };
    if step != expected {
        return Err(KeyError::OutOfOrder { path: path.to_owned(), next });
    }
    let mut file = KeyFile::read(path)?;
    for list in [&mut file.members, &mut file.clients] {
        match step {
            Rotation::Add => {
                let epoch = after(list.first().map_or(0, |used| used.epoch));
                list.push(Numbered { epoch, secret: Hex(entropy::secret()) });
            }
            Rotation::Use => list.reverse(),
            Rotation::Drop => list.truncate(1),
        }
    }
    file.replace(path)
}

/// Creates a key file for a client from that of the cluster, and returns its number. `rights` are
/// those of [`ClientKey`](r2p2::wire::ClientKey).
///
/// # Errors
/// If one of the files cannot be used.
pub fn create_client(
    cluster: &Path,
    path: &Path,
    name: &str,
    rights: u8,
    lifetime: Option<Duration>,
) -> Result<u32, KeyError> {
    let keys = read_cluster(cluster)?;
    // The number depends on the name, so that a new key of a client continues to own its sessions.
    let (clients, number) = (&keys.clients[0], keys.numbers_of(name)[0]);
    let expiry = lifetime
        .map_or(0, |lifetime| u32::try_from(wall_time() / 60_000_000 + lifetime.as_secs() / 60).unwrap_or(u32::MAX));
    let ClientKeys { request, answer, refusal } = ClientKeys::derive(clients, number, rights, expiry);
    let hex = |key: Key| Some(Hex(key.emit()));
    let name = Some(name.to_owned());
    KeyFile { name, request: hex(request), answer: hex(answer), refusal: hex(refusal), ..KeyFile::new(Owner::Client) }
        .write(path)
        .map(|()| number)
}

/// Creates a key file for gateways and routers from that of the cluster.
///
/// # Errors
/// If one of the files cannot be used.
pub fn create_gateway(cluster: &Path, path: &Path) -> Result<(), KeyError> {
    let keys = read_cluster(cluster)?;
    let (gates, refusals): (Vec<_>, Vec<_>) = keys.clients.iter().map(gateway_secrets).unzip();
    let gates = gates.into_iter().map(|(epoch, gates)| NumberedGates { epoch, secret: Hex(*gates.bytes()) });
    KeyFile {
        roles: numbered(&keys.roles),
        feedback: numbered(&keys.feedback),
        refusals: numbered(&refusals),
        gates: gates.collect(),
        ..KeyFile::new(Owner::Gateway)
    }
    .write(path)
}

/// Creates a key file for aggregators from that of the cluster.
///
/// # Errors
/// If one of the files cannot be used.
pub fn create_aggregator(cluster: &Path, path: &Path) -> Result<(), KeyError> {
    let keys = read_cluster(cluster)?;
    KeyFile {
        roles: numbered(&keys.roles),
        aggregation: numbered(&keys.aggregation),
        ..KeyFile::new(Owner::Aggregator)
    }
    .write(path)
}

fn read_cluster(path: &Path) -> Result<Keys, KeyError> {
    match Keys::read(path)? {
        keys if keys.owner == Owner::Cluster => Ok(keys),
        keys => Err(keys.wrong("program that creates keys", "the key file of the cluster")),
    }
}

fn numbered(secrets: &[(u8, Secret)]) -> Vec<Numbered> {
    secrets.iter().map(|(epoch, secret)| Numbered { epoch: *epoch, secret: Hex(*secret.bytes()) }).collect()
}
