//! The certificate of a TLS server, for `hovercraft http` and the front end of Redis.

#![forbid(unsafe_code)]

use std::path::Path;
use std::sync::Arc;

use hovercraft_config::file_watch::FileWatch;
use hovercraft_config::trusted;
use rustls::ServerConfig;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName};
use rustls::server::ParsedCertificate;

/// The files of a certificate and its private key. They are read again when one of them changes.
#[derive(Debug)]
pub struct Tls {
    chain: FileWatch,
    key: FileWatch,
    protocols: &'static [&'static str],
    /// Whether the last attempt to read the certificate and its key has failed. The server then
    /// tries again even if the files are unchanged, because the cause may be elsewhere, such as
    /// their directory's permissions.
    is_outdated: bool,
    present: Arc<Certified>,
}

/// A certificate with its private key.
#[derive(Debug)]
pub struct Certified {
    config: Arc<ServerConfig>,
    certificate: CertificateDer<'static>,
}

impl Tls {
    /// Reads the PEM files of the certificate chain and of its private key. `protocols` are the
    /// names that the server offers by ALPN.
    ///
    /// # Errors
    /// A file cannot be read or has unsafe permissions, or the key does not match the certificate.
    pub fn load(
        chain: &Path,
        key: &Path,
        protocols: &'static [&'static str],
    ) -> Result<Self, String> {
        let chain = FileWatch::new(chain);
        let key = FileWatch::new(key);
        let present = Arc::new(Certified::read(chain.path(), key.path(), protocols)?);
        Ok(Self {
            chain,
            key,
            protocols,
            present,
            is_outdated: false,
        })
    }

    /// Returns the certificate for a new connection, and reloads it first if its files have
    /// changed. The two files are never replaced at the same moment, so the old certificate stays
    /// in use until they match again.
    pub fn present(&mut self) -> Arc<Certified> {
        // Not `||`: each watch must take note of its own change.
        let has_changed = self.chain.has_changed() | self.key.has_changed();
        if has_changed || self.is_outdated {
            let read = Certified::read(self.chain.path(), self.key.path(), self.protocols);
            self.is_outdated = read.is_err();
            match read {
                Ok(new) => {
                    tracing::info!("the certificate was read again");
                    self.present = Arc::new(new);
                }
                Err(error) if has_changed => {
                    tracing::warn!("the server keeps its old certificate: {error}")
                }
                Err(_) => {}
            }
        }
        Arc::clone(&self.present)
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
            .map_err(|error| format!("{chain_path} is not in the format PEM: {error}"))?;
        let certificate = chain
            .first()
            .ok_or_else(|| format!("{chain_path} has no certificate in the format PEM"))?;
        let certificate = certificate.clone();
        let key = PrivateKeyDer::from_pem_slice(key.as_bytes())
            .map_err(|_| format!("{key_path} has no unencrypted private key in the format PEM"))?;
        #[expect(
            deprecated,
            reason = "ring lacks post-quantum key exchange, but is part of the program anyway"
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

    /// The configuration for a connection with this certificate.
    pub fn config(&self) -> Arc<ServerConfig> {
        Arc::clone(&self.config)
    }

    /// Whether the certificate is valid for this host name or IP address.
    pub fn names(&self, host: &str) -> bool {
        let both = ParsedCertificate::try_from(&self.certificate)
            .ok()
            .zip(ServerName::try_from(host).ok());
        both.is_some_and(|(certificate, name)| {
            rustls::client::verify_server_name(&certificate, &name).is_ok()
        })
    }
}
