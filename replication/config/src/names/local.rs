//! This machine's own addresses, found without asking a name server.

use std::net::{IpAddr, UdpSocket};

/// Whether `ip` belongs to this machine.
pub fn is_local(ip: IpAddr) -> bool {
    UdpSocket::bind((ip, 0)).is_ok()
}

/// Returns this machine's addresses, if `/etc/hosts` lists them under `name` plus a search domain.
///
/// The C library tries the search domains only in DNS. A kubelet writes just the full name into a
/// pod's `/etc/hosts`, such as `kv-1.kv.default.svc.cluster.local`. A new pod would therefore ask
/// DNS for `kv-1.kv`, whose caches return its predecessor's address, or none, for another 30 s.
pub(super) fn addresses_under_full_name(name: &str) -> Vec<IpAddr> {
    let read = |path| std::fs::read_to_string(path).unwrap_or_default();
    let mut found = find_under_full_name(name, &read("/etc/hosts"), &read("/etc/resolv.conf"));
    found.retain(|ip| !ip.is_loopback() && is_local(*ip));
    found
}

fn find_under_full_name(name: &str, hosts: &str, resolv_conf: &str) -> Vec<IpAddr> {
    // The C library finds an exact entry itself, and the administrator expects that one to win.
    if !addresses_in(hosts, name).is_empty() {
        return Vec::new();
    }

    // Only the last `search` line counts.
    let mut searches = resolv_conf.lines().rev();
    let domains = searches.find_map(|line| line.strip_prefix("search"));
    domains
        .unwrap_or_default()
        .split_whitespace()
        .map(|domain| addresses_in(hosts, &format!("{name}.{}", domain.trim_end_matches('.'))))
        .find(|addresses| !addresses.is_empty())
        .unwrap_or_default()
}

fn addresses_in(hosts: &str, name: &str) -> Vec<IpAddr> {
    let address_if_named = |line: &str| {
        let mut words = line.split('#').next()?.split_whitespace();
        let ip = words.next()?.parse().ok()?;
        words
            .any(|word| word.eq_ignore_ascii_case(name))
            .then_some(ip)
    };
    hosts.lines().filter_map(address_if_named).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_pod_finds_its_short_name_through_the_search_domains() {
        let hosts = "# Kubernetes-managed hosts file.\n127.0.0.1\tlocalhost\n\
                     10.1.0.7\tkv-1.kv.shop.svc.cluster.local\tkv-1\n\
                     fd00::7\tkv-1.kv.shop.svc.cluster.local\tkv-1\n\
                     #10.1.0.8 kv-2.kv.shop.svc.cluster.local\n";
        let resolv_conf = "search old\nsearch shop.svc.cluster.local svc.cluster.local.\n";
        let find = |name, hosts: &str| find_under_full_name(name, hosts, resolv_conf);

        let own: [IpAddr; 2] = ["10.1.0.7", "fd00::7"].map(|ip| ip.parse().unwrap());
        assert_eq!(find("kv-1.kv", hosts), own);
        assert_eq!(find("kv-1.kv.shop", hosts), own);
        for other in [
            "kv-2.kv",
            "kv-1.kv.",
            "kv-1.kv.shop.svc",
            "kv-1.example.com",
        ] {
            assert!(find(other, hosts).is_empty(), "{other}");
        }
        assert!(find("kv-1.kv", &format!("{hosts}192.0.2.1 kv-1.kv\n")).is_empty());
    }
}
