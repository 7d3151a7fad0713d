//! Emulates Redis Sentinel, so that client libraries can find a working front end.
//!
//! Every front end accepts writes, but Sentinel clients expect a single master. They take any other
//! answer for a failover, and some then close busy connections and send their commands again.
//!
//! Front ends with the same client key and master name therefore exchange [`Listing`]s through the
//! log, and all name the longest-listed one that the asking client can reach. A listing lasts as
//! long as its front end's session, and a new one goes last, so the answer changes only when that
//! front end has gone or lost its majority.
//!
//! A front end that can't be sure of the listings names no master, so clients ask the next one.

use std::net::SocketAddr;

use r2p2::{DigestKey, digest_of};

use super::AnnouncedAddress;
use crate::listing::{Listing, Reach};
use crate::resp::{Command, write};

pub(super) const SWITCH_MASTER: &str = "+switch-master";
const NEW_SENTINEL: &str = "+sentinel";

/// A host and port.
type Address = [String; 2];

#[derive(Debug)]
pub(super) struct Sentinel {
    listing: Listing,
    /// Whether the operator has chosen the address in `listing`.
    is_announced: bool,
    /// Ours and our peers', longest-listed first. Outdated ones stay until they're replaced, so
    /// that we can tell subscribers what has changed.
    listings: Vec<Listing>,
    /// Log index of the last change reflected in `listings`, or `None` if we may not be listed.
    listed_at: Option<u64>,
    /// Whether the first of the `listings` has stopped accepting connections.
    is_master_disconnected: bool,
}

#[derive(Clone, Copy, Debug)]
pub(super) struct Client {
    pub(super) connected_to: SocketAddr,
    pub(super) resp3: bool,
}

#[derive(Clone, Copy, Debug)]
pub(super) struct Cluster {
    pub(super) is_serving: bool,
    /// The quorum that we report counts nodes rather than sentinels.
    pub(super) nodes: usize,
}

impl Sentinel {
    pub(super) fn new(
        master: String,
        announced: Option<AnnouncedAddress>,
        machine: u64,
        port: u16,
    ) -> Self {
        let is_announced = announced.is_some();
        let (reach, port) = match announced {
            Some(address) => (Reach::Everywhere(address.host), address.port),
            None => (Reach::AnyAddress, port),
        };
        Self {
            listing: Listing {
                master,
                machine,
                reach,
                port,
            },
            is_announced,
            listings: Vec::new(),
            listed_at: None,
            is_master_disconnected: false,
        }
    }

    pub(super) fn set_reach(&mut self, reach: Reach) {
        if !self.is_announced && reach != self.listing.reach {
            self.listing.reach = reach;
            self.invalidate();
        }
    }

    pub(super) fn listing(&self) -> &Listing {
        &self.listing
    }

    /// Returns the host and port of the longest-listed front end, unless that is us.
    pub(super) fn peer_that_is_master(&self) -> Option<(String, u16)> {
        let master = self.listings.first().filter(|it| **it != self.listing)?;
        let host = match &master.reach {
            Reach::Everywhere(host) | Reach::Loopback(host) => host,
            Reach::AnyAddress => "localhost",
        };
        Some((host.to_owned(), master.port))
    }

    pub(super) fn set_master_disconnected(&mut self, is_disconnected: bool) {
        self.is_master_disconnected = is_disconnected;
    }

    /// Whether the service has our current listing, and our peers are up to date as of
    /// `changed_at`.
    pub(super) fn is_current(&self, changed_at: u64) -> bool {
        self.listed_at == Some(changed_at)
    }

    /// Stops naming a master until the next [`set_listings`](Self::set_listings).
    pub(super) fn invalidate(&mut self) {
        self.listed_at = None;
    }

    /// Replaces the listings. Returns the previous ones if they differ.
    pub(super) fn set_listings(
        &mut self,
        listings: Vec<Listing>,
        changed_at: u64,
    ) -> Option<Vec<Listing>> {
        self.listed_at = Some(changed_at);
        let previous = std::mem::replace(&mut self.listings, listings);
        (previous != self.listings).then_some(previous)
    }

    /// Like [`set_listings`](Self::set_listings), for a front end that can't learn of any peers.
    pub(super) fn list_only_self(&mut self) -> Option<Vec<Listing>> {
        self.set_listings(vec![self.listing.clone()], 0)
    }

    /// Removes our own listing and returns the previous listings, unless they may be outdated.
    pub(super) fn resign(&mut self) -> Option<Vec<Listing>> {
        let changed_at = self.listed_at?;
        let mut others = self.listings.clone();
        let own = others.iter().position(|other| *other == self.listing)?;
        others.remove(own);
        self.set_listings(others, changed_at)
    }

    /// Returns the (channel, message) events for a subscriber that knows the `previous` listings.
    pub(super) fn events_for(
        &self,
        previous: &[Listing],
        client: Client,
    ) -> Vec<(&'static str, String)> {
        let Some(master) = first_reachable(&self.listings, client) else {
            return Vec::new();
        };
        let name = &self.listing.master;
        let new = master.join(" ");
        let mut events = Vec::new();

        // Our first master counts as a switch too. A client that subscribed before we could name
        // one may still be using a front end that no sentinel will mention again.
        let old = first_reachable(previous, client);
        if old != Some(master) {
            let old = old.unwrap_or_else(|| self.own_address(client)).join(" ");
            events.push((SWITCH_MASTER, format!("{name} {old} {new}")));
        }

        let known = self.peer_addresses(previous, client);
        for peer in self.peer_addresses(&self.listings, client) {
            if !known.contains(&peer) {
                let id = run_id(&peer);
                let address = peer.join(" ");
                let message = format!("sentinel {id} {address} @ {name} {new}");
                events.push((NEW_SENTINEL, message));
            }
        }
        events
    }

    /// Prefers the listed address to the one that the client connected to, because our peers name
    /// us by the former, and clients compare the text.
    fn own_address(&self, client: Client) -> Address {
        address_of(&self.listing, client).unwrap_or_else(|| {
            let at = client.connected_to;
            [at.ip().to_canonical().to_string(), at.port().to_string()]
        })
    }

    fn peer_addresses(&self, listings: &[Listing], client: Client) -> Vec<Address> {
        // Our own address comes first, so that every listing with that address is skipped.
        let mut others = vec![self.own_address(client)];
        for listing in listings {
            if let Some(address) = address_of(listing, client)
                && !others.contains(&address)
            {
                others.push(address);
            }
        }
        others.split_off(1)
    }

    /// Returns the last known master. It's only current if we [know](Self::knows_master) it.
    fn master_address(&self, client: Client) -> Address {
        first_reachable(&self.listings, client).unwrap_or_else(|| self.own_address(client))
    }

    fn knows_master(&self, cluster: Cluster) -> bool {
        cluster.is_serving && self.listed_at.is_some()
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
            ("get-master-addr-by-name" | "get-primary-addr-by-name", 2) => {
                if is_our_master && self.knows_master(cluster) {
                    let master = self.master_address(client);
                    write::array(&master.each_ref().map(String::as_bytes))
                } else {
                    write::null_array(client.resp3)
                }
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
                let others = self.peer_addresses(&self.listings, client);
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
        self.peer_addresses(&self.listings, client)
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
        let names_first = self.listings.first().and_then(|it| address_of(it, client));
        let flags = if !self.knows_master(cluster) {
            "s_down,o_down,master"
        } else if self.is_master_disconnected && names_first.is_some() {
            "master,disconnected"
        } else {
            "master"
        };
        encode_entry(
            &self.listing.master,
            &self.master_address(client),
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
        let [_, port] = address;
        let master = self.master_address(client).join(":");
        let status = if self.knows_master(cluster) {
            "ok"
        } else {
            "odown"
        };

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
                     address={master},slaves=0,sentinels={count}"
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

/// Returns `None` if the client can't reach that front end.
fn address_of(listing: &Listing, client: Client) -> Option<Address> {
    let at = client.connected_to.ip().to_canonical();
    let host = match &listing.reach {
        Reach::Everywhere(host) => host.clone(),
        Reach::Loopback(host) if at.is_loopback() => host.clone(),
        Reach::Loopback(_) => return None,
        Reach::AnyAddress => at.to_string(),
    };
    Some([host, listing.port.to_string()])
}

fn first_reachable(listings: &[Listing], client: Client) -> Option<Address> {
    listings
        .iter()
        .find_map(|listing| address_of(listing, client))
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

    const LOCAL: [u8; 4] = [127, 0, 0, 1];
    const REMOTE: [u8; 4] = [10, 0, 0, 1];
    const SERVING: Cluster = Cluster {
        is_serving: true,
        nodes: 3,
    };

    #[test]
    fn an_address_on_loopback_is_listed_and_named_only_for_clients_on_loopback() {
        let mut sentinel = sentinel();
        let reaches = [
            Reach::Loopback("::1".into()),
            Reach::AnyAddress,
            Reach::Everywhere("host".into()),
        ];
        sentinel.set_listings(reaches.map(listing).into(), 1);
        let others = |ip| {
            sentinel
                .peer_addresses(&sentinel.listings, client(ip))
                .concat()
                .join(" ")
        };
        assert_eq!(
            [LOCAL, REMOTE].map(others),
            ["::1 7 127.0.0.1 7", "10.0.0.1 7"]
        );
        assert_eq!(
            [LOCAL, REMOTE].map(|ip| named(&sentinel, ip)),
            ["::1", "10.0.0.1"]
        );
    }

    #[test]
    fn every_reply_names_the_longest_listed_front_end() {
        let mut sentinel = sentinel();
        sentinel.set_listings(listings("old host new"), 1);
        assert_eq!(named(&sentinel, REMOTE), "old");
        for command in ["masters", "master main"] {
            let reply = ask(&sentinel, command, REMOTE);
            assert!(reply.contains("ip old port 7"), "{reply}");
        }

        let info = Command::from_arguments(&[b"info"]);
        let info = sentinel.info(&info, "7", client(REMOTE), SERVING);
        assert!(String::from_utf8_lossy(&info).contains("status=ok,address=old:7,"));
    }

    #[test]
    fn the_master_names_itself_as_its_peers_do() {
        let mut sentinel = Sentinel::new("main".to_owned(), None, 0, 7);
        sentinel.set_reach(Reach::Everywhere("10.0.0.9".into()));
        sentinel.list_only_self();
        assert_eq!(named(&sentinel, LOCAL), "10.0.0.9");
    }

    #[test]
    fn no_master_is_named_while_the_listings_are_unknown_or_in_doubt() {
        let mut sentinel = sentinel();
        assert_eq!(named(&sentinel, REMOTE), "");

        sentinel.set_listings(listings("host other"), 1);
        sentinel.invalidate();
        assert_eq!(named(&sentinel, REMOTE), "");
        assert!(ask(&sentinel, "masters", REMOTE).contains("o_down"));
        assert_eq!(sentinel.resign(), None);

        assert_eq!(sentinel.set_listings(listings("host other"), 1), None);
        assert_eq!(named(&sentinel, REMOTE), "host");
    }

    #[test]
    fn a_switch_is_announced_only_when_the_answer_changes() {
        let mut sentinel = sentinel();
        for (hosts, expected) in [
            ("a b host", Some("main host 7 a 7")),
            ("a b host c", None),
            ("a host c", None),
            ("host c a", Some("main a 7 host 7")),
        ] {
            let previous = sentinel.set_listings(listings(hosts), 1).unwrap();
            assert_eq!(switch(&sentinel, &previous).as_deref(), expected, "{hosts}");
        }

        let previous = sentinel.resign().unwrap();
        assert_eq!(switch(&sentinel, &previous).unwrap(), "main host 7 c 7");
    }

    pub(in crate::front_end) fn sentinel() -> Sentinel {
        let announced = AnnouncedAddress {
            host: "host".to_owned(),
            port: 7,
        };
        Sentinel::new("main".to_owned(), Some(announced), 0, 0)
    }

    fn client(ip: [u8; 4]) -> Client {
        Client {
            connected_to: (ip, 1).into(),
            resp3: false,
        }
    }

    fn listing(reach: Reach) -> Listing {
        Listing {
            reach,
            ..sentinel().listing
        }
    }

    fn listings(hosts: &str) -> Vec<Listing> {
        hosts
            .split(' ')
            .map(|host| listing(Reach::Everywhere(host.into())))
            .collect()
    }

    /// Returns the strings in the reply to a `SENTINEL` command.
    fn ask(sentinel: &Sentinel, command: &str, ip: [u8; 4]) -> String {
        let arguments: Vec<_> = command.split(' ').map(str::as_bytes).collect();
        let reply = sentinel.execute(&arguments, client(ip), SERVING).unwrap();
        let reply = String::from_utf8(reply).unwrap();
        Vec::from_iter(reply.lines().filter(|line| !line.starts_with(['*', '$']))).join(" ")
    }

    /// Returns the master's host, or an empty string if there is none.
    fn named(sentinel: &Sentinel, ip: [u8; 4]) -> String {
        ask(sentinel, "get-master-addr-by-name main", ip).replace(" 7", "")
    }

    fn switch(sentinel: &Sentinel, previous: &[Listing]) -> Option<String> {
        let mut events = sentinel.events_for(previous, client(REMOTE)).into_iter();
        events.find_map(|(channel, message)| (channel == SWITCH_MASTER).then_some(message))
    }
}
