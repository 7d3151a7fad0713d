use std::path::Path;
use std::time::Duration;

use hovercraft_platform::entropy;
use r2p2_seal::{ClientKeys, ClusterSecrets, Key, Rotation, Secret, client_number};

use super::Keys;
use super::expiry::now_minutes;
use super::file::{EpochGates, EpochSecret, Hex, KeyError, KeyFile, Owner};

/// Creates a cluster key file. Fails if `path` already exists.
pub fn create_cluster(path: &Path) -> Result<(), KeyError> {
    cluster_file(&ClusterSecrets::generate(new_secret)).write(path)
}

/// Performs one rotation `step` on the cluster key file at `path`.
pub fn rotate(path: &Path, step: Rotation) -> Result<(), KeyError> {
    let mut secrets = read_cluster(path)?;
    secrets.rotate(step, new_secret).map_err(|expected| {
        let next = match expected {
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

/// Derives a client key file from the `cluster` key file, and returns the key's number. `rights`
/// are the permission bits of a [`ClientKey`](r2p2::wire::ClientKey).
pub fn create_client(
    cluster: &Path,
    path: &Path,
    name: &str,
    rights: u8,
    lifetime: Option<Duration>,
) -> Result<u64, KeyError> {
    let secrets = read_cluster(cluster)?;
    let number = client_number(name);

    // An expiry of 0 means never.
    let expiry = lifetime.map_or(0, |lifetime| {
        u32::try_from(now_minutes() + lifetime.as_secs() / 60).unwrap_or(u32::MAX)
    });
    let ClientKeys {
        request,
        answer,
        refusal,
    } = secrets.client(number, rights, expiry);

    let hex = |key: Key| Some(Hex(key.emit()));
    let file = KeyFile {
        name: Some(name.to_owned()),
        request: hex(request),
        answer: hex(answer),
        refusal: hex(refusal),
        ..KeyFile::new(Owner::Client)
    };
    file.write(path)?;
    Ok(number)
}

/// Derives a key file for gateways and routers from the `cluster` key file.
pub fn create_gateway(cluster: &Path, path: &Path) -> Result<(), KeyError> {
    let secrets = read_cluster(cluster)?;
    let keys = secrets.gateway();
    let gates = keys.gates.iter().map(|&(epoch, gates)| EpochGates {
        epoch,
        secret: Hex(*gates.bytes()),
    });

    let file = KeyFile {
        roles: to_epoch_secrets(&keys.roles),
        feedback: to_epoch_secrets(&keys.feedback),
        refusals: to_epoch_secrets(&keys.refusals),
        gates: gates.collect(),
        ..KeyFile::new(Owner::Gateway)
    };
    file.write(path)
}

/// Derives a key file for aggregators from the `cluster` key file.
pub fn create_aggregator(cluster: &Path, path: &Path) -> Result<(), KeyError> {
    let secrets = read_cluster(cluster)?;
    let keys = secrets.aggregator();
    let file = KeyFile {
        roles: to_epoch_secrets(&keys.roles),
        aggregation: to_epoch_secrets(&keys.aggregation),
        ..KeyFile::new(Owner::Aggregator)
    };
    file.write(path)
}

fn read_cluster(path: &Path) -> Result<ClusterSecrets, KeyError> {
    let keys = Keys::read(path)?;
    let Some(secrets) = keys.cluster.clone() else {
        return Err(keys.wrong_kind("key management command", "the cluster's key file"));
    };
    Ok(secrets)
}

fn cluster_file(secrets: &ClusterSecrets) -> KeyFile {
    KeyFile {
        archive: Some(Hex(*secrets.archive().bytes())),
        members: to_epoch_secrets(secrets.members()),
        clients: to_epoch_secrets(secrets.clients()),
        ..KeyFile::new(Owner::Cluster)
    }
}

fn new_secret() -> Secret {
    Secret::new(entropy::secret())
}

fn to_epoch_secrets(secrets: &[(u8, Secret)]) -> Vec<EpochSecret> {
    secrets
        .iter()
        .map(|(epoch, secret)| EpochSecret {
            epoch: *epoch,
            secret: Hex(*secret.bytes()),
        })
        .collect()
}
