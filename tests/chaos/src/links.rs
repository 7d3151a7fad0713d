//! Datagram loss between hosts, as nftables rules.
//!
//! The rules apply at the bridge, because a host's firewall doesn't see datagrams that bypass its
//! kernel. Each rule drops datagrams from one sender on their way to one host, so the two
//! directions of a link are independent, as are multicast and unicast. Rules ignore the third byte
//! of an address, so they follow a host that moves.

use std::collections::BTreeMap;
use std::fmt::Write as _;

use super::setup::{Host, Network, address};

/// Selects datagrams by destination.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Cast {
    /// Datagrams to a multicast group.
    Multicast,
    /// Datagrams to a single host.
    Unicast,
    /// All datagrams.
    Any,
}

/// Datagram loss in one direction of a link.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Rule {
    /// Sender.
    pub from: Host,
    /// Receiver, at whose bridge port the datagrams are dropped.
    pub to: Host,
    /// Which datagrams the rule matches.
    pub cast: Cast,
    /// Percentage of matching datagrams to drop.
    pub percent: u8,
}

/// Identifies rules that were added together.
pub type Id = u64;

/// All active rules.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Links {
    rules: BTreeMap<Id, Vec<Rule>>,
    next: Id,
}

impl Links {
    /// Adds rules, and returns their id.
    pub fn add(&mut self, rules: Vec<Rule>) -> Id {
        let id = self.next;
        self.next += 1;
        self.rules.insert(id, rules);
        id
    }

    /// Removes the rules with this id.
    pub fn remove(&mut self, id: Id) {
        self.rules.remove(&id);
    }

    /// Returns an nftables script that replaces the bridge's rules but keeps its drop counters.
    pub fn script(&self, network: Network) -> String {
        let mut script = "add table bridge chaos\nadd counter bridge chaos multicast\nadd counter \
                          bridge chaos unicast\nadd chain bridge chaos links { type filter hook \
                          forward priority 0; }\nflush chain bridge chaos links\n"
            .to_owned();

        for rule in self.rules.values().flatten() {
            let casts: &[Cast] = match &rule.cast {
                Cast::Any => &[Cast::Multicast, Cast::Unicast],
                one => std::slice::from_ref(one),
            };
            for cast in casts {
                let (negation, counter) = if *cast == Cast::Multicast {
                    ("", "multicast")
                } else {
                    (" !=", "unicast")
                };
                _ = write!(
                    script,
                    "add rule bridge chaos links oifname \"{}\" ip saddr & 255.255.0.255 == {} ip \
                     daddr{negation} 224.0.0.0/4",
                    network.port(rule.to),
                    address(rule.from)
                );
                if rule.percent < 100 {
                    _ = write!(script, " numgen random mod 100 < {}", rule.percent);
                }
                _ = writeln!(script, " counter name {counter} drop");
            }
        }
        script
    }
}

/// Numbers of datagrams dropped at the bridge.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Dropped {
    /// Multicast datagrams.
    pub multicast: u64,
    /// Unicast datagrams.
    pub unicast: u64,
}

/// Parses the output of `nft list counters`.
pub fn dropped(listing: &str) -> Dropped {
    let mut dropped = Dropped::default();
    let mut words = listing.split_whitespace();
    let mut name = "";
    while let Some(word) = words.next() {
        match word {
            "counter" => name = words.next().unwrap_or(""),
            "packets" => {
                let count = words.next().and_then(|word| word.parse().ok()).unwrap_or(0);
                match name {
                    "multicast" => dropped.multicast += count,
                    _ => dropped.unicast += count,
                }
            }
            _ => {}
        }
    }
    dropped
}

#[cfg(test)]
mod tests {
    use super::*;

    fn rule(from: Host, to: Host, cast: Cast, percent: u8) -> Rule {
        Rule {
            from,
            to,
            cast,
            percent,
        }
    }

    fn rules(links: &Links) -> Vec<String> {
        let script = links.script(Network::Nat);
        script
            .lines()
            .filter_map(|line| line.strip_prefix("add rule bridge chaos links "))
            .map(str::to_owned)
            .collect()
    }

    #[test]
    fn each_rule_applies_at_the_port_of_its_receiver() {
        let mut links = Links::default();
        let first = links.add(vec![
            rule(Host::Node(1), Host::Node(2), Cast::Multicast, 100),
            rule(Host::Clients, Host::Node(3), Cast::Unicast, 7),
        ]);
        let second = links.add(vec![rule(Host::Node(2), Host::Clients, Cast::Any, 100)]);
        let expected = [
            concat!(
                r#"oifname "v-n2" ip saddr & 255.255.0.255 == 10.77.0.1 "#,
                "ip daddr 224.0.0.0/4 counter name multicast drop",
            ),
            concat!(
                r#"oifname "v-n3" ip saddr & 255.255.0.255 == 10.77.0.100 "#,
                "ip daddr != 224.0.0.0/4 numgen random mod 100 < 7 counter name unicast drop",
            ),
            concat!(
                r#"oifname "v-nat" ip saddr & 255.255.0.255 == 10.77.0.2 "#,
                "ip daddr 224.0.0.0/4 counter name multicast drop",
            ),
            concat!(
                r#"oifname "v-nat" ip saddr & 255.255.0.255 == 10.77.0.2 "#,
                "ip daddr != 224.0.0.0/4 counter name unicast drop",
            ),
        ];
        assert_eq!(rules(&links), expected);

        links.remove(first);
        assert_eq!(rules(&links), expected[2..]);
        links.remove(second);
        assert_eq!(rules(&links), [""; 0]);
    }

    #[test]
    fn drop_counters_are_parsed() {
        let listing = "table bridge chaos {\n\tcounter multicast {\n\t\tpackets 12 bytes \
                       3400\n\t}\n\tcounter unicast {\n\t\tpackets 5 bytes 340\n\t}\n}\n";
        let expected = Dropped {
            multicast: 12,
            unicast: 5,
        };
        assert_eq!(dropped(listing), expected);
        assert_eq!(dropped(""), Dropped::default());
    }
}
