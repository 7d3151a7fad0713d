//! Creates key files, and rotates the secrets in a cluster's key file.

use std::path::Path;
use std::time::Duration;

use hovercraft_platform::entropy;
use r2p2_seal::{ClientKeys, ClusterSecrets, Key, Rotation, Secret};
use r2p2_udp::wall_time;

use super::Keys;
use super::file::{Hex, KeyError, KeyFile, Numbered, NumberedGates, Owner};

/// Creates the key file of a cluster. An existing file is never replaced.
///
/// # Errors
/// If the file exists or cannot be written.
pub fn create_cluster(path: &Path) -> Result<(), KeyError> {
    cluster_file(&ClusterSecrets::generate(new_secret)).write(path)
}

/// Performs one `step` of a key rotation in the cluster's key file at `path`.
///
/// # Errors
/// If the file cannot be read or written, is not a cluster's key file, or needs another step first.
pub fn rotate(path: &Path, step: Rotation) -> Result<(), KeyError> {
    let (_, mut secrets) = read_cluster(path)?;
    secrets.rotate(step, new_secret).map_err(|due| {
        let next = match due {
            Rotation::Add => "add",
            Rotation::Use => "use",
            Rotation::Drop => "drop",
        };
        KeyError::OutOfOrder {
            path: path.to_owned(),
            next,
        }
    })?;
    cluster_file(&secrets).replace(path)
}

/// Creates a client's key file at `path` from the cluster's key file at `cluster`, and returns the
/// numeric id of the new key. `rights` are its permission bits, as in
/// [`ClientKey`](r2p2::wire::ClientKey).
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
    let (keys, secrets) = read_cluster(cluster)?;
    // The number depends on the name, so that a new key of a client continues to own its sessions.
    let number = keys.numbers_of(name)[0];
    let expiry = lifetime.map_or(0, |lifetime| {
        u32::try_from(wall_time() / 60_000_000 + lifetime.as_secs() / 60).unwrap_or(u32::MAX)
    });
    let ClientKeys {
        request,
        answer,
        refusal,
    } = secrets.client(number, rights, expiry);
    let hex = |key: Key| Some(Hex(key.emit()));
    let name = Some(name.to_owned());
    KeyFile {
        name,
        request: hex(request),
        answer: hex(answer),
        refusal: hex(refusal),
        ..KeyFile::new(Owner::Client)
    }
    .write(path)
    .map(|()| number)
}

/// Creates a key file for gateways and routers from that of the cluster.
///
/// # Errors
/// If one of the files cannot be used.
pub fn create_gateway(cluster: &Path, path: &Path) -> Result<(), KeyError> {
    let keys = read_cluster(cluster)?.1.gateway();
    let gates = keys.gates.iter().map(|&(epoch, gates)| NumberedGates {
        epoch,
        secret: Hex(*gates.bytes()),
    });
    KeyFile {
        roles: numbered(&keys.roles),
        feedback: numbered(&keys.feedback),
        refusals: numbered(&keys.refusals),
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
    let keys = read_cluster(cluster)?.1.aggregator();
    KeyFile {
        roles: numbered(&keys.roles),
        aggregation: numbered(&keys.aggregation),
        ..KeyFile::new(Owner::Aggregator)
    }
    .write(path)
}

fn read_cluster(path: &Path) -> Result<(Keys, ClusterSecrets), KeyError> {
    let keys = Keys::read(path)?;
    let missing = || keys.wrong("program that creates keys", "the key file of the cluster");
    let secrets = keys.cluster.clone().ok_or_else(missing)?;
    Ok((keys, secrets))
}

fn cluster_file(secrets: &ClusterSecrets) -> KeyFile {
    KeyFile {
        archive: Some(Hex(*secrets.archive().bytes())),
        members: numbered(secrets.members()),
        clients: numbered(secrets.clients()),
        ..KeyFile::new(Owner::Cluster)
    }
}

fn new_secret() -> Secret {
    Secret::new(entropy::secret())
}

fn numbered(secrets: &[(u8, Secret)]) -> Vec<Numbered> {
    secrets
        .iter()
        .map(|(epoch, secret)| Numbered {
            epoch: *epoch,
            secret: Hex(*secret.bytes()),
        })
        .collect()
}
