//! The rule that tokens and passwords don't cross a network unprotected.

use std::net::IpAddr;

use crate::output::Failure;

/// The option of every command that sends or accepts a token or password over TCP.
#[derive(clap::Args, Debug)]
pub struct PlaintextArgs {
    /// Allow tokens and passwords without TLS on addresses other than loopback, because something
    /// else protects the path, such as a VPN, a service mesh or a proxy that terminates TLS.
    #[arg(long)]
    trusted_network: bool,
}

impl PlaintextArgs {
    /// Checks that `secrets`, such as "tokens", may travel without TLS to or from `ip`.
    ///
    /// # Errors
    /// Fails with the advice `remedy`, unless `ip` is loopback or the network is trusted.
    pub fn check(&self, ip: IpAddr, secrets: &str, remedy: &str) -> Result<(), Failure> {
        if self.trusted_network || ip.to_canonical().is_loopback() {
            return Ok(());
        }
        Err(Failure::usage(format!(
            "{ip} is not a loopback address, and {secrets} would travel without TLS"
        ))
        .means("Anyone on the network path could read and use them.")
        .todo(format!(
            "{remedy} If something else protects the path, such as a VPN, add --trusted-network."
        )))
    }
}

/// The remedy for a server that supports TLS.
pub const USE_TLS: &str = "Pass a certificate with --tls-cert FILE --tls-key FILE.";

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_loopback_needs_no_protection() {
        let allows = |trusted_network, ip: &str| {
            PlaintextArgs { trusted_network }
                .check(ip.parse().unwrap(), "tokens", USE_TLS)
                .is_ok()
        };
        for ip in ["127.0.0.1", "127.3.2.1", "::1", "::ffff:127.0.0.1"] {
            assert!(allows(false, ip), "{ip}");
        }
        for ip in ["0.0.0.0", "::", "192.0.2.1", "::ffff:192.0.2.1"] {
            assert!(!allows(false, ip) && allows(true, ip), "{ip}");
        }
    }
}
