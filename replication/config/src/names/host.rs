//! Parses and resolves `host:port` addresses.
//!
//! A stopped container disappears from DNS, but the other nodes must still start, so an
//! unresolvable name gets a placeholder address.

use std::net::{IpAddr, Ipv6Addr, UdpSocket};

use r2p2::{Address, DigestKey};
use serde::{Deserialize, Deserializer, de};

use super::resolver;

const ADDRESSES_MAX: usize = 16;
/// The discard-only prefix 100::/64 (RFC 6666).
const DISCARD_PREFIX: u128 = 0x100 << 112;

/// Resolves `host:port` to its preferred address. May block for seconds.
pub fn look_up(text: &str) -> Result<Address, String> {
    Ok(look_up_all(text)?[0])
}

/// Resolves `host:port` to at least one address. Regardless of DNS order, this prefers
/// non-loopback, then IPv4, then local addresses.
pub fn look_up_all(text: &str) -> Result<Vec<Address>, String> {
    if let Ok(address) = text.parse() {
        return Ok(vec![address]);
    }

    let (host, port) = split_host_port(text)?;
    let found = resolver::look_up_ips(host)
        .map_err(|why| format!("cannot look up the host name in `{text}`: {why}"))?;
    let mut addresses: Vec<Address> = found.into_iter().map(|ip| Address::new(ip, port)).collect();
    if addresses.is_empty() {
        return Err(format!("`{text}` has no address"));
    }

    addresses.sort_by_cached_key(|address| {
        let ip = address.ip();
        (ip.is_loopback(), ip.is_ipv6(), !is_local(ip), *address)
    });
    addresses.dedup();
    addresses.truncate(ADDRESSES_MAX);
    Ok(addresses)
}

pub(crate) fn look_up_service(name: &str) -> Result<Vec<String>, String> {
    let failed = |why| {
        format!(
            "cannot look up SRV records of `{name}`: {why}; check the name with `dig SRV {name}`"
        )
    };
    let targets = resolver::look_up(name).map_err(failed)?;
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

/// Whether `ip` belongs to this machine.
pub fn is_local(ip: IpAddr) -> bool {
    UdpSocket::bind((ip, 0)).is_ok()
}

pub(crate) fn is_name(text: &str) -> bool {
    text.parse::<Address>().is_err()
}

pub(crate) fn split_host_port(text: &str) -> Result<(&str, u16), String> {
    if text.parse::<Ipv6Addr>().is_ok() {
        return Err(format!("`{text}` has no port: write it as `[{text}]:7400`"));
    }
    let (host, port) = text
        .rsplit_once(':')
        .ok_or_else(|| format!("`{text}` has no port: write it as `{text}:7400`"))?;
    let port = port
        .parse()
        .map_err(|_| format!("the port of `{text}` is not a number from 1 to 65535"))?;
    Ok((host, port))
}

/// Derives a stable, unroutable address for a name that doesn't resolve.
pub(crate) fn placeholder(text: &str) -> Result<Address, String> {
    let (host, port) = split_host_port(text)?;
    let hash = r2p2::digest(&DigestKey::default(), None, host.as_bytes()).0;
    Ok(Address::v6((DISCARD_PREFIX | hash >> 64).into(), port))
}

pub(crate) fn is_placeholder(address: Address) -> bool {
    address.ipv6().to_bits() >> 64 == DISCARD_PREFIX >> 64
}

pub(crate) fn look_up_or_placeholder(text: &str) -> Result<Address, String> {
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
                .contains("no port")
        );
        assert!(
            look_up_or_placeholder("fd00::1")
                .unwrap_err()
                .contains("[fd00::1]:7400")
        );
        assert!(
            look_up("does-not-exist.invalid:7400")
                .unwrap_err()
                .contains("look up")
        );
        let [one, other] = ["a:1", "b:1"].map(|name| placeholder(name).unwrap());
        assert!(is_placeholder(one) && one != other && !is_placeholder(local));
    }
}
