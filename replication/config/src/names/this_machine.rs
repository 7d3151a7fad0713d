//! Finds this machine's own address where the C library's answer for its name is of no use.

use std::net::{IpAddr, Ipv4Addr};

use hovercraft_multicast::fan_out::{Route, interfaces};
use r2p2::Address;

use super::host;

/// The address that Debian's and Ubuntu's installers give the machine's name in `/etc/hosts`.
const ALIAS: Ipv4Addr = Ipv4Addr::new(127, 0, 1, 1);

pub(crate) fn is_alias(address: Address) -> bool {
    address.ip() == ALIAS
}

/// Returns the address from which this machine reaches the first of `nodes` that is on another
/// machine and has a route.
pub(super) fn address_towards(nodes: impl Iterator<Item = Address>) -> Option<IpAddr> {
    nodes
        .filter(|node| !node.ip().is_loopback() && !host::is_placeholder(*node))
        .find_map(|other| Some(Route::to(other).ok()?.source))
}

/// Returns an address whose route probably leads to the other nodes too, for a node that knows
/// none of theirs: one behind the default route or, without that, on the first real interface.
pub(crate) fn likely_peer() -> Address {
    // This range is reserved for documentation (RFC 5737), so only a default route covers it.
    const ANYWHERE: Address = Address::v4(Ipv4Addr::new(192, 0, 2, 1), 9);
    if Route::to(ANYWHERE).is_ok() {
        return ANYWHERE;
    }

    let interfaces = interfaces().unwrap_or_default().into_iter();
    interfaces
        .filter(|interface| interface.up && !interface.loopback)
        .flat_map(|interface| interface.addresses)
        .find(IpAddr::is_ipv4)
        .map_or(ANYWHERE, |ip| Address::new(ip, ANYWHERE.port()))
}
