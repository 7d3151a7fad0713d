//! The set of client connections: scheduling, and limits on their number and memory.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::io::Write as _;
use std::net::SocketAddr;

use hovercraft::Instant;
use mio::net::TcpStream;
use mio::{Interest, Registry, Token};

use super::connection::{Connection, Context, STALL_TIMEOUT, SYNTAX, ServeOutcome};
use super::info;
use super::outgoing::Outgoing;
use super::probe::Probe;
use super::stream::Stream;
use super::tally::Tally;
use super::tls::Certificate;
use super::transfers::{Candidate, Transfers};
use crate::resp::{Command, read, write};
use crate::table::is_keyword;

/// Same limit as in Redis.
pub(super) const CONNECTIONS_MAX: usize = 10_000;
/// Limits the buffers of all connections together. Past it we evict the largest, unauthenticated
/// ones first.
const MEMORY_MAX: usize = 256 << 20;

#[derive(Clone, Copy, Debug)]
pub(super) struct ExportRequest {
    pub(super) connection: u64,
    pub(super) user: usize,
}

#[derive(Debug)]
struct Entry {
    connection: Connection,
    is_ready: bool,
    memory: usize,
}

/// The outcome of updating a connection.
struct Updated<T> {
    result: T,
    /// Whether the connection should be queued to be served again.
    has_work: bool,
}

#[derive(Debug)]
pub(super) struct Connections {
    by_id: BTreeMap<u64, Box<Entry>>,
    /// Connections that may have work. Some may have closed since.
    ready: VecDeque<u64>,
    /// Connections with full output, to be served again at `stalled_until`.
    stalled: BTreeSet<u64>,
    stalled_until: Instant,
    closed: VecDeque<Connection>,
    exports: Vec<ExportRequest>,
    count_max: usize,
    memory: usize,
    address: SocketAddr,
    scratch: Vec<u8>,
    transfers: Option<Transfers>,
    last_id: u64,
    tally: Tally,
    certificate: Option<Certificate>,
}

impl Connections {
    pub(super) fn new(
        count_max: usize,
        address: SocketAddr,
        certificate: Option<Certificate>,
    ) -> Self {
        Self {
            by_id: BTreeMap::new(),
            ready: VecDeque::new(),
            stalled: BTreeSet::new(),
            stalled_until: Instant::default(),
            closed: VecDeque::new(),
            exports: Vec::new(),
            count_max,
            memory: 0,
            address,
            scratch: vec![0; 64 << 10],
            transfers: Transfers::new(),
            last_id: 0,
            tally: Tally::default(),
            certificate,
        }
    }

    fn iter(&self) -> impl Iterator<Item = &Connection> {
        self.by_id.values().map(|entry| &entry.connection)
    }

    /// Adds an accepted socket, or sends it an error if `refusal` is set or we're full.
    pub(super) fn admit(
        &mut self,
        mut socket: TcpStream,
        peer: SocketAddr,
        refusal: Option<&str>,
        user: Option<usize>,
        registry: &Registry,
        now: Instant,
    ) {
        // At the limit, make room by evicting an unauthenticated connection.
        if self.by_id.len() >= self.count_max {
            let unauthenticated = self.iter().find(|connection| connection.user().is_none());
            if let Some(id) = unauthenticated.map(Connection::id) {
                self.evict(id);
            }
        }

        let id = self.last_id + 1;
        let interest = Interest::READABLE | Interest::WRITABLE;
        if refusal.is_none()
            && self.by_id.len() < self.count_max
            && registry
                .register(&mut socket, Token(id as usize), interest)
                .is_ok()
            && let Ok(tls) = self
                .certificate
                .as_mut()
                .map(Certificate::accept)
                .transpose()
        {
            self.last_id = id;
            self.tally.add("total_connections_received", 1);
            let connection = Connection::new(id, Stream::new(socket, tls), peer, user, now);
            let entry = Entry {
                connection,
                is_ready: false,
                memory: 0,
            };
            self.by_id.insert(id, Box::new(entry));
        } else {
            self.tally.add("rejected_connections", 1);
            let error = refusal.unwrap_or("ERR max number of clients reached");
            _ = socket.write(&write::error(error));
        }
    }

    /// Modifies a connection, if it exists, and queues it for [`serve_next`](Self::serve_next).
    pub(super) fn modify<T>(
        &mut self,
        id: u64,
        change: impl FnOnce(&mut Connection) -> T,
    ) -> Option<T> {
        self.update(id, |entry, _| Updated {
            result: change(&mut entry.connection),
            has_work: true,
        })
    }

    /// Calls `update` with a connection and the read buffer, then enforces the memory limit.
    fn update<T>(
        &mut self,
        id: u64,
        update: impl FnOnce(&mut Entry, &mut [u8]) -> Updated<T>,
    ) -> Option<T> {
        let entry = self.by_id.get_mut(&id)?;
        let Updated { result, has_work } = update(entry, &mut self.scratch);
        if has_work && !entry.is_ready {
            entry.is_ready = true;
            self.ready.push_back(id);
        }

        entry.connection.record_stats(&mut self.tally);
        let memory = entry.connection.memory_usage();
        self.memory = self.memory + memory - entry.memory;
        entry.memory = memory;

        if entry.connection.has_ended() {
            self.close(id);
        }
        while self.memory > MEMORY_MAX
            && let Some(id) = self.eviction_victim()
        {
            self.evict(id);
        }
        Some(result)
    }

    /// Picks the connection to evict when memory is short.
    fn eviction_victim(&self) -> Option<u64> {
        let entries = self.by_id.values();
        let entry =
            entries.max_by_key(|entry| (entry.connection.user().is_none(), entry.memory))?;

        let connection = &entry.connection;
        if connection.user().is_some() {
            tracing::warn!(
                client = %connection.peer(),
                unread_replies = connection.stream().output().len(),
                waiting_commands = connection.stream().input().len(),
                "the buffers of all connections exceed {MEMORY_MAX} bytes; closing the \
                 largest"
            );
        }
        Some(connection.id())
    }

    pub(super) fn modify_all(&mut self, mut change: impl FnMut(&mut Connection)) {
        let ids: Vec<_> = self.by_id.keys().copied().collect();
        for id in ids {
            self.modify(id, &mut change);
        }
    }

    pub(super) fn wake_stalled(&mut self, now: Instant) {
        if now < self.stalled_until {
            return;
        }

        self.stalled_until = now + STALL_TIMEOUT;
        for id in std::mem::take(&mut self.stalled) {
            self.modify(id, |_| {});
        }
    }

    pub(super) fn next_deadline(&self) -> Instant {
        if self.stalled.is_empty() {
            Instant::FAR_FUTURE
        } else {
            self.stalled_until
        }
    }

    pub(super) fn tally(&mut self) -> &mut Tally {
        &mut self.tally
    }

    pub(super) fn ready_count(&self) -> usize {
        self.ready.len()
    }

    /// Batches the socket I/O of the next ready connections into one system call.
    pub(super) fn batch_io(&mut self) {
        let Some(transfers) = &mut self.transfers else {
            return;
        };
        let ready = self
            .ready
            .iter()
            .filter_map(|id| self.by_id.get(id))
            .map(|entry| &entry.connection);

        transfers.run(ready.map(|connection| Candidate {
            id: connection.id(),
            stream: connection.stream(),
            needs_commands: connection.needs_commands(),
        }));
        for (id, transferred) in transfers.results() {
            self.by_id
                .get_mut(&id)
                .expect("no connection was closed meanwhile")
                .connection
                .on_transfer(transferred);
        }
    }

    /// Serves the next ready connection, and returns the part it wants to send, if any.
    pub(super) fn serve_next(&mut self, context: &mut Context<'_>) -> Option<Outgoing> {
        let id = self.ready.pop_front()?;
        let served = self.update(id, |entry, scratch| {
            let served = entry.connection.serve(context, scratch);
            entry.connection.flush();
            entry.is_ready = false;
            let has_work = matches!(served, ServeOutcome::Yielded);
            Updated {
                result: served,
                has_work,
            }
        })?;

        match served {
            ServeOutcome::Send(user, part) => return Some(Outgoing { user, part }),
            ServeOutcome::ClientCommand(command) => {
                self.execute_client_command(id, &command, context)
            }
            ServeOutcome::Export(user) => self.exports.push(ExportRequest {
                connection: id,
                user,
            }),
            ServeOutcome::Stalled => _ = self.stalled.insert(id),
            ServeOutcome::Waiting | ServeOutcome::Yielded => {}
        }
        None
    }

    pub(super) fn take_export(&mut self) -> Option<ExportRequest> {
        self.exports.pop()
    }

    pub(super) fn publish(&mut self, id: u64, message: &[u8]) {
        if self.modify(id, |connection| connection.publish(message)) == Some(false) {
            self.tally.add("evicted_clients", 1);
        }
    }

    /// Returns the connections of `user` that may be expecting a message: subscribers, and those
    /// with a pending command unless they're in `unaffected`.
    pub(super) fn awaiting_messages(&self, user: usize, unaffected: &BTreeSet<u64>) -> Vec<u64> {
        let expects_message = |connection: &Connection| {
            (connection.is_waiting() && !unaffected.contains(&connection.id()))
                || connection.is_subscribed()
        };
        self.iter()
            .filter(|connection| connection.user() == Some(user) && expects_message(connection))
            .map(Connection::id)
            .collect()
    }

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

    /// Returns a closed connection for cleanup. Any method that changes connections may close some.
    pub(super) fn take_closed(&mut self) -> Option<Connection> {
        self.closed.pop_front()
    }

    /// Answers `CLIENT INFO`, `LIST` or `KILL`.
    fn execute_client_command(&mut self, id: u64, command: &Command, context: &Context<'_>) {
        let Some(caller) = self.by_id.get(&id).map(|entry| &entry.connection) else {
            return;
        };

        let arguments: Vec<_> = command.arguments().skip(2).collect();
        let text = |text: String| (write::verbatim(&text, caller.is_resp3()), Vec::new());
        let result = match (command.name, &arguments[..]) {
            ("client|info", _) => Ok(text(caller.describe(self.address, context))),
            ("client|list", _) => self.client_list(caller, &arguments, context).map(text),
            (_, [address]) => self
                .find_kill_targets(caller, &[b"addr", address, b"skipme", b"no"], context)
                .and_then(|victims| {
                    if victims.is_empty() {
                        Err("ERR No such client".into())
                    } else {
                        Ok((write::OK.into(), victims))
                    }
                }),
            _ => self
                .find_kill_targets(caller, &arguments, context)
                .map(|victims| (write::integer(victims.len()), victims)),
        };
        let (reply, victims) = result.unwrap_or_else(|error| (write::error(error), Vec::new()));

        for &victim in &victims {
            if victim != id {
                self.close(victim);
            }
        }
        self.modify(id, |caller| {
            caller.answer(1, &reply);
            if victims.contains(&id) {
                caller.close();
            }
        });
    }

    fn visible_to(&self, caller: &Connection) -> Vec<&Connection> {
        self.iter()
            .filter(|other| other.user() == caller.user())
            .collect()
    }

    fn client_list(
        &self,
        caller: &Connection,
        arguments: &[&[u8]],
        context: &Context<'_>,
    ) -> Result<String, String> {
        let mut matching = self.visible_to(caller);
        match arguments {
            [] => {}
            [option, name] if is_keyword(option, "type") => retain_type(&mut matching, name)?,
            [option, ids @ ..] if is_keyword(option, "id") && !ids.is_empty() => {
                let ids: Vec<_> = ids
                    .iter()
                    .map(|id| read::number(id))
                    .collect::<Option<_>>()
                    .ok_or("ERR Invalid client ID")?;
                matching.retain(|connection| ids.contains(&(connection.id() as i64)));
            }
            _ => return Err(SYNTAX.into()),
        }

        Ok(matching
            .into_iter()
            .map(|connection| connection.describe(self.address, context))
            .collect())
    }

    /// Returns the connections that match the filters of `CLIENT KILL`.
    fn find_kill_targets(
        &self,
        caller: &Connection,
        arguments: &[&[u8]],
        context: &Context<'_>,
    ) -> Result<Vec<u64>, String> {
        let mut matching = self.visible_to(caller);
        let mut skips_caller = true;

        for filter in arguments.chunks(2) {
            let &[option, value] = filter else {
                return Err(SYNTAX.into());
            };
            match &option.to_ascii_lowercase()[..] {
                b"id" => {
                    let id = read::number(value)
                        .filter(|id| *id > 0)
                        .ok_or("ERR client-id should be greater than 0")?;
                    matching.retain(|connection| connection.id() == id as u64);
                }
                b"type" => retain_type(&mut matching, value)?,
                b"addr" => {
                    matching.retain(|connection| connection.peer().to_string().as_bytes() == value)
                }
                b"laddr" => matching.retain(|_| self.address.to_string().as_bytes() == value),
                b"user" if context.users.name(caller.user()).as_bytes() == value => {}
                b"user" => {
                    return Err(format!(
                        "ERR No such user '{}'",
                        String::from_utf8_lossy(value)
                    ));
                }
                b"skipme" if is_keyword(value, "yes") || is_keyword(value, "no") => {
                    skips_caller = is_keyword(value, "yes")
                }
                _ => return Err(SYNTAX.into()),
            }
        }

        Ok(matching
            .into_iter()
            .map(Connection::id)
            .filter(|id| !skips_caller || *id != caller.id())
            .collect())
    }

    /// Patches the front end's own values into a reply to `INFO` or `CONFIG GET`, even inside a
    /// transaction. Returns `None` if there's nothing to patch.
    pub(super) fn patch_reply(&self, id: u64, reply: &[u8], probe: &Probe) -> Option<Vec<u8>> {
        let client = &self.by_id.get(&id)?.connection;
        let first = client.first_command()?;
        if first.name != "exec" {
            return self.patch_single_reply(client, first, reply, probe);
        }

        let commands = client.queued_commands();
        if !commands.iter().any(Command::needs_patching) {
            return None;
        }
        let (count, mut rest) = read::header(reply)?;
        if count != commands.len() as i64 {
            return None;
        }

        // Copy the array header, then patch the elements one by one.
        let mut amended = reply[..reply.len() - rest.len()].to_vec();
        for command in commands {
            let mut element = Vec::new();
            read::reply(&mut rest, &mut element, usize::MAX).ok()?;
            amended.extend(
                self.patch_single_reply(client, command, &element, probe)
                    .unwrap_or(element),
            );
        }
        Some(amended)
    }

    fn patch_single_reply(
        &self,
        client: &Connection,
        command: &Command,
        reply: &[u8],
        probe: &Probe,
    ) -> Option<Vec<u8>> {
        if !command.needs_patching() {
            return None;
        }

        let memory_max = probe.memory_max().unwrap_or(0);
        if command.name != "info" {
            // The server itself has no limit, so `CONFIG GET` reports 0.
            let maxmemory_entry = |bytes: u64| {
                format!(
                    "$9\r\nmaxmemory\r\n${}\r\n{bytes}\r\n",
                    bytes.to_string().len()
                )
            };
            let reply = str::from_utf8(reply).ok()?;
            return Some(
                reply
                    .replace(&maxmemory_entry(0), &maxmemory_entry(memory_max))
                    .into(),
            );
        }

        let text = str::from_utf8(read::string(reply)?.0)
            .ok()?
            .trim_start_matches("txt:");
        let local_value = |name: &str| {
            Some(match name {
                "connected_clients" => self.by_id.len() as u64,
                "blocked_clients" => self.iter().filter(|other| other.is_blocked()).count() as u64,
                "maxclients" => self.count_max as u64,
                "maxmemory" => memory_max,
                "mem_clients_normal" => self.memory as u64,
                "number_of_cached_scripts" => probe.status().scripts,
                "tcp_port" => self.address.port().into(),
                "instantaneous_ops_per_sec" => probe.command_rate(),
                _ => return None,
            })
        };
        let amended = info::patch_fields(text, probe.totals(), local_value);
        Some(write::verbatim(&amended, client.is_resp3()))
    }

    pub(super) fn check_invariants(&self) {
        assert!(self.by_id.len() <= self.count_max && self.memory <= MEMORY_MAX);
        assert_eq!(
            self.memory,
            self.by_id.values().map(|entry| entry.memory).sum::<usize>()
        );

        let ready: BTreeSet<_> = self.ready.iter().collect();
        assert_eq!(ready.len(), self.ready.len());
        for (id, entry) in &self.by_id {
            assert_eq!(entry.is_ready, ready.contains(id));
            assert!(entry.is_ready || !entry.connection.has_ended());
            entry.connection.check_invariants();
        }
    }
}

fn retain_type(connections: &mut Vec<&Connection>, name: &[u8]) -> Result<(), String> {
    match String::from_utf8_lossy(name).to_lowercase().as_str() {
        name @ ("normal" | "pubsub") => {
            connections.retain(|connection| connection.is_subscribed() == (name == "pubsub"))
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

    /// Connects a client for each user. Ids start at 1.
    fn admit(count_max: usize, users: &[Option<usize>]) -> (Connections, Vec<std::net::TcpStream>) {
        let mut connections = Connections::new(count_max, ([127, 0, 0, 1], 6379).into(), None);
        let poll = mio::Poll::new().unwrap();
        let admit = |&user| {
            let (socket, client, peer) = socket_pair();
            connections.admit(socket, peer, None, user, poll.registry(), Instant::ZERO);
            client
        };
        let clients = users.iter().map(admit).collect();
        (connections, clients)
    }

    fn receive(connections: &mut Connections, id: u64, bytes: &[u8]) {
        connections.modify(id, |connection| {
            connection.on_transfer(Transferred::Read {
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
        while connections.ready_count() > 0 {
            connections.batch_io();
            connections.serve_next(&mut context);
            connections.check_invariants();
        }
    }

    /// Drops the closed connections, and returns their ids.
    fn closed(connections: &mut Connections) -> Vec<u64> {
        connections.check_invariants();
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
    fn at_the_limit_an_unauthenticated_client_is_evicted_or_else_the_new_one_is_refused() {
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
            .map(|name| counts.get(name)),
            [3, 1, 1]
        );
    }

    #[test]
    fn over_the_memory_limit_unauthenticated_connections_close_first_and_then_the_largest() {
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
        for id in 1..=70 {
            connections.modify(id, |connection| {
                connection.close_with_error(&id.to_string())
            });
        }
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
            connections.patch_reply(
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
