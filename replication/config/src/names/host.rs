//! Parses and resolves `host:port` addresses.
//!
//! A stopped container disappears from DNS, but the other nodes must still start, so an
//! unresolvable name gets a placeholder address.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use r2p2::{Address, DigestKey};
use serde::{Deserialize, Deserializer, de};

pub use super::local::is_local;
use super::resolver;
pub use super::resolver::ResolveError;

const ADDRESSES_MAX: usize = 16;
/// The discard-only prefix 100::/64 (RFC 6666).
const DISCARD_PREFIX: u128 = 0x100 << 112;

/// A `host:port` address or an SRV name is malformed or doesn't resolve.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
pub enum LookUpError {
    /// The address has no port.
    #[error("`{0}` has no port: write it as `{0}:7400`")]
    NoPort(String),
    /// An IPv6 address has neither brackets nor a port.
    #[error("`{0}` has no port: write it as `[{0}]:7400`")]
    BareIpv6(String),
    /// The address's port isn't a valid number.
    #[error("the port of `{0}` is not a number from 1 to 65535")]
    InvalidPort(String),
    /// The query for the address's host name failed.
    #[error("cannot look up the host name in `{0}`: {1}")]
    Host(String, ResolveError),
    /// The query for the address's host name returned nothing.
    #[error("`{0}` has no address")]
    NoAddress(String),
    /// The query for an SRV name failed.
    #[error("cannot look up SRV records of `{0}`: {1}; check the name with `dig SRV {0}`")]
    Service(String, ResolveError),
}

/// Resolves `host:port` to its preferred address. May block for seconds.
pub fn look_up(text: &str) -> Result<Address, LookUpError> {
    Ok(look_up_all(text)?[0])
}

/// Resolves `host:port` to at least one address. Regardless of DNS order, this prefers
/// non-loopback, then IPv4, then local addresses.
pub fn look_up_all(text: &str) -> Result<Vec<Address>, LookUpError> {
    if let Ok(address) = text.parse() {
        return Ok(vec![address]);
    }

    let (host, port) = split_host_port(text)?;
    let found =
        resolver::look_up_ips(host).map_err(|why| LookUpError::Host(text.to_owned(), why))?;
    let mut addresses: Vec<Address> = found.into_iter().map(|ip| Address::new(ip, port)).collect();
    if addresses.is_empty() {
        return Err(LookUpError::NoAddress(text.to_owned()));
    }

    addresses.sort_by_cached_key(|address| {
        let ip = address.ip();
        (ip.is_loopback(), ip.is_ipv6(), !is_local(ip), *address)
    });
    addresses.dedup();
    addresses.truncate(ADDRESSES_MAX);
    Ok(addresses)
}

pub(crate) fn look_up_service(name: &str) -> Result<Vec<String>, LookUpError> {
    let targets =
        resolver::look_up(name).map_err(|why| LookUpError::Service(name.to_owned(), why))?;
    start_look_ups(targets.iter());
    Ok(targets)
}

pub(super) fn start_look_ups<'a>(addresses: impl Iterator<Item = &'a String>) {
    resolver::start_look_ups(
        addresses
            .filter(|text| is_name(text))
            .filter_map(|text| Some(split_host_port(text).ok()?.0)),
    );
}

/// Whether a wildcard socket may send from `ip`, which is one of this machine's addresses.
///
/// Every container has its own `localhost`, so a process that advertises that address may be behind
/// a published port, and the kernel refuses to send from it to the machine outside. On real
/// loopback, it's the default source anyway.
pub fn may_be_source(ip: IpAddr) -> bool {
    ip != Ipv4Addr::LOCALHOST && ip != Ipv6Addr::LOCALHOST
}

pub(crate) fn is_name(text: &str) -> bool {
    text.parse::<Address>().is_err()
}

pub(crate) fn split_host_port(text: &str) -> Result<(&str, u16), LookUpError> {
    if text.parse::<Ipv6Addr>().is_ok() {
        return Err(LookUpError::BareIpv6(text.to_owned()));
    }
    let (host, port) = text
        .rsplit_once(':')
        .ok_or_else(|| LookUpError::NoPort(text.to_owned()))?;
    let port = port
        .parse()
        .map_err(|_| LookUpError::InvalidPort(text.to_owned()))?;
    Ok((host, port))
}

/// Derives a stable, unroutable address for a name that doesn't resolve.
pub(crate) fn placeholder(text: &str) -> Result<Address, LookUpError> {
    let (host, port) = split_host_port(text)?;
    let hash = r2p2::digest(&DigestKey::default(), None, host.as_bytes()).0;
    Ok(Address::v6((DISCARD_PREFIX | hash >> 64).into(), port))
}

/// Whether `address` stands in for a name that didn't resolve.
pub fn is_placeholder(address: Address) -> bool {
    address.ipv6().to_bits() >> 64 == DISCARD_PREFIX >> 64
}

pub(crate) fn look_up_or_placeholder(text: &str) -> Result<Address, LookUpError> {
    look_up(text).or_else(|_| placeholder(text))
}

pub(crate) fn one<'de, D: Deserializer<'de>>(from: D) -> Result<Address, D::Error> {
    look_up_or_placeholder(&String::deserialize(from)?).map_err(de::Error::custom)
}

pub(crate) fn optional<'de, D: Deserializer<'de>>(from: D) -> Result<Option<Address>, D::Error> {
    one(from).map(Some)
}

/// Deserializes a bind address. A bare IP address gets port 0.
pub(crate) fn listen<'de, D: Deserializer<'de>>(from: D) -> Result<Option<Address>, D::Error> {
    let text = String::deserialize(from)?;
    match text.parse::<IpAddr>() {
        Ok(ip) => Ok(Some(Address::new(ip, 0))),
        Err(_) => look_up(&text).map(Some).map_err(de::Error::custom),
    }
}

pub(crate) fn list<'de, D: Deserializer<'de>>(from: D) -> Result<Vec<Address>, D::Error> {
    let texts = Vec::<String>::deserialize(from)?;
    texts
        .iter()
        .map(|text| look_up(text))
        .collect::<Result<_, _>>()
        .map_err(de::Error::custom)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn addresses_and_names_are_accepted() {
        let local = "127.0.0.1:7400".parse().unwrap();
        assert_eq!(look_up("127.0.0.1:7400"), Ok(local));
        assert_eq!(look_up("localhost:7400"), Ok(local));
        assert!(
            look_up_or_placeholder("localhost")
                .unwrap_err()
                .to_string()
                .contains("no port")
        );
        assert!(
            look_up_or_placeholder("fd00::1")
                .unwrap_err()
                .to_string()
                .contains("[fd00::1]:7400")
        );
        assert!(
            look_up("does-not-exist.invalid:7400")
                .unwrap_err()
                .to_string()
                .contains("look up")
        );
        let [one, other] = ["a:1", "b:1"].map(|name| placeholder(name).unwrap());
        assert!(is_placeholder(one) && one != other && !is_placeholder(local));
    }
}
