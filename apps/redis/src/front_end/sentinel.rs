//! Emulates Redis Sentinel, so that client libraries can find a working front end.
//!
//! Every front end accepts writes, so each one reports itself as the master as long as it can reach
//! the cluster. When it can't, it reports that there is no master. Clients then move on to their
//! next address immediately, without waiting for failure detection.
//!
//! Front ends that use the same client key exchange [`Listing`]s through the log, and report each
//! other as sentinels. A front end's listing includes the hosts that its clients connect from, for
//! two reasons:
//!
//! - When a client asks for the master repeatedly on one connection, we name the front end that its
//!   host already uses. The Redisson library asks a random sentinel every second, and would
//!   otherwise keep moving between front ends.
//! - When a front end disappears, we send `+switch-master` only to clients that may have used it.

use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddr};

use r2p2::{DigestKey, digest_of};

use super::AnnouncedAddress;
use crate::listing::{HOSTS_MAX, Host, Listing, Reach};
use crate::resp::{Command, write};

pub(super) const SWITCH_MASTER: &str = "+switch-master";
const NEW_SENTINEL: &str = "+sentinel";

/// A host and port.
type Address = [String; 2];

#[derive(Debug)]
pub(super) struct Sentinel {
    listing: Listing,
    /// Overrides the address that clients connected to.
    announced_address: Option<AnnouncedAddress>,
    peers: Vec<Listing>,
    /// Log index of the last change reflected in `peers`, or `None` if we aren't listed yet.
    listed_at: Option<u64>,
}

#[derive(Clone, Copy, Debug)]
pub(super) struct Client {
    pub(super) connected_to: SocketAddr,
    pub(super) host: Host,
    pub(super) resp3: bool,
    pub(super) has_queried_master: bool,
}

#[derive(Clone, Copy, Debug)]
pub(super) struct Cluster {
    pub(super) is_serving: bool,
    /// The quorum that we report counts nodes rather than sentinels.
    pub(super) nodes: usize,
}

/// What a connection contributes to our [`Listing`].
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) struct Usage {
    pub(super) host: Host,
    pub(super) is_user: bool,
    pub(super) is_listener: bool,
}

#[derive(Debug)]
pub(super) struct Changes {
    added: Vec<Listing>,
    removed: Vec<Listing>,
}

impl Changes {
    pub(super) fn is_empty(&self) -> bool {
        self.added.is_empty() && self.removed.is_empty()
    }
}

impl Sentinel {
    pub(super) fn new(
        master: String,
        announced: Option<AnnouncedAddress>,
        machine: u64,
        port: u16,
    ) -> Self {
        let port = announced.as_ref().map_or(port, |address| address.port);
        let own = Listing {
            master,
            machine,
            port,
            ..Listing::default()
        };
        Self {
            listing: own,
            announced_address: announced,
            peers: Vec::new(),
            listed_at: None,
        }
    }

    /// Hashes a client's address or, since loopback is the same everywhere, our machine id.
    pub(super) fn host_of(&self, ip: IpAddr) -> Host {
        let name = if ip.to_canonical().is_loopback() {
            self.listing.machine.to_string()
        } else {
            ip.to_canonical().to_string()
        };
        digest_of(&DigestKey::default(), [0; 3], name.as_bytes()).0 as Host
    }

    pub(super) fn rebuild_listing(
        &mut self,
        reach: Reach,
        connections: impl Iterator<Item = Usage>,
    ) {
        let reach = self
            .announced_address
            .as_ref()
            .map_or(reach, |address| Reach::Everywhere(address.host.clone()));
        let mut listing = Listing {
            reach,
            users: BTreeSet::new(),
            listeners: BTreeSet::new(),
            ..self.listing.clone()
        };

        for usage in connections {
            if usage.is_user && listing.users.len() < HOSTS_MAX {
                listing.users.insert(usage.host);
            }
            if usage.is_listener && listing.listeners.len() < HOSTS_MAX {
                listing.listeners.insert(usage.host);
            }
        }

        if listing != self.listing {
            self.listing = listing;
            self.listed_at = None;
        }
    }

    pub(super) fn listing(&self) -> &Listing {
        &self.listing
    }

    pub(super) fn is_listed(&self, usage: Usage) -> bool {
        (!usage.is_user || may_contain(&self.listing.users, usage.host))
            && (!usage.is_listener || may_contain(&self.listing.listeners, usage.host))
    }

    /// Whether the service has our current listing, and our peers are up to date as of
    /// `changed_at`.
    pub(super) fn is_current(&self, changed_at: u64) -> bool {
        self.listed_at == Some(changed_at)
    }

    /// Replaces the peers. A restart at the same address doesn't count as a change.
    pub(super) fn set_peers(&mut self, peers: Vec<Listing>, changed_at: u64) -> Changes {
        let difference = |listings: &[Listing], others: &[Listing]| {
            let is_in_others = |listing: &Listing| {
                others
                    .iter()
                    .any(|other| other.reach == listing.reach && other.port == listing.port)
            };
            listings
                .iter()
                .filter(|listing| !is_in_others(listing))
                .cloned()
                .collect()
        };
        let changes = Changes {
            added: difference(&peers, &self.peers),
            removed: difference(&self.peers, &peers),
        };

        self.peers = peers;
        self.listed_at = Some(changed_at);
        changes
    }

    /// Returns a subscriber's (channel, message) events. `by_pattern` says whether it subscribed to
    /// [`SWITCH_MASTER`] with a pattern.
    ///
    /// Libraries use separate connections for events and data, so we match them up by host.
    pub(super) fn events_for(
        &self,
        changes: &Changes,
        client: Client,
        by_pattern: bool,
    ) -> Vec<(&'static str, String)> {
        let name = &self.listing.master;
        let master = self.preferred_master(client).join(" ");
        let uses_live_front_end = self
            .peers
            .iter()
            .chain([&self.listing])
            .any(|listing| listing.users.contains(&client.host));

        let needs_switch = |gone: &&Listing| {
            if client.has_queried_master {
                // Jedis queries each sentinel only once and then subscribes, so it needs the event
                // even if it had no data connection.
                may_contain(&gone.listeners, client.host)
            } else {
                // Lettuce subscribes by pattern and waits for the event. ioredis doesn't need it,
                // and would drop a healthy connection.
                may_contain(&gone.users, client.host) && (by_pattern || !uses_live_front_end)
            }
        };
        let switch_event = |gone| {
            let old = self
                .address_of(gone, client)
                .unwrap_or_else(|| self.own_address(client))
                .join(" ");
            (SWITCH_MASTER, format!("{name} {old} {master}"))
        };
        let new_sentinel_event = |new: Address| {
            (
                NEW_SENTINEL,
                format!(
                    "sentinel {} {} @ {name} {master}",
                    run_id(&new),
                    new.join(" ")
                ),
            )
        };

        let switches = changes
            .removed
            .iter()
            .filter(needs_switch)
            .map(switch_event);
        let added = changes
            .added
            .iter()
            .filter_map(|peer| self.address_of(peer, client));
        switches.chain(added.map(new_sentinel_event)).collect()
    }

    fn own_address(
        &self,
        Client {
            connected_to: at, ..
        }: Client,
    ) -> Address {
        match &self.announced_address {
            Some(address) => [address.host.clone(), address.port.to_string()],
            None => [at.ip().to_canonical().to_string(), at.port().to_string()],
        }
    }

    /// Returns `None` if the client can't reach `peer`.
    fn address_of(&self, peer: &Listing, client: Client) -> Option<Address> {
        let at = client.connected_to.ip().to_canonical();
        let host = match &peer.reach {
            Reach::Everywhere(host) => host.clone(),
            Reach::Loopback(host) if at.is_loopback() => host.clone(),
            Reach::Loopback(_) => return None,
            Reach::AnyAddress => at.to_string(),
        };
        Some([host, peer.port.to_string()])
    }

    fn peer_addresses(&self, client: Client) -> Vec<Address> {
        // Our own address comes first, so that peers that share it are skipped.
        let mut others = vec![self.own_address(client)];
        for peer in &self.peers {
            if let Some(address) = self.address_of(peer, client)
                && !others.contains(&address)
            {
                others.push(address);
            }
        }
        others.split_off(1)
    }

    /// Returns the peer that the client's host already uses, or our own address if it uses us or no
    /// one.
    fn preferred_master(&self, client: Client) -> Address {
        let is_used = |peer: &&Listing| {
            peer.users.contains(&client.host) && !self.listing.users.contains(&client.host)
        };
        let used = self
            .peers
            .iter()
            .filter(is_used)
            .find_map(|peer| self.address_of(peer, client));
        used.unwrap_or_else(|| self.own_address(client))
    }

    pub(super) fn execute(
        &self,
        arguments: &[&[u8]],
        client: Client,
        cluster: Cluster,
    ) -> Result<Vec<u8>, String> {
        let name = String::from_utf8_lossy(arguments[0]).to_lowercase();
        let is_our_master = arguments.get(1) == Some(&self.listing.master.as_bytes());

        Ok(match (&*name, arguments.len()) {
            (_, 2) if is_address_query(arguments[0]) && !(is_our_master && cluster.is_serving) => {
                write::null_array(client.resp3)
            }
            (_, 2) if is_address_query(arguments[0]) => {
                let master = if client.has_queried_master {
                    self.preferred_master(client)
                } else {
                    self.own_address(client)
                };
                write::array(&master.each_ref().map(String::as_bytes))
            }
            ("masters" | "primaries", 1) => {
                [b"*1\r\n", &self.describe_master(client, cluster)[..]].concat()
            }
            ("myid", 1) => write::bulk(run_id(&self.own_address(client)).as_bytes()),
            ("master" | "primary" | "replicas" | "slaves" | "sentinels" | "ckquorum", 2)
                if !is_our_master =>
            {
                return Err("ERR No such master with that name".into());
            }
            ("master" | "primary", 2) => self.describe_master(client, cluster),
            ("replicas" | "slaves", 2) => write::array(&[]),
            ("sentinels", 2) => {
                let others = self.peer_addresses(client);
                let entries = others.iter().flat_map(|other| {
                    encode_entry(&run_id(other), other, "sentinel", &[], client.resp3)
                });
                format!("*{}\r\n", others.len())
                    .bytes()
                    .chain(entries)
                    .collect()
            }
            ("ckquorum", 2) if cluster.is_serving => {
                b"+OK this front end reaches a majority of the nodes\r\n".into()
            }
            ("ckquorum", 2) => {
                return Err("NOQUORUM this front end reaches no majority of the nodes".into());
            }
            _ => {
                return Err(format!(
                    "ERR 'sentinel|{name:.64}' is not supported with these arguments: a front end \
                     only answers queries. `hovercraft cluster` operates the nodes"
                ));
            }
        })
    }

    /// Returns `num-other-sentinels`. Real sentinels also count dead peers, which clients may rely
    /// on, so we report at least one for every other node.
    fn other_sentinel_count(&self, client: Client, cluster: Cluster) -> usize {
        self.peer_addresses(client)
            .len()
            .max(cluster.nodes.saturating_sub(1))
    }

    fn describe_master(&self, client: Client, cluster: Cluster) -> Vec<u8> {
        let fields = [
            ("role-reported", "master"),
            ("config-epoch", "0"),
            ("num-slaves", "0"),
            (
                "num-other-sentinels",
                &self.other_sentinel_count(client, cluster).to_string(),
            ),
            ("quorum", &(cluster.nodes / 2 + 1).to_string()),
        ];
        let flags = if cluster.is_serving {
            "master"
        } else {
            "s_down,o_down,master"
        };
        encode_entry(
            &self.listing.master,
            &self.own_address(client),
            flags,
            &fields,
            client.resp3,
        )
    }

    pub(super) fn info(
        &self,
        command: &Command,
        version: &str,
        client: Client,
        cluster: Cluster,
    ) -> Vec<u8> {
        let address = self.own_address(client);
        let count = self.other_sentinel_count(client, cluster) + 1;
        let id = run_id(&address);
        let name = &self.listing.master;
        let [host, port] = address;
        let status = if cluster.is_serving { "ok" } else { "odown" };

        let sections = [
            (
                "Server",
                format!(
                    "redis_version:{version}\r\nredis_mode:sentinel\r\nrun_id:{id}\r\ntcp_port:\
                     {port}"
                ),
            ),
            (
                "Sentinel",
                format!(
                    "sentinel_masters:1\r\nsentinel_tilt:0\r\nmaster0:name={name},status={status},\
                     address={host}:{port},slaves=0,sentinels={count}"
                ),
            ),
        ];

        let is_wanted = |title| {
            command.len() == 1
                || [title, "all", "default", "everything"]
                    .iter()
                    .any(|section| command.has_keyword(1, section))
        };
        let wanted: Vec<_> = sections
            .iter()
            .filter(|(title, _)| is_wanted(title))
            .map(|(title, fields)| format!("# {title}\r\n{fields}\r\n"))
            .collect();
        let text = wanted.join("\r\n");
        write::verbatim(&text, client.resp3)
    }

    pub(super) fn role(&self) -> Vec<u8> {
        [
            b"*2\r\n$8\r\nsentinel\r\n",
            &write::array(&[self.listing.master.as_bytes()])[..],
        ]
        .concat()
    }
}

pub(super) fn is_address_query(name: &[u8]) -> bool {
    [&b"get-master-addr-by-name"[..], b"get-primary-addr-by-name"]
        .iter()
        .any(|subcommand| name.eq_ignore_ascii_case(subcommand))
}

/// A full set may have been truncated, so it counts as containing every host.
fn may_contain(hosts: &BTreeSet<Host>, host: Host) -> bool {
    hosts.len() == HOSTS_MAX || hosts.contains(&host)
}

fn run_id(address: &Address) -> String {
    let id = digest_of(&DigestKey::default(), [0; 3], address.join(":").as_bytes()).0;
    format!("{id:040x}")
}

/// Encodes a master or sentinel as an entry of a `SENTINEL` reply.
fn encode_entry(
    name: &str,
    address: &Address,
    flags: &str,
    extra_fields: &[(&str, &str)],
    resp3: bool,
) -> Vec<u8> {
    let fields = [
        ("name", name),
        ("ip", &address[0]),
        ("port", &address[1]),
        ("runid", &run_id(address)),
        ("flags", flags),
    ];
    let fields = fields
        .iter()
        .chain(extra_fields)
        .map(|(name, value)| (*name, write::bulk(value.as_bytes())));
    write::map(&Vec::from_iter(fields), resp3)
}

#[cfg(test)]
pub(super) mod tests {
    use super::*;

    const HOST: Host = 9;

    pub(in crate::front_end) fn sentinel() -> Sentinel {
        let announced = AnnouncedAddress {
            host: "host".to_owned(),
            port: 7,
        };
        Sentinel::new("main".to_owned(), Some(announced), 0, 0)
    }

    fn client(ip: [u8; 4], has_queried_master: bool) -> Client {
        Client {
            connected_to: (ip, 1).into(),
            host: HOST,
            resp3: false,
            has_queried_master,
        }
    }

    fn peer(name: &str, users: &[Host], listeners: &[Host]) -> Listing {
        let [users, listeners] = [users, listeners].map(|hosts| hosts.iter().copied().collect());
        Listing {
            reach: Reach::Everywhere(name.into()),
            port: 1,
            users,
            listeners,
            ..Listing::default()
        }
    }

    #[test]
    fn an_address_on_loopback_is_listed_only_for_clients_on_loopback() {
        let mut sentinel = sentinel();
        let reaches = [
            Reach::Loopback("::1".into()),
            Reach::AnyAddress,
            Reach::Everywhere("host".into()),
        ];
        sentinel.set_peers(
            reaches
                .map(|reach| Listing {
                    reach,
                    port: 7,
                    ..Listing::default()
                })
                .into(),
            1,
        );
        let others = |ip| {
            sentinel
                .peer_addresses(client(ip, false))
                .concat()
                .join(" ")
        };
        assert_eq!(
            [others([127, 0, 0, 1]), others([10, 0, 0, 1])],
            ["::1 7 127.0.0.1 7", "10.0.0.1 7"]
        );
    }

    #[test]
    fn only_a_client_that_may_have_lost_its_master_hears_of_a_switch() {
        // The three clients behave like Jedis, Lettuce and ioredis.
        let told = |gone, stays: Listing| {
            let mut sentinel = sentinel();
            sentinel.set_peers(vec![gone, stays.clone()], 1);
            let changes = sentinel.set_peers(vec![stays], 2);
            [(true, false), (false, true), (false, false)].map(
                |(has_queried_master, by_pattern)| {
                    let mut events = sentinel.events_for(
                        &changes,
                        client([10, 0, 0, 1], has_queried_master),
                        by_pattern,
                    );
                    events.pop().map(|(_, message)| message).unwrap_or_default()
                },
            )
        };

        let to_self = "main old 1 host 7";
        let to_other = "main old 1 other 1";
        assert_eq!(
            told(peer("old", &[HOST + 1], &[]), peer("other", &[], &[])),
            ["", "", ""]
        );
        assert_eq!(
            told(peer("old", &[HOST], &[]), peer("other", &[], &[])),
            ["", to_self, to_self]
        );
        assert_eq!(
            told(peer("old", &[HOST], &[HOST]), peer("other", &[HOST], &[])),
            [to_other, to_other, ""]
        );
        assert_eq!(
            told(peer("old", &[HOST], &[HOST]), peer("old", &[], &[])),
            ["", "", ""],
            "the peer has restarted"
        );
        let crowd = Vec::from_iter(100..100 + HOSTS_MAX as Host);
        assert_eq!(
            told(peer("old", &crowd, &crowd), peer("other", &[], &[])),
            [to_self; 3]
        );
    }
}
