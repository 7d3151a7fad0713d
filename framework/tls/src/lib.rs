//! TLS certificate loading for `hovercraft http` and the Redis front end.

#![forbid(unsafe_code)]

use std::fmt;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use hovercraft_config::file_watch::FileWatch;
use hovercraft_config::trusted::{self, CredentialsError};
use rustls::ServerConfig;
use rustls::pki_types::pem::{self, PemObject};
use rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName};
use rustls::server::ParsedCertificate;

/// A certificate and private key that are reloaded when their files change.
#[derive(Debug)]
pub struct Tls {
    chain: FileWatch,
    key: FileWatch,
    protocols: &'static [&'static str],
    /// Whether the last reload failed. It's retried even if the files are unchanged, because the
    /// problem may lie elsewhere, such as in their directory's permissions.
    is_outdated: bool,
    current: Arc<Certified>,
}

/// A certificate with its private key.
#[derive(Debug)]
pub struct Certified {
    config: Arc<ServerConfig>,
    certificate: CertificateDer<'static>,
}

/// A certificate or its private key could not be loaded.
#[derive(Debug)]
pub enum LoadError {
    /// A file is unreadable or has unsafe permissions.
    Read(CredentialsError),
    /// The chain file isn't valid PEM.
    InvalidChain(PathBuf, pem::Error),
    /// The chain file contains no certificate.
    NoCertificate(PathBuf),
    /// The key file contains no unencrypted private key.
    NoKey(PathBuf),
    /// rustls rejected the pair, for example because the key doesn't match.
    Rejected {
        /// The chain file.
        chain: PathBuf,
        /// The key file.
        key: PathBuf,
        /// The reason that rustls gave.
        error: rustls::Error,
    },
}

impl fmt::Display for LoadError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Read(error) => write!(f, "{error}"),
            Self::InvalidChain(path, error) => {
                write!(f, "{} is not valid PEM: {error}", path.display())
            }
            Self::NoCertificate(path) => {
                write!(f, "{} contains no PEM certificate", path.display())
            }
            Self::NoKey(path) => write!(
                f,
                "{} contains no unencrypted PEM private key",
                path.display()
            ),
            Self::Rejected { chain, key, error } => write!(
                f,
                "cannot use {} with {}: {error}",
                chain.display(),
                key.display()
            ),
        }
    }
}

impl std::error::Error for LoadError {}

impl Tls {
    /// Loads a certificate chain and its private key from PEM files. `protocols` are offered via
    /// ALPN.
    ///
    /// # Errors
    /// Fails if a file is unreadable or has unsafe permissions, or if the key doesn't match.
    pub fn load(
        chain: &Path,
        key: &Path,
        protocols: &'static [&'static str],
    ) -> Result<Self, LoadError> {
        let chain = FileWatch::new(chain);
        let key = FileWatch::new(key);
        let current = Arc::new(Certified::read(chain.path(), key.path(), protocols)?);
        Ok(Self {
            chain,
            key,
            protocols,
            current,
            is_outdated: false,
        })
    }

    /// Returns the certificate for a new connection, reloading it if necessary.
    ///
    /// The two files can't be replaced atomically, so the old certificate stays in use until they
    /// match again.
    pub fn current(&mut self) -> Arc<Certified> {
        // Don't short-circuit, because each watch has to consume its own change.
        let has_changed = self.chain.has_changed() | self.key.has_changed();
        if has_changed || self.is_outdated {
            let reloaded = Certified::read(self.chain.path(), self.key.path(), self.protocols);
            self.is_outdated = reloaded.is_err();
            match reloaded {
                Ok(new) => {
                    tracing::info!("reloaded the certificate");
                    self.current = Arc::new(new);
                }
                Err(error) if has_changed => {
                    tracing::warn!("keeping the old certificate: {error}")
                }
                Err(_) => {}
            }
        }

        Arc::clone(&self.current)
    }
}

impl Certified {
    fn read(chain_path: &Path, key_path: &Path, protocols: &[&str]) -> Result<Self, LoadError> {
        let chain = trusted::read_credentials(chain_path, false).map_err(LoadError::Read)?;
        let key = trusted::read_credentials(key_path, true).map_err(LoadError::Read)?;

        let chain: Vec<_> = CertificateDer::pem_slice_iter(chain.as_bytes())
            .collect::<Result<_, _>>()
            .map_err(|error| LoadError::InvalidChain(chain_path.to_owned(), error))?;
        let certificate = chain
            .first()
            .cloned()
            .ok_or_else(|| LoadError::NoCertificate(chain_path.to_owned()))?;
        let key = PrivateKeyDer::from_pem_slice(key.as_bytes())
            .map_err(|_| LoadError::NoKey(key_path.to_owned()))?;

        #[expect(
            deprecated,
            reason = "ring has no post-quantum key exchange, but we already depend on it"
        )]
        let provider = Arc::new(rustls::crypto::ring::default_provider());
        let mut config = ServerConfig::builder_with_provider(provider)
            .with_safe_default_protocol_versions()
            .and_then(|builder| builder.with_no_client_auth().with_single_cert(chain, key))
            .map_err(|error| LoadError::Rejected {
                chain: chain_path.to_owned(),
                key: key_path.to_owned(),
                error,
            })?;
        config.alpn_protocols = protocols.iter().map(|&name| name.into()).collect();

        Ok(Self {
            config: Arc::new(config),
            certificate,
        })
    }

    /// Returns the server configuration that uses this certificate.
    pub fn config(&self) -> Arc<ServerConfig> {
        Arc::clone(&self.config)
    }

    /// Returns `true` if the certificate is valid for this host name or IP address.
    pub fn is_valid_for(&self, host: &str) -> bool {
        let Ok(certificate) = ParsedCertificate::try_from(&self.certificate) else {
            return false;
        };
        let Ok(name) = ServerName::try_from(host) else {
            return false;
        };
        rustls::client::verify_server_name(&certificate, &name).is_ok()
    }
}
