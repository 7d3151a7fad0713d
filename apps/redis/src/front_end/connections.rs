//! [`Connections`]: all connections of a front end, the order in which they are served, and the
//! limits on their number and memory.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::io::Write as _;
use std::net::SocketAddr;

use hovercraft::Instant;
use mio::net::TcpStream;
use mio::{Interest, Registry, Token};

use super::connection::{Connection, Context, STALL_TIMEOUT, SYNTAX, Served};
use super::info;
use super::probe::Probe;
use super::sentinel::Usage;
use super::stream::Stream;
use super::tally::Tally;
use super::tls::Certificate;
use super::transfers::Transfers;
use crate::listing::Host;
use crate::request::Part;
use crate::resp::{Command, read, write};
use crate::table::is_keyword;

/// Maximum number of connections, as in Redis.
pub(super) const CONNECTIONS_MAX: usize = 10_000;
/// Memory limit for the buffers of all connections, in bytes. Above it, the largest connection is
/// closed. Unauthenticated connections are closed first.
const MEMORY_MAX: usize = 256 << 20;

#[derive(Debug)]
struct Entry {
    connection: Connection,
    /// Whether the connection is in `Connections::ready`, the queue of connections that may have
    /// work.
    is_ready: bool,
    /// Bytes that this connection contributes to `Connections::memory`.
    memory: usize,
}

#[derive(Debug)]
pub(super) struct Connections {
    by_id: BTreeMap<u64, Box<Entry>>,
    /// Ids of the connections that may have work, and of some that were closed since.
    ready: VecDeque<u64>,
    /// Ids of the connections whose output buffer is full, and the time at which they are all
    /// served again.
    stalled: (BTreeSet<u64>, Instant),
    /// Whether the [`Usage`] of some connection is missing from the list of client hosts that this
    /// front end (Redis proxy) publishes to the other front ends.
    has_unlisted: bool,
    /// Closed connections that [`take_closed`](Self::take_closed) has yet to return.
    closed: VecDeque<Connection>,
    /// Pending `SYNC` requests, as (connection id, user index), that
    /// [`take_export`](Self::take_export) has not yet returned.
    exports: Vec<(u64, usize)>,
    count_max: usize,
    /// Sum of the memory of all connections in bytes.
    memory: usize,
    /// The address on which the front end listens.
    address: SocketAddr,
    /// Buffer for a read from one socket.
    scratch: Vec<u8>,
    transfers: Option<Transfers>,
    /// Number of accepted connections, which is also the id of the last one.
    accepted: u64,
    tally: Tally,
    certificate: Option<Certificate>,
}

impl Connections {
    /// Creates an empty set of at most `count_max` connections, for a front end that listens on
    /// `address`. With a `certificate`, the connections use TLS.
    pub(super) fn new(
        count_max: usize,
        address: SocketAddr,
        certificate: Option<Certificate>,
    ) -> Self {
        Self {
            by_id: BTreeMap::new(),
            ready: VecDeque::new(),
            stalled: Default::default(),
            has_unlisted: false,
            closed: VecDeque::new(),
            exports: Vec::new(),
            count_max,
            memory: 0,
            address,
            scratch: vec![0; 64 << 10],
            transfers: Transfers::new(),
            accepted: 0,
            tally: Tally::default(),
            certificate,
        }
    }

    fn iter(&self) -> impl Iterator<Item = &Connection> {
        self.by_id.values().map(|entry| &entry.connection)
    }

    /// Adds a connection for `socket`, and registers the socket in `registry` with the connection's
    /// id as the token. `user` is the index of the Redis user that is logged in at first, or `None`
    /// if the client must authenticate.
    ///
    /// At the connection limit, an unauthenticated connection is closed to make room. If there is
    /// still no room, or `refusal` is set, the client gets an error instead.
    pub(super) fn admit(
        &mut self,
        mut socket: TcpStream,
        (peer, host): (SocketAddr, Host),
        refusal: Option<&str>,
        user: Option<usize>,
        registry: &Registry,
        now: Instant,
    ) {
        if self.by_id.len() >= self.count_max {
            let stranger = self
                .iter()
                .find(|it| it.user().is_none())
                .map(Connection::id);
            stranger.into_iter().for_each(|id| self.evict(id));
        }
        let id = self.accepted + 1;
        if refusal.is_none()
            && self.by_id.len() < self.count_max
            && registry
                .register(
                    &mut socket,
                    Token(id as usize),
                    Interest::READABLE | Interest::WRITABLE,
                )
                .is_ok()
            && let Ok(tls) = self
                .certificate
                .as_mut()
                .map(Certificate::accept)
                .transpose()
        {
            self.accepted = id;
            self.tally.add("total_connections_received", 1);
            let connection = Connection::new(id, Stream::new(socket, tls), peer, host, user, now);
            self.by_id.insert(
                id,
                Box::new(Entry {
                    connection,
                    is_ready: false,
                    memory: 0,
                }),
            );
        } else {
            self.tally.add("rejected_connections", 1);
            _ = socket.write(&write::error(
                refusal.unwrap_or("ERR max number of clients reached"),
            ));
        }
    }

    /// Changes a connection, and queues it for [`serve_next`](Self::serve_next). Returns `None` if
    /// the connection does not exist.
    pub(super) fn change<T>(
        &mut self,
        id: u64,
        change: impl FnOnce(&mut Connection) -> T,
    ) -> Option<T> {
        self.update(id, |entry, _| (change(&mut entry.connection), true))
    }

    /// Calls `update` on the connection `id`, and then enforces the memory limit for all
    /// connections. `update` also gets a scratch buffer for socket reads. It returns this method's
    /// result, and whether to queue the connection for further processing. Returns `None` if there
    /// is no such connection.
    fn update<T>(
        &mut self,
        id: u64,
        update: impl FnOnce(&mut Entry, &mut [u8]) -> (T, bool),
    ) -> Option<T> {
        let entry = self.by_id.get_mut(&id)?;
        let (result, has_work) = update(entry, &mut self.scratch);
        if has_work && !std::mem::replace(&mut entry.is_ready, true) {
            self.ready.push_back(id);
        }
        entry.connection.count(&mut self.tally);
        let memory = entry.connection.memory();
        self.memory = self.memory + memory - std::mem::replace(&mut entry.memory, memory);
        if entry.connection.has_ended() {
            self.close(id);
        }
        while self.memory > MEMORY_MAX
            && let Some((&id, _)) = self
                .by_id
                .iter()
                .max_by_key(|(_, it)| (it.connection.user().is_none(), it.memory))
        {
            if let Some(entry) = self
                .by_id
                .get(&id)
                .filter(|entry| entry.connection.user().is_some())
            {
                let stream = entry.connection.stream();
                let client = entry.connection.peer();
                tracing::warn!(
                    %client, unread_replies = stream.output().len(), waiting_commands = stream.input().len(),
                    "the buffers of all connections exceed {MEMORY_MAX} bytes; closing the largest"
                );
            }
            self.evict(id);
        }
        Some(result)
    }

    /// Calls `change` on every client connection.
    pub(super) fn change_all(&mut self, mut change: impl FnMut(&mut Connection)) {
        let ids: Vec<_> = self.by_id.keys().copied().collect();
        ids.into_iter()
            .for_each(|id| _ = self.change(id, &mut change));
    }

    /// Queues the stalled connections, whose output buffer is full, to be served again once their
    /// timer has expired.
    pub(super) fn wake_stalled(&mut self, now: Instant) {
        if now >= self.stalled.1 {
            let (ids, _) =
                std::mem::replace(&mut self.stalled, (BTreeSet::new(), now + STALL_TIMEOUT));
            ids.into_iter().for_each(|id| _ = self.change(id, |_| {}));
        }
    }

    /// Returns when [`wake_stalled`](Self::wake_stalled) must next serve the connections whose
    /// output buffer is full. It is the far future if there are none.
    pub(super) fn due(&self) -> Instant {
        if self.stalled.0.is_empty() {
            Instant::FAR_FUTURE
        } else {
            self.stalled.1
        }
    }

    pub(super) fn has_unlisted(&self) -> bool {
        self.has_unlisted
    }

    /// Returns, for each connection, the client's host and whether the connection accesses data or
    /// listens for Sentinel events. This Redis proxy (front end) publishes those hosts to the other
    /// proxies. Clears the flag `has_unlisted`.
    pub(super) fn take_usage(&mut self) -> impl Iterator<Item = Usage> {
        self.has_unlisted = false;
        self.iter().map(Connection::usage)
    }

    /// Returns the usage statistics, such as calls per command, that all connections have
    /// accumulated since they were last reported to the service.
    pub(super) fn tally(&mut self) -> &mut Tally {
        &mut self.tally
    }

    /// Number of connections that are queued for [`serve_next`](Self::serve_next).
    pub(super) fn ready(&self) -> usize {
        self.ready.len()
    }

    /// Reads and writes the sockets of the next connections in the queue with one system call.
    pub(super) fn transfer(&mut self) {
        let Some(transfers) = &mut self.transfers else {
            return;
        };
        let next = self
            .ready
            .iter()
            .filter_map(|id| self.by_id.get(id))
            .map(|entry| &entry.connection);
        transfers.run(next.map(|it| (it.id(), it.stream(), it.needs_commands())));
        for (id, transferred) in transfers.results() {
            self.by_id
                .get_mut(&id)
                .expect("no connection was closed meanwhile")
                .connection
                .transferred(transferred);
        }
    }

    /// Serves the next connection in the queue. If that connection has a part (batch of commands)
    /// for the cluster, returns the index of its user and the part.
    pub(super) fn serve_next(&mut self, context: &mut Context<'_>) -> Option<(usize, Part)> {
        let id = self.ready.pop_front()?;
        let (served, is_unlisted) = self.update(id, |entry, scratch| {
            let before = entry.connection.usage();
            let served = entry.connection.serve(context, scratch);
            let is_unlisted = entry.connection.usage() != before
                && !context.sentinel.covers(entry.connection.usage());
            entry.connection.flush();
            entry.is_ready = false;
            let has_work = matches!(served, Served::Yielded);
            ((served, is_unlisted), has_work)
        })?;
        self.has_unlisted |= is_unlisted;
        match served {
            Served::Send(user, part) => return Some((user, part)),
            Served::AboutClients(command) => self.execute(id, &command, context),
            Served::Export(user) => self.exports.push((id, user)),
            Served::Stalled => _ = self.stalled.0.insert(id),
            Served::Waiting | Served::Yielded => {}
        }
        None
    }

    /// Takes a pending `SYNC` command (a request for an RDB dump), which the caller must answer.
    /// Returns the id of the connection that sent it, and the index of that connection's Redis
    /// user.
    pub(super) fn take_export(&mut self) -> Option<(u64, usize)> {
        self.exports.pop()
    }

    /// Passes a published message to a subscriber, or closes a subscriber that reads too slowly.
    pub(super) fn publish(&mut self, id: u64, message: &[u8]) {
        if self.change(id, |connection| connection.publish(message)) == Some(false) {
            self.tally.add("evicted_clients", 1);
        }
    }

    /// Returns the ids of the connections of `user` that may be waiting for a message from the
    /// service. `unaffected` lists the connections whose pending commands cannot cause a message.
    pub(super) fn awaiting_messages(&self, user: usize, unaffected: &BTreeSet<u64>) -> Vec<u64> {
        let awaits = |it: &Connection| {
            (it.is_waiting() && !unaffected.contains(&it.id())) || it.is_subscribed()
        };
        self.iter()
            .filter(|it| it.user() == Some(user) && awaits(it))
            .map(Connection::id)
            .collect()
    }

    /// Closes a connection at once, and counts it in `evicted_clients`.
    pub(super) fn evict(&mut self, id: u64) {
        self.tally.add("evicted_clients", 1);
        self.close(id);
    }

    fn close(&mut self, id: u64) {
        let Some(entry) = self.by_id.remove(&id) else {
            return;
        };
        self.memory -= entry.memory;
        self.closed.push_back(entry.connection);
    }

    /// Returns a connection that was closed, so that the caller ends its waits and subscriptions.
    /// Any method that changes a connection may close some.
    pub(super) fn take_closed(&mut self) -> Option<Connection> {
        self.closed.pop_front()
    }

    /// Answers `CLIENT INFO`, `LIST` or `KILL` of the connection `id`.
    fn execute(&mut self, id: u64, command: &Command, context: &Context<'_>) {
        let Some(me) = self.by_id.get(&id).map(|entry| &entry.connection) else {
            return;
        };
        let arguments: Vec<_> = command.arguments().skip(2).collect();
        let text = |text: String| (write::verbatim(&text, me.is_resp3()), Vec::new());
        let result = match (command.name, &arguments[..]) {
            ("client|info", _) => Ok(text(me.describe(self.address, context))),
            ("client|list", _) => self.list(me, &arguments, context).map(text),
            (_, [address]) => self
                .victims(me, &[b"addr", address, b"skipme", b"no"], context)
                .and_then(|victims| {
                    if victims.is_empty() {
                        Err("ERR No such client".into())
                    } else {
                        Ok((write::OK.into(), victims))
                    }
                }),
            _ => self
                .victims(me, &arguments, context)
                .map(|victims| (write::integer(victims.len()), victims)),
        };
        let (reply, victims) = result.unwrap_or_else(|error| (write::error(error), Vec::new()));
        victims
            .iter()
            .filter(|victim| **victim != id)
            .for_each(|victim| self.close(*victim));
        self.change(id, |me| {
            me.answer(1, &reply);
            if victims.contains(&id) {
                me.close();
            }
        });
    }

    /// The connections of the same user as `me`, including `me`, in the order of their ids.
    fn visible(&self, me: &Connection) -> Vec<&Connection> {
        self.iter()
            .filter(|other| other.user() == me.user())
            .collect()
    }

    fn list(
        &self,
        me: &Connection,
        arguments: &[&[u8]],
        context: &Context<'_>,
    ) -> Result<String, String> {
        let mut found = self.visible(me);
        match arguments {
            [] => {}
            [option, name] if is_keyword(option, "type") => retain_type(&mut found, name)?,
            [option, ids @ ..] if is_keyword(option, "id") && !ids.is_empty() => {
                let ids: Vec<_> = ids
                    .iter()
                    .map(|id| read::number(id))
                    .collect::<Option<_>>()
                    .ok_or("ERR Invalid client ID")?;
                found.retain(|connection| ids.contains(&(connection.id() as i64)));
            }
            _ => return Err(SYNTAX.into()),
        }
        Ok(found
            .into_iter()
            .map(|connection| connection.describe(self.address, context))
            .collect())
    }

    /// Returns the ids of the connections that match the filters of `CLIENT KILL`.
    fn victims(
        &self,
        me: &Connection,
        arguments: &[&[u8]],
        context: &Context<'_>,
    ) -> Result<Vec<u64>, String> {
        let mut found = self.visible(me);
        let mut skips_me = true;
        for filter in arguments.chunks(2) {
            let &[option, value] = filter else {
                return Err(SYNTAX.into());
            };
            match &option.to_ascii_lowercase()[..] {
                b"id" => {
                    let id = read::number(value)
                        .filter(|id| *id > 0)
                        .ok_or("ERR client-id should be greater than 0")?;
                    found.retain(|connection| connection.id() == id as u64);
                }
                b"type" => retain_type(&mut found, value)?,
                b"addr" => {
                    found.retain(|connection| connection.peer().to_string().as_bytes() == value)
                }
                b"laddr" => found.retain(|_| self.address.to_string().as_bytes() == value),
                b"user" if context.users.name(me.user()).as_bytes() == value => {}
                b"user" => {
                    return Err(format!(
                        "ERR No such user '{}'",
                        String::from_utf8_lossy(value)
                    ));
                }
                b"skipme" if is_keyword(value, "yes") || is_keyword(value, "no") => {
                    skips_me = is_keyword(value, "yes")
                }
                _ => return Err(SYNTAX.into()),
            }
        }
        Ok(found
            .into_iter()
            .map(Connection::id)
            .filter(|id| !skips_me || *id != me.id())
            .collect())
    }

    /// Rewrites a Redis server's reply to `INFO` or `CONFIG GET`, also inside a transaction, with
    /// the values that only the front end knows. Returns `None` if the reply for connection `id`
    /// needs no change.
    pub(super) fn amend(&self, id: u64, reply: &[u8], probe: &Probe) -> Option<Vec<u8>> {
        let asker = &self.by_id.get(&id)?.connection;
        let first = asker.first_command()?;
        if first.name != "exec" {
            return self.amend_one(asker, first, reply, probe);
        }
        let commands =
            Some(asker.queued_commands()).filter(|all| all.iter().any(Command::is_amended))?;
        let (_, mut rest) =
            read::header(reply).filter(|(count, _)| *count == commands.len() as i64)?;
        let mut amended = reply[..reply.len() - rest.len()].to_vec();
        for command in commands {
            let mut own = Vec::new();
            read::reply(&mut rest, &mut own, usize::MAX).ok()?;
            amended.extend(self.amend_one(asker, command, &own, probe).unwrap_or(own));
        }
        Some(amended)
    }

    fn amend_one(
        &self,
        asker: &Connection,
        command: &Command,
        reply: &[u8],
        probe: &Probe,
    ) -> Option<Vec<u8>> {
        let memory_max = command
            .is_amended()
            .then(|| probe.memory_max().unwrap_or(0))?;
        if command.name != "info" {
            let pair = |bytes: u64| {
                format!(
                    "$9\r\nmaxmemory\r\n${}\r\n{bytes}\r\n",
                    bytes.to_string().len()
                )
            };
            return Some(
                str::from_utf8(reply)
                    .ok()?
                    .replace(&pair(0), &pair(memory_max))
                    .into(),
            );
        }
        let text = str::from_utf8(read::string(reply)?.0)
            .ok()?
            .trim_start_matches("txt:");
        let own = |name: &str| {
            Some(match name {
                "connected_clients" => self.by_id.len() as u64,
                "blocked_clients" => self.iter().filter(|it| it.is_blocked()).count() as u64,
                "maxclients" => self.count_max as u64,
                "maxmemory" => memory_max,
                "mem_clients_normal" => self.memory as u64,
                "number_of_cached_scripts" => probe.status().scripts,
                "tcp_port" => self.address.port().into(),
                "instantaneous_ops_per_sec" => probe.rate(),
                _ => return None,
            })
        };
        Some(write::verbatim(
            &info::amend(text, probe.totals(), own),
            asker.is_resp3(),
        ))
    }

    /// Checks the invariants, and panics if one is violated. The number of connections and their
    /// memory must be within the limits, and `memory` must equal the sum over all connections. An
    /// open connection must be in the `ready` queue exactly if it waits to be served, and only
    /// once.
    pub(super) fn check(&self) {
        assert!(self.by_id.len() <= self.count_max && self.memory <= MEMORY_MAX);
        assert_eq!(
            self.memory,
            self.by_id.values().map(|entry| entry.memory).sum::<usize>()
        );
        let ready: BTreeSet<_> = self.ready.iter().collect();
        assert_eq!(ready.len(), self.ready.len());
        for (
            id,
            Entry {
                connection,
                is_ready,
                ..
            },
        ) in self.by_id.iter().map(|(id, entry)| (id, &**entry))
        {
            assert_eq!(*is_ready, ready.contains(id));
            assert!(*is_ready || !connection.has_ended());
            connection.check();
        }
    }
}

fn retain_type(connections: &mut Vec<&Connection>, name: &[u8]) -> Result<(), String> {
    match String::from_utf8_lossy(name).to_lowercase().as_str() {
        name @ ("normal" | "pubsub") => {
            connections.retain(|it| it.is_subscribed() == (name == "pubsub"))
        }
        "master" | "replica" | "slave" => connections.clear(),
        name => return Err(format!("ERR Unknown client type '{name}'")),
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::io::Read as _;

    use super::*;
    use crate::front_end::connection::tests::context;
    use crate::front_end::listener::tests::socket_pair;
    use crate::front_end::scripts::Scripts;
    use crate::front_end::sentinel::tests::sentinel;
    use crate::front_end::stream::Transferred;
    use crate::front_end::users::tests::users;

    /// Offers a connection for each of these users. Their ids begin at 1. Returns the clients too.
    fn admit(count_max: usize, users: &[Option<usize>]) -> (Connections, Vec<std::net::TcpStream>) {
        let mut connections = Connections::new(count_max, ([127, 0, 0, 1], 6379).into(), None);
        let poll = mio::Poll::new().unwrap();
        let admit = |&user| {
            let (socket, client, peer) = socket_pair();
            connections.admit(
                socket,
                (peer, 0),
                None,
                user,
                poll.registry(),
                Instant::ZERO,
            );
            client
        };
        let clients = users.iter().map(admit).collect();
        (connections, clients)
    }

    fn receive(connections: &mut Connections, id: u64, bytes: &[u8]) {
        connections.change(id, |connection| {
            connection.transferred(Transferred::Read {
                bytes,
                is_short: true,
            })
        });
    }

    fn serve_all(connections: &mut Connections) {
        let users = &users(&["a", "b"]);
        let probe = &Probe::new(None);
        let scripts = &mut Scripts::default();
        let sentinel = &sentinel();
        let mut context = context(users, sentinel, probe, scripts);
        while connections.ready() > 0 {
            connections.transfer();
            connections.serve_next(&mut context);
            connections.check();
        }
    }

    /// Drops the closed connections, and returns their ids.
    fn closed(connections: &mut Connections) -> Vec<u64> {
        connections.check();
        std::iter::from_fn(|| connections.take_closed())
            .map(|connection| connection.id())
            .collect()
    }

    fn read_to_end(mut client: &std::net::TcpStream) -> String {
        let mut text = String::new();
        client.read_to_string(&mut text).unwrap();
        text
    }

    #[test]
    fn at_the_limit_a_stranger_makes_room_and_otherwise_the_new_client_is_refused() {
        let (mut connections, clients) = admit(2, &[Some(0), None, Some(0), Some(0)]);
        assert_eq!(closed(&mut connections), [2]);
        assert_eq!(
            read_to_end(&clients[3]),
            "-ERR max number of clients reached\r\n"
        );
        let counts = connections.tally().take();
        assert_eq!(
            [
                "total_connections_received",
                "evicted_clients",
                "rejected_connections"
            ]
            .map(|it| counts.get(it)),
            [3, 1, 1]
        );
    }

    #[test]
    fn beyond_the_memory_limit_strangers_are_closed_first_and_then_the_largest_connection() {
        let (mut connections, _clients) = admit(9, &[Some(0), Some(0), None]);
        let input = vec![0; MEMORY_MAX - 200];
        for (id, len) in [(1, input.len()), (2, 100), (3, 100)] {
            receive(&mut connections, id, &input[..len]);
        }
        assert_eq!(closed(&mut connections), [0; 0]);
        receive(&mut connections, 2, &input[..1000]);
        assert_eq!(closed(&mut connections), [3, 1]);
    }

    #[test]
    fn client_kill_reaches_only_the_same_user_and_answers_before_it_closes_its_own_connection() {
        let (mut connections, clients) = admit(9, &[Some(0), Some(1), Some(0)]);
        receive(
            &mut connections,
            1,
            b"CLIENT KILL ID 2\nCLIENT KILL SKIPME no\nCLIENT ID\n",
        );
        serve_all(&mut connections);
        assert_eq!(closed(&mut connections), [3, 1]);
        assert_eq!(read_to_end(&clients[0]), ":0\r\n:2\r\n");
    }

    #[test]
    fn each_of_many_connections_gets_its_own_output_once() {
        let (mut connections, clients) = admit(99, &[Some(0); 70]);
        (1..=70).for_each(|id| {
            _ = connections.change(id, |connection| connection.fail(&id.to_string()))
        });
        serve_all(&mut connections);
        assert_eq!(closed(&mut connections).len(), 70);
        assert!(
            clients
                .iter()
                .map(read_to_end)
                .eq((1..=70).map(|id| format!("-{id}\r\n")))
        );
    }

    #[test]
    fn only_a_reply_to_info_is_amended() {
        let (mut connections, _clients) = admit(9, &[Some(0), Some(0)]);
        receive(&mut connections, 1, b"INFO\n");
        receive(&mut connections, 2, b"GET a\n");
        serve_all(&mut connections);
        let [info, value] = [1, 2].map(|id| {
            connections.amend(
                id,
                &write::bulk(b"x:1\r\nconnected_clients:1\r\n"),
                &Probe::new(None),
            )
        });
        assert_eq!(
            (info, value),
            (Some(write::bulk(b"x:1\r\nconnected_clients:2\r\n")), None)
        );
        assert_eq!(connections.awaiting_messages(0, &[2].into()), [1]);
    }
}
