//! [`Sentinel`]: the answers by which client libraries find a front end that works.
//!
//! Every front end accepts writes. So each one names itself as the master while it reaches the
//! cluster, and nothing otherwise. A client then asks the next address in its list. No front end
//! names another, because any writer could make that one an address of its own.

use std::net::SocketAddr;

use crate::resp::{Blob, Command, write};

/// The channel on which clients learn that they should connect again.
const SWITCH: &[u8] = b"+switch-master";
/// Maximum number of channels that one connection listens to.
const CHANNELS_MAX: usize = 64;
/// First words of the channels of Redis Sentinel, behind their `+` or `-`.
const EVENTS: [&str; 10] =
    ["switch-master", "sdown", "odown", "slave", "replica", "sentinel", "failover", "reboot", "convert-to", "promoted"];

#[derive(Debug)]
pub(super) struct Sentinel {
    master: String,
    /// The host and port that clients are told. By default, those to which they have connected.
    announced: Option<(String, u16)>,
}

/// The circumstances of a question to the [`Sentinel`].
#[derive(Clone, Copy, Debug)]
pub(super) struct Asked {
    /// The address to which the client has connected.
    pub(super) at: SocketAddr,
    pub(super) resp3: bool,
    /// Whether the front end reaches a majority of the nodes.
    pub(super) is_serving: bool,
    /// Number of nodes, which take the place of sentinels in a quorum.
    pub(super) nodes: usize,
}

impl Sentinel {
    pub(super) fn new(master: String, announced: Option<(String, u16)>) -> Self {
        Self { master, announced }
    }

    fn address(&self, at: SocketAddr) -> [String; 2] {
        let (host, port) = self.announced.clone().unwrap_or_else(|| (at.ip().to_canonical().to_string(), at.port()));
        [host, port.to_string()]
    }

    /// Executes `SENTINEL` with these arguments. Returns the reply, or the error for the client.
    pub(super) fn execute(&self, arguments: &[&[u8]], asked: Asked) -> Result<Vec<u8>, String> {
        let name = String::from_utf8_lossy(arguments[0]).to_lowercase();
        let is_known = arguments.get(1) == Some(&self.master.as_bytes());
        Ok(match (&*name, arguments.len()) {
            ("get-master-addr-by-name" | "get-primary-addr-by-name", 2) if is_known && asked.is_serving => {
                write::array(&self.address(asked.at).each_ref().map(String::as_bytes))
            }
            ("get-master-addr-by-name" | "get-primary-addr-by-name", 2) => write::null_array(asked.resp3),
            ("masters" | "primaries", 1) => [b"*1\r\n", &self.describe(asked)[..]].concat(),
            ("myid", 1) => write::bulk(self.id(asked.at).as_bytes()),
            ("master" | "primary" | "replicas" | "slaves" | "sentinels" | "ckquorum", 2) if !is_known => {
                return Err("ERR No such master with that name".into());
            }
            ("master" | "primary", 2) => self.describe(asked),
            ("replicas" | "slaves" | "sentinels", 2) => write::array(&[]),
            ("ckquorum", 2) if asked.is_serving => b"+OK this front end reaches a majority of the nodes\r\n".into(),
            ("ckquorum", 2) => return Err("NOQUORUM this front end reaches no majority of the nodes".into()),
            _ => {
                return Err(format!(
                    "ERR 'sentinel|{name:.64}' is not supported with these arguments: a front end only answers \
                     queries. `hovercraft cluster` operates the nodes"
                ));
            }
        })
    }

    /// Forty hexadecimal digits that depend on the address.
    fn id(&self, at: SocketAddr) -> String {
        let id = r2p2::digest_of(&r2p2::DigestKey::default(), [0; 3], self.address(at).join(":").as_bytes()).0;
        format!("{id:040x}")
    }

    fn describe(&self, asked: Asked) -> Vec<u8> {
        let [ip, port] = self.address(asked.at);
        let fields = [
            ("name", self.master.clone()),
            ("ip", ip),
            ("port", port),
            ("runid", self.id(asked.at)),
            ("flags", if asked.is_serving { "master" } else { "s_down,o_down,master" }.to_owned()),
            ("role-reported", "master".to_owned()),
            ("config-epoch", "0".to_owned()),
            ("num-slaves", "0".to_owned()),
            ("num-other-sentinels", asked.nodes.saturating_sub(1).to_string()),
            ("quorum", (asked.nodes / 2 + 1).to_string()),
        ];
        write::map(&fields.map(|(name, value)| (name, write::bulk(value.as_bytes()))), asked.resp3)
    }

    /// The message that sends a client of a dead front end to this one. The old address is not
    /// known, so the message has the new one twice.
    pub(super) fn switch(&self, at: SocketAddr) -> Vec<u8> {
        let address = self.address(at).join(" ");
        write::array(&[b"message", SWITCH, format!("{} {address} {address}", self.master).as_bytes()])
    }
}

/// The channels of the sentinel to which one connection listens. They are not those of the cluster,
/// so they need no user and no majority.
#[derive(Debug, Default)]
pub(super) struct Listening(Vec<Blob>);

impl Listening {
    /// Whether [`execute`](Self::execute) is responsible for the command.
    pub(super) fn takes(&self, command: &Command) -> bool {
        let is_event = |channel: &[u8]| {
            let event = channel.strip_prefix(b"+").or(channel.strip_prefix(b"-"));
            channel.len() <= 64 && event.is_some_and(|event| EVENTS.iter().any(|it| event.starts_with(it.as_bytes())))
        };
        match command.name {
            "subscribe" => self.0.len() + command.len() <= CHANNELS_MAX && command.arguments().skip(1).all(is_event),
            name => name == "unsubscribe" && !self.is_empty(),
        }
    }

    /// Executes `SUBSCRIBE` or `UNSUBSCRIBE`, and returns the confirmations.
    pub(super) fn execute(&mut self, command: &Command, resp3: bool) -> Vec<u8> {
        let named: Vec<Blob> = command.arguments().skip(1).map(Blob::from).collect();
        let channels = if named.is_empty() { self.0.clone() } else { named };
        let confirm = |channel: Blob| {
            self.0.retain(|own| *own != channel);
            let name = write::bulk(&channel);
            self.0.extend((command.name == "subscribe").then_some(channel));
            let kind = write::bulk(command.name.as_bytes());
            [vec![write::push_tag(resp3)], b"3\r\n".into(), kind, name, write::integer(self.0.len())].concat()
        };
        channels.into_iter().flat_map(confirm).collect()
    }

    pub(super) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub(super) fn wants_switch(&self) -> bool {
        self.0.iter().any(|channel| **channel == *SWITCH)
    }
}
