use std::convert::Infallible;
use std::ffi::{CStr, CString};
use std::fmt;
use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::str::FromStr;

use r2p2::Address;
use socket2::InterfaceIndexOrAddress;

use crate::fan_out::route::Route;

/// A network interface as configured: `loopback`, an IP address or a name.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Interface {
    /// The loopback interface, for groups on a single host.
    Loopback,
    /// The interface with this address.
    Address(IpAddr),
    /// The interface with this name, such as `eth0`.
    Named(String),
    /// The interface that routes to this address, or loopback if there is no route.
    Toward(Address),
}

impl Interface {
    /// Looks up the interface on this host. It must be up and have an IP address.
    pub fn resolve(&self) -> Result<LocalInterface, InterfaceError> {
        self.find(interfaces().map_err(InterfaceError::List)?)
    }

    /// Picks the entry of `interfaces` that this configuration refers to, if it's usable.
    fn find(&self, mut interfaces: Vec<LocalInterface>) -> Result<LocalInterface, InterfaceError> {
        if let Self::Toward(host) = self {
            if let Ok(route) = Route::to(*host)
                && let Ok(routed) = Self::Address(route.source).find(interfaces.clone())
            {
                return Ok(routed);
            }
            return Self::Loopback.find(interfaces);
        }

        let position = interfaces.iter().position(|interface| match self {
            Self::Loopback | Self::Toward(_) => interface.loopback,
            // Loopback owns all of 127.0.0.0/8, although the OS lists only some of it.
            Self::Address(address) => {
                interface.addresses.contains(address)
                    || (interface.loopback && address.is_loopback())
            }
            Self::Named(name) => interface.name == *name,
        });
        let Some(position) = position else {
            return Err(InterfaceError::Unknown {
                wanted: self.clone(),
                existing: describe_interfaces(&interfaces),
            });
        };

        let mut found = interfaces.swap_remove(position);
        if !found.up {
            return Err(InterfaceError::Down { name: found.name });
        }
        // Move the configured address to the front, where the preferred one belongs.
        if let Self::Address(address) = self {
            found.addresses.retain(|other| other != address);
            found.addresses.insert(0, *address);
        }

        if found.addresses.is_empty() {
            return Err(InterfaceError::NoAddress { name: found.name });
        }
        Ok(found)
    }
}

impl fmt::Display for Interface {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Loopback => f.write_str("loopback"),
            Self::Address(address) => address.fmt(f),
            Self::Named(name) => f.write_str(name),
            Self::Toward(host) => write!(f, "the interface toward {}", host.ip()),
        }
    }
}

impl FromStr for Interface {
    type Err = Infallible;

    fn from_str(s: &str) -> Result<Self, Infallible> {
        Ok(match s.parse() {
            Ok(address) => Self::Address(address),
            Err(_) if s == "loopback" => Self::Loopback,
            Err(_) => Self::Named(s.to_owned()),
        })
    }
}

/// A network interface on this host.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct LocalInterface {
    /// Its name, such as `eth0`.
    pub name: String,
    /// Its kernel index.
    pub index: u32,
    /// Its addresses, excluding link-local IPv6. [`Interface::resolve`] returns at least one, with
    /// the preferred one first.
    pub addresses: Vec<IpAddr>,
    /// Whether this is the loopback interface.
    pub loopback: bool,
    /// Whether the interface is up.
    pub up: bool,
}

impl LocalInterface {
    pub(crate) fn ipv4_multicast_interface(&self) -> InterfaceIndexOrAddress {
        let first_ipv4 = self.addresses.iter().find_map(|ip| match ip {
            IpAddr::V4(ip) => Some(*ip),
            IpAddr::V6(_) => None,
        });
        hovercraft_platform::network::multicast_interface(
            self.index,
            first_ipv4.unwrap_or(Ipv4Addr::UNSPECIFIED),
        )
    }

    /// Returns the first address in the same family as `other`, or the unspecified address.
    pub(crate) fn address_in_family_of(&self, other: IpAddr) -> IpAddr {
        let unspecified = if other.is_ipv4() {
            Ipv4Addr::UNSPECIFIED.into()
        } else {
            Ipv6Addr::UNSPECIFIED.into()
        };
        self.addresses
            .iter()
            .copied()
            .find(|ip| ip.is_ipv4() == other.is_ipv4())
            .unwrap_or(unspecified)
    }
}

/// Why an interface is unusable.
#[derive(Debug, thiserror::Error)]
pub enum InterfaceError {
    /// This host has no such interface.
    #[error(
        "this host has no network interface \"{wanted}\"; choose one of its interfaces: {existing}"
    )]
    Unknown {
        /// The configured interface.
        wanted: Interface,
        /// Names and addresses of the existing interfaces.
        existing: String,
    },
    /// The interface is down.
    #[error(
        "the network interface {name} is down; bring it up (`ip link set {name} up`) or choose \
         another"
    )]
    Down {
        /// The interface's name.
        name: String,
    },
    /// The interface has no IP address.
    #[error(
        "the network interface {name} has no IP address; add one (`ip addr add ... dev {name}`) \
         or choose another"
    )]
    NoAddress {
        /// The interface's name.
        name: String,
    },
    /// Listing the interfaces failed.
    #[error("cannot list the network interfaces: {0}")]
    List(#[source] io::Error),
}

/// Lists this host's network interfaces, in the OS's order.
pub fn interfaces() -> io::Result<Vec<LocalInterface>> {
    let mut interfaces: Vec<LocalInterface> = Vec::new();

    for entry in read_address_entries()? {
        if let Some(existing) = interfaces
            .iter_mut()
            .find(|existing| existing.name == entry.name)
        {
            existing.addresses.extend(entry.address);
            continue;
        }

        interfaces.push(LocalInterface {
            index: interface_index(&entry.name),
            name: entry.name,
            addresses: entry.address.into_iter().collect(),
            loopback: entry.flags & libc::IFF_LOOPBACK != 0,
            up: entry.flags & libc::IFF_UP != 0,
        });
    }

    Ok(interfaces)
}

fn describe_interfaces(interfaces: &[LocalInterface]) -> String {
    if interfaces.is_empty() {
        return "none".to_owned();
    }

    let describe_one = |interface: &LocalInterface| {
        let mut details: Vec<String> = interface
            .addresses
            .iter()
            .map(ToString::to_string)
            .collect();
        if !interface.up {
            details.push("down".to_owned());
        } else if details.is_empty() {
            details.push("no IP address".to_owned());
        }
        format!("{} ({})", interface.name, details.join(", "))
    };
    interfaces
        .iter()
        .map(describe_one)
        .collect::<Vec<_>>()
        .join(", ")
}

struct AddressEntry {
    name: String,
    flags: libc::c_int,
    address: Option<IpAddr>,
}

/// Copies the entries that `getifaddrs` returns, omitting link-local IPv6 addresses.
fn read_address_entries() -> io::Result<Vec<AddressEntry>> {
    let mut list: *mut libc::ifaddrs = std::ptr::null_mut();
    // SAFETY: `list` is valid for writes.
    if unsafe { libc::getifaddrs(&raw mut list) } != 0 {
        return Err(io::Error::last_os_error());
    }

    let mut entries = Vec::new();
    let mut next = list.cast_const();
    // SAFETY: the list is null-terminated and stays valid until it's freed below. No reference into
    // it escapes.
    while let Some(entry) = unsafe { next.as_ref() } {
        next = entry.ifa_next;
        // SAFETY: `ifa_name` is NUL-terminated.
        let name = unsafe { CStr::from_ptr(entry.ifa_name) }
            .to_string_lossy()
            .into_owned();

        // SAFETY: `ifa_addr` is null or points to the type given by its family: `sockaddr_in` for
        // `AF_INET`, `sockaddr_in6` for `AF_INET6`.
        let address = unsafe {
            match entry.ifa_addr.as_ref() {
                Some(address) if libc::c_int::from(address.sa_family) == libc::AF_INET => {
                    let address = entry.ifa_addr.cast::<libc::sockaddr_in>().read_unaligned();
                    Some(IpAddr::from(address.sin_addr.s_addr.to_ne_bytes()))
                }
                Some(address) if libc::c_int::from(address.sa_family) == libc::AF_INET6 => {
                    let address = entry.ifa_addr.cast::<libc::sockaddr_in6>().read_unaligned();
                    let ip = Ipv6Addr::from(address.sin6_addr.s6_addr);
                    if ip.is_unicast_link_local() {
                        None
                    } else {
                        Some(ip.into())
                    }
                }
                _ => None,
            }
        };

        entries.push(AddressEntry {
            name,
            flags: entry.ifa_flags.cast_signed(),
            address,
        });
    }

    // SAFETY: `list` came from `getifaddrs` and is freed only once.
    unsafe { libc::freeifaddrs(list) };
    Ok(entries)
}

/// Returns the interface's kernel index, or 0 (never a valid index) if it no longer exists.
fn interface_index(name: &str) -> u32 {
    let Ok(name) = CString::new(name) else {
        return 0;
    };
    // SAFETY: `name` is NUL-terminated.
    unsafe { libc::if_nametoindex(name.as_ptr()) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn interfaces_are_parsed_and_printed_in_three_forms() {
        for (text, interface) in [
            ("loopback", Interface::Loopback),
            (
                "192.0.2.7",
                Interface::Address(IpAddr::from([192, 0, 2, 7])),
            ),
            ("eth0", Interface::Named("eth0".to_owned())),
        ] {
            assert_eq!(text.parse(), Ok(interface.clone()));
            assert_eq!(interface.to_string(), text);
        }
    }

    #[test]
    fn the_loopback_interface_is_found_by_every_name() {
        let loopback = Interface::Loopback
            .resolve()
            .expect("every host has a loopback interface");
        assert!(loopback.loopback);
        assert!(loopback.index > 0);
        assert!(loopback.addresses[0].is_loopback());
        assert_eq!(
            Interface::Named(loopback.name.clone())
                .resolve()
                .expect("the name exists"),
            loopback
        );

        let by_address = Interface::Address(IpAddr::from([127, 0, 0, 9]))
            .resolve()
            .expect("every address of 127.0.0.0/8 is local");
        assert_eq!(by_address.index, loopback.index);
        assert_eq!(by_address.addresses[0], IpAddr::from([127, 0, 0, 9]));
    }

    #[test]
    fn interfaces_are_found_by_name_and_address() {
        let found = Interface::Named("eth1".to_owned())
            .find(host())
            .expect("the name exists");
        assert_eq!(
            (found.index, found.addresses[0]),
            (3, IpAddr::from([192, 0, 2, 1]))
        );

        let second = IpAddr::from([192, 0, 2, 2]);
        let found = Interface::Address(second)
            .find(host())
            .expect("the address exists");
        assert_eq!(
            (found.index, found.addresses[0]),
            (3, second),
            "the requested address comes first"
        );
        assert_eq!(found.addresses.len(), 2);
    }

    #[test]
    fn errors_list_the_existing_interfaces() {
        let error = Interface::Named("eth9".to_owned())
            .find(host())
            .expect_err("the interface does not exist");
        assert_eq!(
            error.to_string(),
            "this host has no network interface \"eth9\"; choose one of its interfaces: lo \
             (127.0.0.1), eth0 (down), eth1 (192.0.2.1, 192.0.2.2), tun0 (no IP address)"
        );

        let unknown = Interface::Address(IpAddr::from([198, 51, 100, 1])).find(host());
        assert!(matches!(unknown, Err(InterfaceError::Unknown { .. })));
        let down = Interface::Named("eth0".to_owned()).find(host());
        assert!(matches!(down, Err(InterfaceError::Down { .. })));
        let without = Interface::Named("tun0".to_owned()).find(host());
        assert!(matches!(without, Err(InterfaceError::NoAddress { .. })));

        let error = Interface::Loopback
            .find(Vec::new())
            .expect_err("the host has no interfaces");
        assert!(
            error
                .to_string()
                .contains("choose one of its interfaces: none"),
            "{error}"
        );
    }

    fn host() -> Vec<LocalInterface> {
        let interface = |index, name: &str, addresses: &[IpAddr], up| LocalInterface {
            name: name.to_owned(),
            index,
            addresses: addresses.to_vec(),
            loopback: index == 1,
            up,
        };
        vec![
            interface(1, "lo", &[IpAddr::from([127, 0, 0, 1])], true),
            interface(2, "eth0", &[], false),
            interface(
                3,
                "eth1",
                &[IpAddr::from([192, 0, 2, 1]), IpAddr::from([192, 0, 2, 2])],
                true,
            ),
            interface(4, "tun0", &[], true),
        ]
    }
}
