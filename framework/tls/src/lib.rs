//! TLS certificate loading for `hovercraft http` and the Redis front end.

#![forbid(unsafe_code)]

use std::path::Path;
use std::sync::Arc;

use hovercraft_config::file_watch::FileWatch;
use hovercraft_config::trusted;
use rustls::ServerConfig;
use rustls::pki_types::pem::PemObject;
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
    ) -> Result<Self, String> {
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
                    tracing::warn!("the server keeps its old certificate: {error}")
                }
                Err(_) => {}
            }
        }

        Arc::clone(&self.current)
    }
}

impl Certified {
    fn read(chain_path: &Path, key_path: &Path, protocols: &[&str]) -> Result<Self, String> {
        let chain = trusted::read_credentials(chain_path, false)?;
        let key = trusted::read_credentials(key_path, true)?;
        let chain_path = chain_path.display();
        let key_path = key_path.display();

        let chain: Vec<_> = CertificateDer::pem_slice_iter(chain.as_bytes())
            .collect::<Result<_, _>>()
            .map_err(|error| format!("{chain_path} is not valid PEM: {error}"))?;
        let certificate = chain
            .first()
            .cloned()
            .ok_or_else(|| format!("{chain_path} contains no PEM certificate"))?;
        let key = PrivateKeyDer::from_pem_slice(key.as_bytes())
            .map_err(|_| format!("{key_path} contains no unencrypted PEM private key"))?;

        #[expect(
            deprecated,
            reason = "ring has no post-quantum key exchange, but we already depend on it"
        )]
        let provider = Arc::new(rustls::crypto::ring::default_provider());
        let mut config = ServerConfig::builder_with_provider(provider)
            .with_safe_default_protocol_versions()
            .and_then(|builder| builder.with_no_client_auth().with_single_cert(chain, key))
            .map_err(|error| format!("cannot use {chain_path} with {key_path}: {error}"))?;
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
