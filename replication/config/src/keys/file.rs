//! The format of key files, and their protection on disk.

use std::fs::{self, OpenOptions};
use std::io::{self, Write as _};
use std::os::unix::fs::{MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};

use r2p2_seal::{Gates, Key, Secret};
use serde::{Deserialize, Serialize};

use crate::trusted::{self, Untrusted};

/// Reason why a key file cannot be used. Every message says what to do.
#[derive(Debug, thiserror::Error)]
pub enum KeyError {
    /// The file cannot be read.
    #[error(
        "cannot read the key file {}: {source}; copy the file from a machine of the cluster, or \
         create it with `hovercraft key new`",
        path.display()
    )]
    Unreadable {
        /// Path of the file.
        path: PathBuf,
        /// Error from the operating system.
        source: io::Error,
    },
    /// The file cannot be written.
    #[error("cannot write the key file {}: {source}; choose another path, or remove the existing file", path.display())]
    Unwritable {
        /// Path of the file.
        path: PathBuf,
        /// Error from the operating system.
        source: io::Error,
    },
    /// Other users can read or replace the file.
    #[error(
        "other users can access the key file {} (mode {mode:03o}, owner {owner}); run `chmod 600` \
         on it as its owner, and replace the key if they may have read it",
        path.display()
    )]
    Exposed {
        /// Path of the file.
        path: PathBuf,
        /// Permissions of the file.
        mode: u32,
        /// User id of the file's owner.
        owner: u32,
    },
    /// Another user can change the file, or the path to it.
    #[error("the key file cannot be trusted: {0}")]
    Untrusted(Untrusted),
    /// The key is past its date of expiry.
    #[error(
        "the key in {} has expired {since} ago, by the clock of this machine; replace the file \
         with a new one from `hovercraft key client`",
        path.display()
    )]
    Expired {
        /// Path of the file.
        path: PathBuf,
        /// Time since the expiry, in words.
        since: String,
    },
    /// The file is not a valid key file.
    #[error("{} is not a key file of this version: {why}; create one with `hovercraft key new`", path.display())]
    Invalid {
        /// Path of the file.
        path: PathBuf,
        /// The first problem found in the file.
        why: String,
    },
    /// A step of a key rotation (`hovercraft key replace`) was requested out of order.
    #[error("this is not the next step for {}; run `hovercraft key replace {next}`", path.display())]
    OutOfOrder {
        /// Path of the file.
        path: PathBuf,
        /// Name of the rotation step that must come next.
        next: &'static str,
    },
    /// The key file was made for another kind of process.
    #[error(
        "the key file is for {}, but this process is {}; use {remedy}",
        with_article(has),
        with_article(is)
    )]
    WrongKind {
        /// The kind of process for which the file was made.
        has: &'static str,
        /// The kind of process that tried to use the file.
        is: &'static str,
        /// The key file that this kind of process should use instead, as named in the error
        /// message.
        remedy: &'static str,
    },
}

impl KeyError {
    fn unreadable(path: &Path, source: io::Error) -> Self {
        source.downcast().map_or_else(
            |source| Self::Unreadable {
                path: path.to_owned(),
                source,
            },
            Self::Untrusted,
        )
    }

    pub(super) fn unwritable(path: &Path, source: io::Error) -> Self {
        source.downcast().map_or_else(
            |source| Self::Unwritable {
                path: path.to_owned(),
                source,
            },
            Self::Untrusted,
        )
    }
}

fn with_article(noun: &str) -> String {
    format!(
        "{} {noun}",
        if noun.starts_with(['a', 'o']) {
            "an"
        } else {
            "a"
        }
    )
}

/// The kind of process for which a key file is made.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub(super) enum Owner {
    /// The key file is for nodes and operators, and contains all secrets of the cluster.
    Cluster,
    Client,
    /// The key file is for gateways and routers, the processes that forward clients' requests.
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

/// A secret and its epoch, a number that identifies it across key rotations. If a key file lists
/// several secrets, the first is used for sending, and all are accepted when receiving.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct Numbered {
    pub(super) epoch: u8,
    pub(super) secret: Hex<{ Secret::LEN }>,
}

/// The contents of a key file.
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
    pub(super) members: Vec<Numbered>,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub(super) clients: Vec<Numbered>,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub(super) roles: Vec<Numbered>,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub(super) feedback: Vec<Numbered>,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub(super) aggregation: Vec<Numbered>,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub(super) refusals: Vec<Numbered>,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub(super) gates: Vec<NumberedGates>,
}

/// A secret for gateways, with its epoch, which numbers the secrets of successive key rotations.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct NumberedGates {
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

    /// Reads a file that only this user, or root, can have written.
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
        let text = io::read_to_string(file).map_err(unreadable)?;
        toml::from_str(&text).map_err(|error| {
            // The complete message quotes the line, which may have a secret.
            KeyError::Invalid {
                path: path.to_owned(),
                why: error.message().to_owned(),
            }
        })
    }

    /// Writes a new file that only this user can read. An existing file is never replaced.
    pub(super) fn write(&self, path: &Path) -> Result<(), KeyError> {
        let unwritable = |source| KeyError::unwritable(path, source);
        // The file appears complete or not at all, so that several processes can try to create it.
        let new = path.with_extension(format!("new-{:016x}", hovercraft_platform::entropy::draw()));
        let write = || {
            trusted::check(&new)?;
            let mut file = OpenOptions::new()
                .write(true)
                .create_new(true)
                .mode(0o600)
                .open(&new)?;
            file.write_all(self.to_text().as_bytes())?;
            file.sync_all()?;
            fs::hard_link(&new, path)
        };
        let written = write();
        _ = fs::remove_file(&new);
        written.map_err(unwritable)
    }

    /// Atomically replaces the file at `path` with this key file.
    pub(super) fn replace(&self, path: &Path) -> Result<(), KeyError> {
        let new = path.with_extension("replacement");
        _ = fs::remove_file(&new);
        self.write(&new)?;
        fs::rename(&new, path).map_err(|source| KeyError::Unwritable {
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

/// Bytes that are written as hexadecimal digits.
#[derive(Clone, PartialEq, Eq)]
pub(super) struct Hex<const N: usize>(pub(super) [u8; N]);

impl<const N: usize> std::fmt::Debug for Hex<N> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Hex(..)")
    }
}

impl<const N: usize> Serialize for Hex<N> {
    fn serialize<S: serde::Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_str(&to_hex(&self.0))
    }
}

/// Writes bytes as hexadecimal digits.
pub(super) fn to_hex(bytes: &[u8]) -> String {
    bytes.iter().map(|byte| format!("{byte:02x}")).collect()
}

impl<'de, const N: usize> Deserialize<'de> for Hex<N> {
    fn deserialize<D: serde::Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let text = String::deserialize(deserializer)?;
        let wrong =
            || serde::de::Error::custom(format!("a secret must have {} hexadecimal digits", 2 * N));
        if text.len() != 2 * N || !text.is_ascii() {
            return Err(wrong());
        }
        let mut bytes = [0; N];
        for (at, byte) in bytes.iter_mut().enumerate() {
            *byte = u8::from_str_radix(&text[2 * at..2 * at + 2], 16).map_err(|_| wrong())?;
        }
        Ok(Self(bytes))
    }
}
