//! Commands about other connections. They reach those of the same user at this front end.

use std::os::fd::AsRawFd as _;

use super::FrontEnd;
use super::connection::{Connection, Phase};
use super::dispatch::{Handled, NOT_AN_INTEGER, SYNTAX, Step};
use crate::request::Job;
use crate::resp::{read, write};
use crate::table::is_keyword;

impl FrontEnd {
    pub(super) fn user_name(&self, connection: &Connection) -> &str {
        connection.user.map_or("", |link| &self.links[link].user)
    }

    /// Returns the line of a connection in `CLIENT LIST`.
    pub(super) fn describe(&self, connection: &Connection) -> String {
        let Connection { id, peer, mode, stream, transaction, .. } = connection;
        let ([name, library, version], [sub, psub, ssub]) = (&connection.labels, connection.subscriptions);
        let (used, command) = connection.last_command;
        let [age, idle] = [connection.opened, used].map(|time| self.now.since(time).as_secs());
        let multi = transaction.commands.as_ref().map_or(-1, |commands| commands.len() as i64);
        let flags = [(connection.phase == Phase::Blocked, 'b'), (multi >= 0, 'x'), (connection.is_subscribed(), 'P')];
        let flag = flags.iter().find(|(is_set, _)| *is_set).map_or('N', |(_, flag)| *flag);
        // Client libraries expect all fields, also those of buffers that a front end does not have.
        format!(
            "id={id} addr={peer} laddr={} fd={} name={name} age={age} idle={idle} flags={flag} db={} sub={sub} \
             psub={psub} ssub={ssub} multi={multi} qbuf={} qbuf-free=0 argv-mem=0 multi-mem={} rbs=0 rbp=0 obl=0 \
             oll=0 omem={} tot-mem={} events=r cmd={command} user={} redir=-1 resp={} lib-name={library} \
             lib-ver={version}\n",
            self.address(),
            stream.socket.as_raw_fd(),
            mode.db,
            connection.queued + stream.input.len(),
            transaction.len,
            stream.output.len(),
            connection.memory(),
            self.user_name(connection),
            2 + u8::from(mode.resp3),
        )
    }

    /// The connections that `me` can see, including itself.
    fn visible<'a>(&'a self, me: &'a Connection) -> Vec<&'a Connection> {
        let mut all: Vec<_> = self.connections.iter().chain([me]).collect();
        all.retain(|other| other.user == me.user);
        all.sort_by_key(|connection| connection.id);
        all
    }

    pub(super) fn list(&self, me: &Connection, arguments: &[&[u8]]) -> Result<String, String> {
        let mut found = self.visible(me);
        match arguments {
            [] => {}
            [option, name] if is_keyword(option, "type") => retain_type(&mut found, name)?,
            [option, ids @ ..] if is_keyword(option, "id") && !ids.is_empty() => {
                let ids: Vec<_> =
                    ids.iter().map(|id| read::number(id)).collect::<Option<_>>().ok_or("ERR Invalid client ID")?;
                found.retain(|connection| ids.contains(&(connection.id as i64)));
            }
            _ => return Err(SYNTAX.into()),
        }
        Ok(found.into_iter().map(|connection| self.describe(connection)).collect())
    }

    pub(super) fn kill(&mut self, me: &mut Connection, arguments: &[&[u8]]) -> Result<Vec<u8>, String> {
        if let [address] = arguments {
            let count = self.kill(me, &[b"addr", address, b"skipme", b"no"])?;
            return if count == write::integer(0) { Err("ERR No such client".into()) } else { Ok(write::OK.into()) };
        }
        let (mut found, mut skips_me) = (self.visible(me), true);
        for filter in arguments.chunks(2) {
            let &[option, value] = filter else { return Err(SYNTAX.into()) };
            match &option.to_ascii_lowercase()[..] {
                b"id" => {
                    let id =
                        read::number(value).filter(|id| *id > 0).ok_or("ERR client-id should be greater than 0")?;
                    found.retain(|connection| connection.id == id as u64);
                }
                b"type" => retain_type(&mut found, value)?,
                b"addr" => found.retain(|connection| connection.peer.to_string().as_bytes() == value),
                b"laddr" => found.retain(|_| self.address().to_string().as_bytes() == value),
                b"user" if self.user_name(me).as_bytes() == value => {}
                b"user" => return Err(format!("ERR No such user '{}'", String::from_utf8_lossy(value))),
                b"skipme" if is_keyword(value, "yes") || is_keyword(value, "no") => skips_me = is_keyword(value, "yes"),
                _ => return Err(SYNTAX.into()),
            }
        }
        let ids: Vec<_> = found.iter().map(|connection| connection.id).filter(|id| !skips_me || *id != me.id).collect();
        ids.iter().for_each(|id| self.close(*id));
        me.is_closing = ids.contains(&me.id);
        Ok(write::integer(ids.len()))
    }

    pub(super) fn unblock(arguments: &[&[u8]]) -> Handled {
        let with_error = match arguments[1..] {
            [] => false,
            [reason] if is_keyword(reason, "error") || is_keyword(reason, "timeout") => is_keyword(reason, "error"),
            _ => return Err("ERR CLIENT UNBLOCK reason should be TIMEOUT or ERROR".into()),
        };
        Ok(Step::Send(Job::Unblock {
            connection: read::number(arguments[0]).ok_or(NOT_AN_INTEGER)? as u64,
            with_error,
        }))
    }

    /// Replaces the fields of a server's `INFO` that concern the front end.
    pub(super) fn amend_info(&self, reply: &[u8], resp3: bool) -> Option<Vec<u8>> {
        let text = str::from_utf8(read::string(reply)?.0).ok()?.trim_start_matches("txt:");
        let amend = |line: &str| {
            let name = line.split(':').next().unwrap_or_default();
            let value = match name {
                "connected_clients" => self.connections.len() as u64,
                "blocked_clients" => self.connections.iter().filter(|it| it.phase == Phase::Blocked).count() as u64,
                "maxclients" => self.connections_max as u64,
                "maxmemory" => self.options.memory_max.unwrap_or(0),
                "mem_clients_normal" => self.memory as u64,
                "tcp_port" => self.address().port().into(),
                "total_connections_received" => self.counters.accepted,
                "rejected_connections" => self.counters.rejected,
                "evicted_clients" => self.counters.evicted,
                _ => return format!("{line}\r\n"),
            };
            format!("{name}:{value}\r\n")
        };
        Some(write::verbatim(&text.lines().map(amend).collect::<String>(), resp3))
    }
}

fn retain_type(connections: &mut Vec<&Connection>, name: &[u8]) -> Result<(), String> {
    match String::from_utf8_lossy(name).to_lowercase().as_str() {
        name @ ("normal" | "pubsub") => connections.retain(|it| it.is_subscribed() == (name == "pubsub")),
        "master" | "replica" | "slave" => connections.clear(),
        name => return Err(format!("ERR Unknown client type '{name}'")),
    }
    Ok(())
}
