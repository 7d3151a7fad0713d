//! A redirect hides a frame from the rest of the host, so we only redirect addresses with exactly
//! one receiving socket.

use std::collections::BTreeMap;
use std::net::{Ipv4Addr, SocketAddrV4};

#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub(crate) struct LocalAddresses {
    pub(crate) unicast: Vec<Ipv4Addr>,
    /// Member sockets per group, across all processes.
    pub(crate) groups: BTreeMap<Ipv4Addr, usize>,
}

/// Maps each address to redirect to its slot, given each slot's bound address.
pub(crate) fn redirects(
    sockets: &BTreeMap<u32, SocketAddrV4>,
    local: &LocalAddresses,
) -> BTreeMap<SocketAddrV4, u32> {
    let mut candidates = BTreeMap::<SocketAddrV4, Vec<u32>>::new();
    for (&slot, bound) in sockets {
        let mut ips: Vec<_> = local
            .unicast
            .iter()
            .filter(|ip| bound.ip().is_unspecified() || *ip == bound.ip())
            .collect();
        // Redirect a group only if all its members are ours. The kernel counts them across all
        // ports.
        let our_members = sockets
            .values()
            .filter(|other| other.ip() == bound.ip())
            .count();
        if local.groups.get(bound.ip()) == Some(&our_members) {
            ips.push(bound.ip());
        }

        for ip in ips {
            candidates
                .entry(SocketAddrV4::new(*ip, bound.port()))
                .or_default()
                .push(slot);
        }
    }

    candidates
        .into_iter()
        .filter(|(_, slots)| slots.len() == 1)
        .map(|(address, slots)| (address, slots[0]))
        .collect()
}

/// Parses an interface's groups and member counts from `/proc/net/igmp`.
pub(crate) fn parse_groups(igmp: &str, interface: u32) -> BTreeMap<Ipv4Addr, usize> {
    let is_heading = |line: &str| {
        line.split('\t')
            .next()
            .is_some_and(|index| index.parse() == Ok(interface))
    };
    let parse = |line: &str| {
        let mut words = line.split_whitespace();
        let group = u32::from_str_radix(words.next()?, 16).ok()?;
        let members = words.next()?.parse().ok()?;
        Some((Ipv4Addr::from(group.to_ne_bytes()), members))
    };

    let after_heading = igmp.lines().skip_while(|line| !is_heading(line)).skip(1);
    after_heading
        .take_while(|line| line.starts_with('\t'))
        .filter_map(parse)
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The interface has two addresses, and `members` sockets in the group 239.0.0.1.
    fn redirected(sockets: &[&str], members: usize) -> Vec<String> {
        let local = LocalAddresses {
            unicast: vec![Ipv4Addr::new(10, 0, 0, 1), Ipv4Addr::new(10, 0, 0, 2)],
            groups: [(Ipv4Addr::new(239, 0, 0, 1), members)].into(),
        };
        let sockets = (0..)
            .zip(sockets.iter().map(|address| address.parse().unwrap()))
            .collect();
        redirects(&sockets, &local)
            .iter()
            .map(|(address, slot)| format!("{address} {slot}"))
            .collect()
    }

    #[test]
    fn only_addresses_of_the_interface_are_redirected() {
        let sockets = [
            "0.0.0.0:1",
            "10.0.0.2:2",
            "127.0.0.1:3",
            "10.1.0.1:4",
            "239.0.0.2:5",
        ];
        assert_eq!(
            redirected(&sockets, 1),
            ["10.0.0.1:1 0", "10.0.0.2:1 0", "10.0.0.2:2 1"]
        );
    }

    #[test]
    fn an_address_with_another_receiver_stays_with_the_kernel() {
        assert_eq!(redirected(&["239.0.0.1:1"], 1), ["239.0.0.1:1 0"]);
        assert_eq!(
            redirected(&["239.0.0.1:1", "239.0.0.1:2"], 2),
            ["239.0.0.1:1 0", "239.0.0.1:2 1"]
        );

        assert_eq!(redirected(&["239.0.0.1:1"], 2), [""; 0]);
        assert_eq!(redirected(&["239.0.0.1:1", "239.0.0.1:1"], 2), [""; 0]);
        assert_eq!(
            redirected(&["0.0.0.0:1", "10.0.0.1:1"], 0),
            ["10.0.0.2:1 0"]
        );
    }

    #[test]
    #[cfg(target_endian = "little")]
    fn the_groups_of_other_interfaces_are_ignored() {
        let igmp = "Idx\tDevice    : Count Querier\tGroup    Users Timer\tReporter\n\
                    1\tlo        :     1      V3\n\t\t\t\t010000E0     1 0:00000000\t\t0\n\
                    2\teth0      :     1      V3\n\t\t\t\t040909EF     2 0:00000000\t\t0\n\
                    21\teth1      :     1      V3\n\t\t\t\t050909EF     1 0:00000000\t\t0\n";
        assert_eq!(
            parse_groups(igmp, 2),
            [(Ipv4Addr::new(239, 9, 9, 4), 2)].into()
        );
        assert_eq!(parse_groups(igmp, 3), [].into());
    }
}
