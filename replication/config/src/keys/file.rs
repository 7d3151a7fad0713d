use std::fs::{self, OpenOptions};
use std::io::{self, Write as _};
use std::os::unix::fs::{MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};

use r2p2_seal::{Gates, Key, Secret};
use serde::{Deserialize, Serialize};

use crate::text;
use crate::trusted::{self, Untrusted};

/// A key file could not be used.
#[derive(Debug, thiserror::Error)]
pub enum KeyError {
    /// The file can't be read.
    #[error(
        "cannot read the key file {}: {source}; a client gets its key from `hovercraft key client`, \
         and a node needs the cluster's, which `hovercraft key new` created",
        path.display()
    )]
    Unreadable {
        /// The file.
        path: PathBuf,
        /// The underlying error.
        source: io::Error,
    },
    /// The file can't be written.
    #[error(
        "cannot write the key file {}: {source}; choose another path, or remove the existing \
         file",
        path.display()
    )]
    Unwritable {
        /// The file.
        path: PathBuf,
        /// The underlying error.
        source: io::Error,
    },
    /// Other users can read or replace the file.
    #[error(
        "other users can access the key file {} (mode {mode:03o}, owner {owner}); run `chmod 600` \
         on it as its owner, and replace the key if they may have read it",
        path.display()
    )]
    Exposed {
        /// The file.
        path: PathBuf,
        /// Its permission bits.
        mode: u32,
        /// Its owner's uid.
        owner: u32,
    },
    /// Another user can modify the file or redirect its path.
    #[error("the key file cannot be trusted: {0}")]
    Untrusted(Untrusted),
    /// The key has expired.
    #[error(
        "the key in {} expired {since} ago, according to this machine's clock; replace the file \
         with a new one from `hovercraft key client`",
        path.display()
    )]
    Expired {
        /// The file.
        path: PathBuf,
        /// How long ago, in words.
        since: String,
    },
    /// The file is malformed.
    #[error(
        "{} is not a valid key file for this version: {why}; issue a client's file again with \
         `hovercraft key client`, or create a new cluster's with `hovercraft key new`",
        path.display()
    )]
    Invalid {
        /// The file.
        path: PathBuf,
        /// The first problem found.
        why: String,
    },
    /// A key rotation step was run out of order.
    #[error(
        "this is not the next step for {}; run `hovercraft key replace {next}`",
        path.display()
    )]
    OutOfOrder {
        /// The file.
        path: PathBuf,
        /// The expected step.
        next: &'static str,
    },
    /// The file is meant for a different kind of process.
    #[error(
        "the key file is for {}, but this process is {}; use {remedy}",
        with_article(has),
        with_article(is)
    )]
    WrongKind {
        /// Who the file is for.
        has: &'static str,
        /// Who tried to use it.
        is: &'static str,
        /// The file to use instead.
        remedy: &'static str,
    },
}

impl KeyError {
    fn unreadable(path: &Path, source: io::Error) -> Self {
        match source.downcast() {
            Ok(untrusted) => Self::Untrusted(untrusted),
            Err(source) => Self::Unreadable {
                path: path.to_owned(),
                source,
            },
        }
    }

    pub(super) fn unwritable(path: &Path, source: io::Error) -> Self {
        match source.downcast() {
            Ok(untrusted) => Self::Untrusted(untrusted),
            Err(source) => Self::Unwritable {
                path: path.to_owned(),
                source,
            },
        }
    }
}

fn with_article(noun: &str) -> String {
    let article = if noun.starts_with(['a', 'o']) {
        "an"
    } else {
        "a"
    };
    format!("{article} {noun}")
}

#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub(super) enum Owner {
    /// Nodes and operators. The file contains all of the cluster's secrets.
    Cluster,
    Client,
    /// Gateways and routers.
    Gateway,
    Aggregator,
}

impl Owner {
    pub(super) const fn name(self) -> &'static str {
        match self {
            Self::Cluster => "cluster",
            Self::Client => "client",
            Self::Gateway => "gateway or router",
            Self::Aggregator => "aggregator",
        }
    }
}

/// A secret and its rotation epoch. The first in a list is used for sending; all are accepted.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct EpochSecret {
    pub(super) epoch: u8,
    pub(super) secret: Hex<{ Secret::LEN }>,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct KeyFile {
    pub(super) owner: Owner,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) name: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) archive: Option<Hex<{ Secret::LEN }>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) request: Option<Hex<{ Key::LEN }>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) answer: Option<Hex<{ Key::LEN }>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) refusal: Option<Hex<{ Key::LEN }>>,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub(super) members: Vec<EpochSecret>,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub(super) clients: Vec<EpochSecret>,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub(super) roles: Vec<EpochSecret>,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub(super) feedback: Vec<EpochSecret>,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub(super) aggregation: Vec<EpochSecret>,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub(super) refusals: Vec<EpochSecret>,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub(super) gates: Vec<EpochGates>,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct EpochGates {
    pub(super) epoch: u8,
    pub(super) secret: Hex<{ Gates::LEN }>,
}

impl KeyFile {
    pub(super) const fn new(owner: Owner) -> Self {
        Self {
            owner,
            name: None,
            archive: None,
            request: None,
            answer: None,
            refusal: None,
            members: Vec::new(),
            clients: Vec::new(),
            roles: Vec::new(),
            feedback: Vec::new(),
            aggregation: Vec::new(),
            refusals: Vec::new(),
            gates: Vec::new(),
        }
    }

    /// Reads a file that only this user or root could have written.
    pub(super) fn read(path: &Path) -> Result<Self, KeyError> {
        let unreadable = |source| KeyError::unreadable(path, source);
        let file = trusted::open_secret(path).map_err(unreadable)?;

        let metadata = file.metadata().map_err(unreadable)?;
        let mode = metadata.mode() & 0o777;
        let owner = metadata.uid();
        if !trusted::is_secret(&metadata) {
            return Err(KeyError::Exposed {
                path: path.to_owned(),
                mode,
                owner,
            });
        }

        let text = text::read(file).map_err(unreadable)?;
        toml::from_str(&text).map_err(|error| {
            // The full message quotes the line, which may contain a secret.
            KeyError::Invalid {
                path: path.to_owned(),
                why: error.message().to_owned(),
            }
        })
    }

    /// Creates a file that only this user can read. Never overwrites an existing one.
    pub(super) fn write(&self, path: &Path) -> Result<(), KeyError> {
        // Link the finished file into place, so that processes can safely race to create it.
        let temp_path = path.with_extension(format!(
            "new-{:016x}",
            hovercraft_platform::entropy::random_u64()
        ));
        let write = || {
            trusted::check(&temp_path)?;
            let mut file = OpenOptions::new()
                .write(true)
                .create_new(true)
                .mode(0o600)
                .open(&temp_path)?;
            file.write_all(self.to_text().as_bytes())?;
            file.sync_all()?;
            fs::hard_link(&temp_path, path)
        };

        let written = write();
        _ = fs::remove_file(&temp_path);
        written.map_err(|source| KeyError::unwritable(path, source))
    }

    pub(super) fn replace(&self, path: &Path) -> Result<(), KeyError> {
        let temp_path = path.with_extension("replacement");
        _ = fs::remove_file(&temp_path);
        self.write(&temp_path)?;
        fs::rename(&temp_path, path).map_err(|source| KeyError::Unwritable {
            path: path.to_owned(),
            source,
        })
    }

    fn to_text(&self) -> String {
        let warning = match self.owner {
            Owner::Cluster => {
                "A process that can read this file controls the cluster and can read all of its \
                 data."
            }
            Owner::Client => "A process that can read this file can act as this client.",
            Owner::Gateway => {
                "For gateways and routers. This key opens no requests and no replies."
            }
            Owner::Aggregator => {
                "For aggregators. This key opens no requests, and commits nothing."
            }
        };
        let body = toml::to_string(self).expect("a key file consists of text and small numbers");
        format!("# Key file of hovercraft. {warning}\n{body}")
    }
}

#[derive(Clone, PartialEq, Eq)]
pub(super) struct Hex<const N: usize>(pub(super) [u8; N]);

impl<const N: usize> std::fmt::Debug for Hex<N> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Hex(..)")
    }
}

impl<const N: usize> Serialize for Hex<N> {
    fn serialize<S: serde::Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_str(&hex::encode(self.0))
    }
}

impl<'de, const N: usize> Deserialize<'de> for Hex<N> {
    fn deserialize<D: serde::Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let text = String::deserialize(deserializer)?;
        let mut bytes = [0; N];
        // The library's error would quote a digit of the secret.
        hex::decode_to_slice(text, &mut bytes).map_err(|_| {
            serde::de::Error::custom(format!("a secret must have {} hexadecimal digits", 2 * N))
        })?;
        Ok(Self(bytes))
    }
}
