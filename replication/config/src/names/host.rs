//! Addresses in the configuration: `10.0.0.1:7400`, `[fd00::1]:7400`, or with a host name,
//! `node-1:7400`.
//!
//! A name server forgets the name of a container that is down, and the other nodes must still
//! start. So such a name gets a placeholder address. When the node appears, it is treated as a node
//! that has changed its address.

use std::net::{IpAddr, Ipv6Addr, UdpSocket};

use r2p2::{Address, DigestKey};
use serde::{Deserialize, Deserializer, de};

use super::resolver;

/// Maximum number of addresses that are used for one host name.
const ADDRESSES_MAX: usize = 16;
/// The prefix 100::/64, to which nothing is ever delivered (RFC 6666).
const DISCARD: u128 = 0x100 << 112;

/// Returns the preferred address of `text`, a host and a port. This can take seconds.
///
/// # Errors
/// If `text` is malformed, or its host has no address.
pub fn look_up(text: &str) -> Result<Address, String> {
    Ok(look_up_all(text)?[0])
}

/// Resolves `text`, a host and a port, to one or more addresses. Their order does not depend on the
/// name server. They are sorted by three criteria: non-loopback first, then IPv4 first, then
/// addresses of this machine first.
pub fn look_up_all(text: &str) -> Result<Vec<Address>, String> {
    if let Ok(address) = text.parse() {
        return Ok(vec![address]);
    }
    let (host, port) = split(text)?;
    let found = resolver::addresses(host)
        .map_err(|why| format!("cannot look up the host name in `{text}`: {why}"))?;
    let mut all: Vec<Address> = found.into_iter().map(|ip| Address::new(ip, port)).collect();
    all.sort_by_cached_key(|at| {
        (
            at.ip().is_loopback(),
            at.ip().is_ipv6(),
            !is_local(at.ip()),
            *at,
        )
    });
    all.dedup();
    all.truncate(ADDRESSES_MAX);
    if all.is_empty() {
        Err(format!("`{text}` has no address"))
    } else {
        Ok(all)
    }
}

/// Looks up the SRV records of `name`. Returns their targets as `host:port`, sorted, and at least
/// one.
pub(crate) fn look_up_service(name: &str) -> Result<Vec<String>, String> {
    let failed = |why| {
        format!(
            "cannot look up SRV records of `{name}`: {why}; check the name with `dig SRV {name}`"
        )
    };
    let targets = resolver::look_up(name).map_err(failed)?;
    prepare(targets.iter());
    Ok(targets)
}

/// Starts concurrent DNS look-ups for the host names in `addresses`; see [`resolver::prepare`].
pub(super) fn prepare<'a>(addresses: impl Iterator<Item = &'a String>) {
    resolver::prepare(
        addresses
            .filter(|text| is_name(text))
            .filter_map(|text| Some(split(text).ok()?.0)),
    );
}

/// Whether `ip` is an address of this machine.
pub fn is_local(ip: IpAddr) -> bool {
    UdpSocket::bind((ip, 0)).is_ok()
}

pub(crate) fn is_name(text: &str) -> bool {
    text.parse::<Address>().is_err()
}

/// Splits an address into host and port.
pub(crate) fn split(text: &str) -> Result<(&str, u16), String> {
    if text.parse::<Ipv6Addr>().is_ok() {
        return Err(format!("`{text}` has no port: write it as `[{text}]:7400`"));
    }
    let (host, port) = text
        .rsplit_once(':')
        .ok_or_else(|| format!("`{text}` has no port: write it as `{text}:7400`"))?;
    Ok((
        host,
        port.parse()
            .map_err(|_| format!("the port of `{text}` is not a number from 1 to 65535"))?,
    ))
}

/// Returns a placeholder for a host name that does not resolve: an address that depends only on
/// `text`, and that reaches no host.
pub(crate) fn placeholder(text: &str) -> Result<Address, String> {
    let (host, port) = split(text)?;
    let hash = r2p2::digest(&DigestKey::default(), None, host.as_bytes()).0;
    Ok(Address::v6((DISCARD | hash >> 64).into(), port))
}

pub(crate) fn is_placeholder(address: Address) -> bool {
    address.ipv6().to_bits() >> 64 == DISCARD >> 64
}

/// Resolves `text`, a host and a port. If the look-up fails, returns a placeholder address that
/// reaches no host.
pub(crate) fn present(text: &str) -> Result<Address, String> {
    look_up(text).or_else(|_| placeholder(text))
}

/// Deserializes an address, or a host name with a port. A name that does not resolve gets a
/// placeholder address that reaches no host.
pub(crate) fn one<'de, D: Deserializer<'de>>(from: D) -> Result<Address, D::Error> {
    present(&String::deserialize(from)?).map_err(de::Error::custom)
}

/// Deserializes an optional field that has an address, or a host name with a port. A name that does
/// not resolve gets a placeholder address that reaches no host.
pub(crate) fn optional<'de, D: Deserializer<'de>>(from: D) -> Result<Option<Address>, D::Error> {
    one(from).map(Some)
}

/// Deserializes the address at which a socket is bound: an IP address, or a host name with a port.
/// An IP address without a port gets port 0.
pub(crate) fn listen<'de, D: Deserializer<'de>>(from: D) -> Result<Option<Address>, D::Error> {
    let text = String::deserialize(from)?;
    text.parse::<IpAddr>()
        .map(|ip| Address::new(ip, 0))
        .or_else(|_| look_up(&text))
        .map(Some)
        .map_err(de::Error::custom)
}

/// Deserializes a list of addresses and host names. Each name must have an address.
pub(crate) fn list<'de, D: Deserializer<'de>>(from: D) -> Result<Vec<Address>, D::Error> {
    let all = Vec::<String>::deserialize(from)?;
    all.iter()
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
        assert!(present("localhost").unwrap_err().contains("no port"));
        assert!(present("fd00::1").unwrap_err().contains("[fd00::1]:7400"));
        assert!(
            look_up("does-not-exist.invalid:7400")
                .unwrap_err()
                .contains("look up")
        );
        let [one, other] = ["a:1", "b:1"].map(|name| placeholder(name).unwrap());
        assert!(is_placeholder(one) && one != other && !is_placeholder(local));
    }
}
