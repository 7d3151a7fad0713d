//! [`Sentinel`]: emulates Redis Sentinel, so that client libraries find a working front end.
//!
//! Every front end accepts writes. So each front end names itself as the master while it reaches
//! the cluster, and names no master otherwise. A client then tries the next address in its list at
//! once, without waiting for the cluster to detect a failure.
//!
//! Front ends with the same key exchange their [`Listing`]s through the log, and list each other as
//! sentinels. A listing also says which hosts use that front end, which decides two things:
//!
//! - A client that asks again on one connection is given the front end that its host already uses.
//!   Redisson asks a random sentinel every second, and would otherwise move each time.
//! - When a front end disappears, `+switch-master` goes only to the clients that may have used it.

use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddr};

use r2p2::{DigestKey, digest_of};

use crate::listing::{HOSTS_MAX, Host, Listing, Reach};
use crate::resp::{Command, write};

/// The channel on which clients learn their new master.
pub(super) const SWITCH: &str = "+switch-master";
/// The channel on which clients learn of a new sentinel.
const NEW_SENTINEL: &str = "+sentinel";

/// A host and a port, as clients are told them.
type Address = [String; 2];

#[derive(Debug)]
pub(super) struct Sentinel {
    own: Listing,
    /// The host and port that clients are given for this front end. With `None`, they get the
    /// address to which they have connected.
    announced: Option<(String, u16)>,
    peers: Vec<Listing>,
    /// Log index of the last change to the cluster's list of Redis proxies, as of the local copy in
    /// `peers`. `None` while this proxy's current entry (`own`) is missing from that list.
    listed_at: Option<u64>,
}

/// The information about a client's connection that [`Sentinel`], the emulation of Redis Sentinel,
/// needs to answer its commands.
#[derive(Clone, Copy, Debug)]
pub(super) struct Client {
    /// The address to which the client has connected.
    pub(super) at: SocketAddr,
    pub(super) host: Host,
    pub(super) resp3: bool,
    /// Whether the client has already asked for the master's address on this connection.
    pub(super) has_asked: bool,
}

/// The state of the cluster, as far as the replies of the [`Sentinel`] show it.
#[derive(Clone, Copy, Debug)]
pub(super) struct Cluster {
    /// Whether the front end reaches a majority of the nodes.
    pub(super) is_serving: bool,
    /// Number of nodes in the cluster. The quorum that is reported to clients counts nodes instead
    /// of sentinels.
    pub(super) nodes: usize,
}

/// Describes one Redis client connection to this proxy: the client's host, whether it sends data
/// commands, and whether it listens for Sentinel events.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) struct Usage {
    pub(super) host: Host,
    /// Whether the connection reads or writes Redis data, as opposed to only using Sentinel
    /// commands. Its client's host then belongs in [`Listing::users`].
    pub(super) is_user: bool,
    /// Whether this connection has asked for the master's address and has subscribed to Sentinel
    /// events. If so, the client's host is recorded in [`Listing::listeners`].
    pub(super) is_listener: bool,
}

/// The other front ends that have appeared or disappeared.
#[derive(Debug)]
pub(super) struct Changes {
    came: Vec<Listing>,
    gone: Vec<Listing>,
}

impl Changes {
    pub(super) fn is_empty(&self) -> bool {
        self.came.is_empty() && self.gone.is_empty()
    }
}

impl Sentinel {
    /// Creates the Redis Sentinel emulation for a front end (the proxy to which Redis clients
    /// connect) that listens on `port` of `machine`.
    pub(super) fn new(
        master: String,
        announced: Option<(String, u16)>,
        machine: u64,
        port: u16,
    ) -> Self {
        let port = announced.as_ref().map_or(port, |(_, port)| *port);
        let own = Listing {
            master,
            machine,
            port,
            ..Listing::default()
        };
        Self {
            own,
            announced,
            peers: Vec::new(),
            listed_at: None,
        }
    }

    /// Returns a hash that identifies the host of the client at `ip`. A loopback address is the
    /// same on every machine, so in that case this machine's identity is hashed instead.
    pub(super) fn host(&self, ip: IpAddr) -> Host {
        let name = if ip.to_canonical().is_loopback() {
            self.own.machine.to_string()
        } else {
            ip.to_canonical().to_string()
        };
        digest_of(&DigestKey::default(), [0; 3], name.as_bytes()).0 as Host
    }

    /// Rebuilds the description that this Redis proxy publishes to the other proxies: its own
    /// address, and the hosts of the clients in `connections`. `reach` says where clients can reach
    /// this proxy, and is ignored if the configuration names an address to announce.
    pub(super) fn refresh(&mut self, reach: Reach, connections: impl Iterator<Item = Usage>) {
        let reach = self
            .announced
            .as_ref()
            .map_or(reach, |(host, _)| Reach::Everywhere(host.clone()));
        let mut own = Listing {
            reach,
            users: BTreeSet::new(),
            listeners: BTreeSet::new(),
            ..self.own.clone()
        };
        for Usage {
            host,
            is_user,
            is_listener,
        } in connections
        {
            own.users
                .extend((is_user && own.users.len() < HOSTS_MAX).then_some(host));
            own.listeners
                .extend((is_listener && own.listeners.len() < HOSTS_MAX).then_some(host));
        }
        if own != self.own {
            (self.own, self.listed_at) = (own, None);
        }
    }

    pub(super) fn listing(&self) -> &Listing {
        &self.own
    }

    /// Whether this Redis proxy already lists a client's `host` in the lists that it shares with
    /// the other proxies. With `is_user`, it must be among the hosts that access data, and with
    /// `is_listener` among those that subscribe to Sentinel events. A full list counts as
    /// containing every host.
    pub(super) fn covers(
        &self,
        Usage {
            host,
            is_user,
            is_listener,
        }: Usage,
    ) -> bool {
        (!is_user || may_contain(&self.own.users, host))
            && (!is_listener || may_contain(&self.own.listeners, host))
    }

    /// Whether this Redis proxy (front end) is in sync with the cluster's list of proxies, which is
    /// used to answer Sentinel queries. That requires two things. The cluster's list has this
    /// proxy's current entry, and the local copy includes the list's last change, made at log index
    /// `changed_at`.
    pub(super) fn is_current(&self, changed_at: u64) -> bool {
        self.listed_at == Some(changed_at)
    }

    /// Replaces the list of the other front ends (the proxies to which Redis clients connect) with
    /// `peers`, as received from the service. Returns which front ends have appeared or
    /// disappeared. One that has restarted at the same address counts as neither.
    pub(super) fn adopt(&mut self, peers: Vec<Listing>, changed_at: u64) -> Changes {
        let lacking_in = |all: &[Listing], other: &[Listing]| {
            let is_in_other = |one: &Listing| {
                other
                    .iter()
                    .any(|it| (&it.reach, it.port) == (&one.reach, one.port))
            };
            all.iter()
                .filter(|one| !is_in_other(one))
                .cloned()
                .collect()
        };
        let changes = Changes {
            came: lacking_in(&peers, &self.peers),
            gone: lacking_in(&self.peers, &peers),
        };
        (self.peers, self.listed_at) = (peers, Some(changed_at));
        changes
    }

    /// Returns the Redis Sentinel events to publish to a subscribed client, as (channel, message).
    /// `by_pattern` is whether the client subscribes to the channel [`SWITCH`] through a pattern.
    ///
    /// The events depend on which proxy (front end) the client has used for its data. Client
    /// libraries use separate connections for events and for data, so the client is recognised by
    /// its host.
    pub(super) fn events(
        &self,
        changes: &Changes,
        client: Client,
        by_pattern: bool,
    ) -> Vec<(&'static str, String)> {
        let name = &self.own.master;
        let master = self.usual_master(client).join(" ");
        let has_other = self
            .peers
            .iter()
            .chain([&self.own])
            .any(|it| it.users.contains(&client.host));
        let has_lost = |gone: &&Listing| match client.has_asked {
            // Jedis asks and listens at each sentinel. Its pool may be empty, and it never asks
            // again.
            true => may_contain(&gone.listeners, client.host),
            // Lettuce has a pattern, and waits for a message. ioredis drops a healthy connection
            // for one, and does not need it.
            false => may_contain(&gone.users, client.host) && (by_pattern || !has_other),
        };
        let switch = |gone| {
            let old = self
                .address_of(gone, client)
                .unwrap_or_else(|| self.address(client))
                .join(" ");
            (SWITCH, format!("{name} {old} {master}"))
        };
        let introduce = |new: Address| {
            (
                NEW_SENTINEL,
                format!("sentinel {} {} @ {name} {master}", id(&new), new.join(" ")),
            )
        };
        let came = changes
            .came
            .iter()
            .filter_map(|peer| self.address_of(peer, client));
        changes
            .gone
            .iter()
            .filter(has_lost)
            .map(switch)
            .chain(came.map(introduce))
            .collect()
    }

    /// Returns the host and port that a Redis client is told to use for this proxy. That is the
    /// configured address to announce, or else the address to which the client has connected.
    fn address(&self, Client { at, .. }: Client) -> Address {
        let (host, port) = self
            .announced
            .clone()
            .unwrap_or_else(|| (at.ip().to_canonical().to_string(), at.port()));
        [host, port.to_string()]
    }

    /// Returns the address at which `client` can reach `peer`, another process that accepts Redis
    /// clients. `None` if `peer` listens only on loopback and `client` has not connected over
    /// loopback.
    fn address_of(&self, peer: &Listing, client: Client) -> Option<Address> {
        let at = client.at.ip().to_canonical();
        let host = match &peer.reach {
            Reach::Everywhere(host) => host.clone(),
            Reach::Loopback(host) => at.is_loopback().then(|| host.clone())?,
            Reach::AnyAddress => at.to_string(),
        };
        Some([host, peer.port.to_string()])
    }

    /// The other front ends that a client can reach. Several behind one announced address count
    /// once.
    fn others(&self, client: Client) -> Vec<Address> {
        let mut others = vec![self.address(client)];
        for address in self
            .peers
            .iter()
            .filter_map(|peer| self.address_of(peer, client))
        {
            others.extend((!others.contains(&address)).then_some(address));
        }
        others.split_off(1)
    }

    /// Returns the address to report to `client` as the Redis master. Several proxies can serve the
    /// cluster. If the client's host already uses another proxy and not this one, returns that
    /// proxy's address, and otherwise this proxy's.
    fn usual_master(&self, client: Client) -> Address {
        let is_used = |it: &&Listing| {
            it.users.contains(&client.host) && !self.own.users.contains(&client.host)
        };
        let used = self
            .peers
            .iter()
            .filter(is_used)
            .find_map(|peer| self.address_of(peer, client));
        used.unwrap_or_else(|| self.address(client))
    }

    /// Executes `SENTINEL` with these arguments. Returns the reply, or the error for the client.
    pub(super) fn execute(
        &self,
        arguments: &[&[u8]],
        client: Client,
        cluster: Cluster,
    ) -> Result<Vec<u8>, String> {
        let name = String::from_utf8_lossy(arguments[0]).to_lowercase();
        let is_known = arguments.get(1) == Some(&self.own.master.as_bytes());
        Ok(match (&*name, arguments.len()) {
            (_, 2) if asks_for_address(arguments[0]) && !(is_known && cluster.is_serving) => {
                write::null_array(client.resp3)
            }
            (_, 2) if asks_for_address(arguments[0]) => {
                let master = if client.has_asked {
                    self.usual_master(client)
                } else {
                    self.address(client)
                };
                write::array(&master.each_ref().map(String::as_bytes))
            }
            ("masters" | "primaries", 1) => {
                [b"*1\r\n", &self.describe(client, cluster)[..]].concat()
            }
            ("myid", 1) => write::bulk(id(&self.address(client)).as_bytes()),
            ("master" | "primary" | "replicas" | "slaves" | "sentinels" | "ckquorum", 2)
                if !is_known =>
            {
                return Err("ERR No such master with that name".into());
            }
            ("master" | "primary", 2) => self.describe(client, cluster),
            ("replicas" | "slaves", 2) => write::array(&[]),
            ("sentinels", 2) => {
                let others = self.others(client);
                let entries = others
                    .iter()
                    .flat_map(|other| entry(&id(other), other, "sentinel", &[], client.resp3));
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

    /// Number of other sentinels to report: at least the number of nodes minus one. A real sentinel
    /// also counts dead sentinels, and clients may insist on that number.
    fn other_count(&self, client: Client, cluster: Cluster) -> usize {
        self.others(client)
            .len()
            .max(cluster.nodes.saturating_sub(1))
    }

    fn describe(&self, client: Client, cluster: Cluster) -> Vec<u8> {
        let fields = [
            ("role-reported", "master"),
            ("config-epoch", "0"),
            ("num-slaves", "0"),
            (
                "num-other-sentinels",
                &self.other_count(client, cluster).to_string(),
            ),
            ("quorum", &(cluster.nodes / 2 + 1).to_string()),
        ];
        let flags = if cluster.is_serving {
            "master"
        } else {
            "s_down,o_down,master"
        };
        entry(
            &self.own.master,
            &self.address(client),
            flags,
            &fields,
            client.resp3,
        )
    }

    /// Builds the reply to the `INFO` command, as a Redis Sentinel would give it. `version` is the
    /// Redis version to report. The master is reported as down unless `cluster` is serving.
    pub(super) fn info(
        &self,
        command: &Command,
        version: &str,
        client: Client,
        cluster: Cluster,
    ) -> Vec<u8> {
        let address = self.address(client);
        let count = self.other_count(client, cluster) + 1;
        let id = id(&address);
        let name = &self.own.master;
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
                    .any(|it| command.has(1, it))
        };
        let wanted = sections.iter().filter(|(title, _)| is_wanted(title));
        let text =
            Vec::from_iter(wanted.map(|(title, fields)| format!("# {title}\r\n{fields}\r\n")))
                .join("\r\n");
        write::verbatim(&text, client.resp3)
    }

    /// The reply of a sentinel to `ROLE`.
    pub(super) fn role(&self) -> Vec<u8> {
        [
            b"*2\r\n$8\r\nsentinel\r\n",
            &write::array(&[self.own.master.as_bytes()])[..],
        ]
        .concat()
    }
}

/// Whether this subcommand of `SENTINEL` asks for the address of the master.
pub(super) fn asks_for_address(name: &[u8]) -> bool {
    [&b"get-master-addr-by-name"[..], b"get-primary-addr-by-name"]
        .iter()
        .any(|it| name.eq_ignore_ascii_case(it))
}

fn may_contain(hosts: &BTreeSet<Host>, host: Host) -> bool {
    hosts.len() == HOSTS_MAX || hosts.contains(&host)
}

/// Returns the run id for an address: a hash of the address as 40 hexadecimal digits.
fn id(address: &Address) -> String {
    let id = digest_of(&DigestKey::default(), [0; 3], address.join(":").as_bytes()).0;
    format!("{id:040x}")
}

/// Describes a master or a sentinel.
fn entry(
    name: &str,
    address: &Address,
    flags: &str,
    more: &[(&str, &str)],
    resp3: bool,
) -> Vec<u8> {
    let fields = [
        ("name", name),
        ("ip", &address[0]),
        ("port", &address[1]),
        ("runid", &id(address)),
        ("flags", flags),
    ];
    let fields = fields
        .iter()
        .chain(more)
        .map(|(name, value)| (*name, write::bulk(value.as_bytes())));
    write::map(&Vec::from_iter(fields), resp3)
}

#[cfg(test)]
pub(super) mod tests {
    use super::*;

    const HOST: Host = 9;

    pub(in crate::front_end) fn sentinel() -> Sentinel {
        Sentinel::new("main".to_owned(), Some(("host".to_owned(), 7)), 0, 0)
    }

    fn client(ip: [u8; 4], has_asked: bool) -> Client {
        Client {
            at: (ip, 1).into(),
            host: HOST,
            resp3: false,
            has_asked,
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
        sentinel.adopt(
            reaches
                .map(|reach| Listing {
                    reach,
                    port: 7,
                    ..Listing::default()
                })
                .into(),
            1,
        );
        let others = |ip| sentinel.others(client(ip, false)).concat().join(" ");
        assert_eq!(
            [others([127, 0, 0, 1]), others([10, 0, 0, 1])],
            ["::1 7 127.0.0.1 7", "10.0.0.1 7"]
        );
    }

    #[test]
    fn only_a_client_that_may_have_lost_its_master_hears_of_a_switch() {
        // The clients are like those of Jedis, Lettuce and ioredis.
        let told = |gone, stays: Listing| {
            let mut sentinel = sentinel();
            sentinel.adopt(vec![gone, stays.clone()], 1);
            let changes = sentinel.adopt(vec![stays], 2);
            [(true, false), (false, true), (false, false)].map(|(has_asked, by_pattern)| {
                let mut events =
                    sentinel.events(&changes, client([10, 0, 0, 1], has_asked), by_pattern);
                events.pop().map(|(_, message)| message).unwrap_or_default()
            })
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
            "it has started again"
        );
        let crowd = Vec::from_iter(100..100 + HOSTS_MAX as Host);
        assert_eq!(
            told(peer("old", &crowd, &crowd), peer("other", &[], &[])),
            [to_self; 3]
        );
    }
}
