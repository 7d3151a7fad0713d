//! Passes the answers and messages of the cluster to the connections.

use std::io;
use std::time::Duration;

use hovercraft_runtime::client::{Event, Obstacle, Outcome};

use super::connection::{Connection, Input, OUTPUT_MAX, Phase};
use super::link::{GIVE_UP, SESSION_EXPIRY, Sent};
use super::session::database;
use super::stream::KEPT_MAX;
use super::{FrontEnd, PROBE, PROBE_EVERY};
use crate::notice::{MAGIC, Notice};
use crate::request::{BURST_MAX, Route, Watched};
use crate::resp::{read, write};
use crate::table::Kind;

/// Time for which the first connections wait until the cluster has answered.
const START_PATIENCE: Duration = Duration::from_secs(5);

const UNKNOWN: &str =
    "ERR the outcome is unknown: an answer of the cluster is missing; read the state before you repeat a write";

impl FrontEnd {
    pub(super) fn receive(&mut self, link: usize) -> io::Result<()> {
        for completion in self.links[link].client.poll()? {
            if let Some(sent) = self.links[link].complete(completion.ticket, &completion.outcome, self.now)? {
                self.conclude(link, &sent, completion.outcome);
            }
        }
        while let Some(event) = self.links[link].client.poll_event() {
            match (event, self.links[link].client.obstacle()) {
                (Event::Message { body, .. }, _) => {
                    let notices = self.links[link].assemble(&body).unwrap_or_default();
                    self.handle_all(link, &notices);
                }
                // The servers pause. They publish nothing meanwhile, and the session outlives that.
                (Event::ContactLost { silence }, Obstacle::NoReply) if silence < GIVE_UP => {}
                (Event::ContactLost { .. }, obstacle) | (Event::SessionEnded, obstacle @ Obstacle::Key(_)) => {
                    tracing::warn!(user = self.links[link].user, "this front end has lost the cluster: {obstacle}");
                    self.lose_messages(link, &format!("{UNKNOWN} ({obstacle})"));
                }
                (Event::Missed { .. } | Event::SessionEnded, _) => self.lose_messages(link, UNKNOWN),
            }
        }
        Ok(())
    }

    /// Answers the commands that have waited too long for a cluster that is out of reach. Returns
    /// whether it has done so.
    pub(super) fn notice_loss(&mut self, link: usize) -> bool {
        let patience = if self.version.is_some() { SESSION_EXPIRY } else { START_PATIENCE };
        let Some(unsent) = self.links[link].give_up_if_lost(self.now, patience) else { return false };
        let obstacle = self.links[link].client.obstacle();
        self.answer_all(&unsent, &write::error(format!("ERR not executed: {obstacle}")));
        true
    }

    fn conclude(&mut self, link: usize, sent: &Sent, outcome: Outcome) {
        let error = match outcome {
            Outcome::Ok(reply) => match reply.strip_prefix(MAGIC) {
                Some(notices) => return self.handle_all(link, notices),
                None => "the cluster runs another service; start its nodes with `--app redis`".into(),
            },
            Outcome::ServiceError(why) => String::from_utf8_lossy(&why).into_owned(),
            Outcome::TooLarge { limit } => format!("not executed: the nodes limit a request to {limit} bytes"),
            // A long partition ends the session. The next one repeats these reads.
            Outcome::Expired if !sent.is_write => return sent.parts.iter().for_each(|(id, _)| self.done(*id, 0, b"")),
            outcome if !sent.is_write || matches!(outcome, Outcome::NotExecuted(_)) => {
                format!("not executed: {}", self.links[link].client.obstacle())
            }
            _ => {
                let error = match self.links[link].client.obstacle() {
                    Obstacle::NoReply => UNKNOWN.to_owned(),
                    obstacle => format!("{UNKNOWN} ({obstacle})"),
                };
                return sent.parts.iter().for_each(|(id, _)| self.abandon(*id, &error));
            }
        };
        self.answer_all(sent, &write::error(format!("ERR {error}")));
    }

    /// Gives the same reply to every command of a request.
    fn answer_all(&mut self, sent: &Sent, reply: &[u8]) {
        let output = reply.repeat(sent.parts.iter().map(|(_, replies)| *replies).max().unwrap_or(0));
        sent.parts.iter().for_each(|&(id, replies)| self.done(id, replies, &output[..replies * reply.len()]));
    }

    /// Closes the connections that may have missed a message. Their clients connect and subscribe
    /// again.
    fn lose_messages(&mut self, link: usize, error: &str) {
        tracing::warn!("messages of the cluster are lost; closing the connections that wait for any");
        self.links[link].pieces = None;
        let unaffected = self.links[link].without_messages();
        let waits = |it: &Connection| {
            it.user == Some(link) && ((it.phase != Phase::Idle && !unaffected.contains(&it.id)) || it.is_subscribed())
        };
        let ids: Vec<_> = self.connections.iter().filter(|it| waits(it)).map(|it| it.id).collect();
        ids.into_iter().for_each(|id| self.abandon(id, error));
    }

    fn abandon(&mut self, id: u64, error: &str) {
        self.end_script(id, b"");
        self.with(id, |_, connection| connection.fail(error));
    }

    fn handle_all(&mut self, link: usize, notices: &[u8]) {
        Notice::parse_all(notices).for_each(|(notice, payload)| self.handle(link, notice, payload));
    }

    fn handle(&mut self, link: usize, notice: Notice, payload: &[u8]) {
        let (id, exists) = match notice {
            Notice::Done { connection, answered } => return self.done(connection, answered, payload),
            Notice::Published(ids) => return ids.into_iter().for_each(|id| self.publish(id, payload)),
            Notice::Missed(id) => return self.evict(id),
            Notice::Digest => return,
            Notice::Watching(id, index, exist) => {
                self.with(id, |_, connection| watch(connection, index, exist));
                return;
            }
            Notice::Long(id) => (id, self.with(id, |_, connection| connection.mode.route = Route::Messages)),
            Notice::Blocked(id) => (id, self.with(id, |_, connection| connection.phase = Phase::Blocked)),
            Notice::Subscribed(id, counts) => (id, self.with(id, |_, connection| connection.subscriptions = counts)),
        };
        // The end of the connection may have overtaken its last command.
        if !exists {
            self.links[link].leave(id);
        }
    }

    fn publish(&mut self, id: u64, message: &[u8]) {
        self.with(id, |front_end, connection| {
            let output = &mut connection.stream.output;
            if output.len() >= OUTPUT_MAX {
                front_end.counters.evicted += 1;
                output.clear();
                connection.is_closing = true;
            } else if !connection.is_closing {
                output.extend_from_slice(&[write::push_tag(connection.mode.resp3)]);
                output.extend_from_slice(&message[1..]);
            }
        });
    }

    fn done(&mut self, id: u64, answered: usize, output: &[u8]) {
        if id == PROBE {
            return self.probed(output);
        }
        self.end_script(id, output);
        self.with(id, |front_end, connection| {
            front_end.complete(connection, answered, output);
            // The next connection then gets the same memory, which is still in the cache.
            if output.len() > KEPT_MAX {
                connection.stream.flush();
            }
        });
    }

    /// Ends the part that a connection has in flight.
    pub(super) fn complete(&self, connection: &mut Connection, answered: usize, output: &[u8]) {
        connection.phase = Phase::Idle;
        // A part that found no room gets a request of its own.
        connection.output_len = if answered == 0 { BURST_MAX } else { output.len() };
        let Some(Input::Command(first)) = connection.queue.front() else { return };
        match first.name {
            _ if answered == 0 || connection.is_closing => return,
            _ if connection.mode.route == Route::Messages && output.starts_with(b"-ERR not executed") => {
                connection.mode.route = Route::Reply;
                return;
            }
            "info" => {
                let amended = self.amend_info(output, connection.mode.resp3);
                return connection.answer(answered, amended.as_deref().unwrap_or(output));
            }
            "reset" if output.starts_with(b"+") => self.reset(connection),
            "exec" => {
                let commands = std::mem::take(&mut connection.transaction).commands.unwrap_or_default();
                let was_executed = !read::is_null(output) && output.starts_with(b"*");
                let mut selects = commands.iter().rev().filter(|command| was_executed && command.name == "select");
                let selected = selects.find_map(|command| database(command.argument(1)).ok());
                connection.mode.db = selected.unwrap_or(connection.mode.db);
            }
            // Confirmations are messages, which `CLIENT REPLY` does not switch off.
            _ if first.kind == Kind::Subscription => {
                connection.stream.output.extend_from_slice(output);
                return connection.answer(answered, b"");
            }
            _ => connection.adapt(answered, output.len()),
        }
        connection.answer(answered, output);
    }

    fn probed(&mut self, info: &[u8]) {
        let Some(version) = read::field(info, "redis_version") else {
            tracing::warn!(reply = %info.trim_ascii().escape_ascii(), "no Redis server has answered; asking again");
            self.next_probe = self.now + Duration::from_secs(1);
            let why = String::from_utf8_lossy(info.trim_ascii()).replace("-ERR not executed: ", "");
            self.refusal =
                self.version.is_none().then(|| format!("LOADING this front end has not reached its cluster: {why}"));
            return;
        };
        (self.version, self.refusal) = (Some(version.to_owned()), None);
        if let Some(limit) = self.options.memory_max {
            self.is_out_of_memory = read::field(info, "used_memory").and_then(|used| used.parse().ok()) > Some(limit);
            self.next_probe = self.now + PROBE_EVERY;
        }
    }
}

fn watch(connection: &mut Connection, index: u64, exist: Vec<bool>) {
    let Some(Input::Command(command)) = connection.queue.front() else { return };
    for (key, existed) in command.arguments().skip(1).zip(exist) {
        connection.transaction.watched.push(Watched { db: connection.mode.db, key: key.into(), index, existed });
    }
}
