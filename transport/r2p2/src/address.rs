use std::hash::{Hash, Hasher};
use std::net::{AddrParseError, IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, ToSocketAddrs};
use std::str::FromStr;
use std::{fmt, io};

use serde::{Deserialize, Deserializer, Serialize, Serializer};

/// A compact IPv4 or IPv6 socket address, such as `10.0.0.1:7400` or `[fd00::1]:7400`.
///
/// Every log entry and datagram carries one, so it takes 18 bytes rather than the 32 of
/// [`SocketAddr`]. An IPv4 address equals its mapped form (`::ffff:10.0.0.1`), which is what
/// dual-stack sockets report. Zones (`%eth0`) are omitted because they are meaningless on other
/// hosts.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
#[repr(C, packed(2))]
pub struct Address {
    high: u64,
    low: u64,
    port: u16,
}

const _: () = assert!(size_of::<Address>() == Address::LEN);

const IPV4_MAPPED_PREFIX: u64 = 0xffff;

impl Address {
    /// Length of an encoded address in bytes.
    pub const LEN: usize = 18;
    /// The unspecified address `[::]:0`, encoded as all zeros.
    pub const NONE: Self = Self::v6(Ipv6Addr::UNSPECIFIED, 0);

    /// Creates an address of either family.
    pub fn new(ip: impl Into<IpAddr>, port: u16) -> Self {
        match ip.into() {
            IpAddr::V4(ip) => Self::v4(ip, port),
            IpAddr::V6(ip) => Self::v6(ip, port),
        }
    }

    /// Creates an IPv4 address.
    #[inline]
    pub const fn v4(ip: Ipv4Addr, port: u16) -> Self {
        Self {
            high: 0,
            low: IPV4_MAPPED_PREFIX << 32 | ip.to_bits() as u64,
            port,
        }
    }

    /// Creates an IPv6 address, or an IPv4 address from its mapped form.
    #[inline]
    pub const fn v6(ip: Ipv6Addr, port: u16) -> Self {
        Self {
            high: (ip.to_bits() >> 64) as u64,
            low: ip.to_bits() as u64,
            port,
        }
    }

    /// Returns the IP address.
    #[inline]
    pub const fn ip(&self) -> IpAddr {
        match self.ipv4() {
            Some(ip) => IpAddr::V4(ip),
            None => IpAddr::V6(self.ipv6()),
        }
    }

    /// Returns the IP address if it is IPv4.
    #[inline]
    pub const fn ipv4(&self) -> Option<Ipv4Addr> {
        if self.high == 0 && self.low >> 32 == IPV4_MAPPED_PREFIX {
            Some(Ipv4Addr::from_bits(self.low as u32))
        } else {
            None
        }
    }

    /// Returns the IP address as IPv6, mapping it if necessary.
    #[inline]
    pub const fn ipv6(&self) -> Ipv6Addr {
        Ipv6Addr::from_bits((self.high as u128) << 64 | self.low as u128)
    }

    /// Returns the port.
    #[inline]
    pub const fn port(&self) -> u16 {
        self.port
    }

    /// Replaces the IP address.
    pub fn set_ip(&mut self, ip: impl Into<IpAddr>) {
        *self = Self::new(ip, self.port);
    }

    /// Replaces the port.
    pub const fn set_port(&mut self, port: u16) {
        self.port = port;
    }

    /// Returns whether this is a unicast address with a nonzero port.
    #[inline]
    pub const fn is_host(&self) -> bool {
        self.port != 0
            && match self.ip() {
                IpAddr::V4(ip) => !ip.is_unspecified() && !ip.is_multicast() && !ip.is_broadcast(),
                IpAddr::V6(ip) => !ip.is_unspecified() && !ip.is_multicast(),
            }
    }

    /// Folds the address into one word, for checksums and hash buckets.
    ///
    /// Different IPv6 addresses can collide.
    #[inline]
    pub const fn word(&self) -> u64 {
        const GOLDEN_RATIO: u64 = 0x9e37_79b9_7f4a_7c15;

        let low_without_prefix = self.low ^ IPV4_MAPPED_PREFIX << 32;
        self.high.wrapping_mul(GOLDEN_RATIO) ^ low_without_prefix.rotate_left(16) ^ self.port as u64
    }

    /// Encodes [`ipv6`](Self::ipv6) followed by the port, in network byte order.
    #[inline]
    pub fn to_bytes(self) -> [u8; Self::LEN] {
        let mut bytes = [0; Self::LEN];
        bytes[..16].copy_from_slice(&self.ipv6().octets());
        bytes[16..].copy_from_slice(&self.port.to_be_bytes());
        bytes
    }

    /// The inverse of [`to_bytes`](Self::to_bytes).
    #[inline]
    pub fn from_bytes([ip @ .., high, low]: [u8; Self::LEN]) -> Self {
        Self::v6(ip.into(), u16::from_be_bytes([high, low]))
    }
}

impl Hash for Address {
    #[inline]
    fn hash<H: Hasher>(&self, state: &mut H) {
        state.write_u64(self.word());
        if self.ipv4().is_none() {
            state.write_u128(self.ipv6().to_bits());
        }
    }
}

impl From<SocketAddr> for Address {
    fn from(address: SocketAddr) -> Self {
        Self::new(address.ip(), address.port())
    }
}

impl From<Address> for SocketAddr {
    fn from(address: Address) -> Self {
        Self::new(address.ip(), address.port)
    }
}

impl ToSocketAddrs for Address {
    type Iter = std::iter::Once<SocketAddr>;

    fn to_socket_addrs(&self) -> io::Result<Self::Iter> {
        Ok(std::iter::once((*self).into()))
    }
}

impl FromStr for Address {
    type Err = AddrParseError;

    fn from_str(text: &str) -> Result<Self, AddrParseError> {
        text.parse::<SocketAddr>().map(Self::from)
    }
}

impl fmt::Display for Address {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(&SocketAddr::from(*self), f)
    }
}

impl fmt::Debug for Address {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

impl Serialize for Address {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        SocketAddr::from(*self).serialize(serializer)
    }
}

impl<'de> Deserialize<'de> for Address {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        SocketAddr::deserialize(deserializer).map(Self::from)
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn at(text: &str) -> Address {
        text.parse().unwrap()
    }

    #[test]
    fn a_mapped_address_is_the_ipv4_address() {
        assert_eq!(at("[::ffff:10.0.0.1]:7"), at("10.0.0.1:7"));
        assert_ne!(at("[::10.0.0.1]:7"), at("10.0.0.1:7"));
        assert_eq!(
            at("10.0.0.1:7").to_bytes(),
            [0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 255, 255, 10, 0, 0, 1, 0, 7]
        );
        assert_eq!(at("10.0.0.1:7").word(), 0x0a00_0001_0007);
    }

    #[test]
    fn groups_and_wildcards_are_no_hosts() {
        assert!(at("10.0.0.1:1").is_host() && at("[::1]:1").is_host());
        for text in [
            "10.0.0.1:0",
            "0.0.0.0:1",
            "239.0.0.1:1",
            "255.255.255.255:1",
            "[::]:1",
            "[ff05::1]:1",
        ] {
            assert!(!at(text).is_host(), "{text}");
        }
    }

    proptest! {
        #[test]
        fn bytes_and_text_keep_the_address(ip: IpAddr, port: u16) {
            let address = Address::new(ip, port);
            prop_assert_eq!((address.ip(), address.port()), (ip.to_canonical(), port));
            prop_assert_eq!(Address::from_bytes(address.to_bytes()), address);
            prop_assert_eq!(at(&address.to_string()), address);
        }
    }
}
