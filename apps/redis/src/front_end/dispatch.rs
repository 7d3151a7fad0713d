//! Decides for each command of a connection where it is executed.

use super::FrontEnd;
use super::connection::{Connection, Input, OUTPUT_MAX, Phase, Replying, Transaction};
use crate::request::{Job, Part, Route, comes_alone};
use crate::resp::{Command, Pipeline, write};
use crate::table::{Kind, is_keyword};

/// The next step for the first command of a connection.
pub(super) enum Step {
    Reply(Vec<u8>),
    Send(Job),
    /// The command has been answered, or will be.
    Nothing,
}

impl Step {
    pub(super) fn ok() -> Self {
        Self::Reply(write::OK.into())
    }
}

/// A step, or an error for the client.
pub(super) type Handled = Result<Step, String>;

pub(super) const NOT_AN_INTEGER: &str = "ERR value is not an integer or out of range";
pub(super) const SYNTAX: &str = "ERR syntax error";

impl FrontEnd {
    /// Executes commands until the connection has to wait. It reads only once, to be fair to the
    /// others. Returns whether there is more to do.
    pub(super) fn serve(&mut self, connection: &mut Connection) -> bool {
        let mut has_read = false;
        while connection.phase == Phase::Idle && !connection.is_closing {
            if connection.stream.output.len() >= OUTPUT_MAX {
                connection.stream.flush();
                // Otherwise the socket is full, and an event follows when it has room.
                return connection.stream.output.len() < OUTPUT_MAX;
            }
            connection.parse(self.len_max());
            match connection.queue.front().cloned() {
                Some(Input::Command(command)) => self.dispatch(connection, &command),
                Some(Input::Invalid(error)) => refuse(connection, "", &error),
                Some(Input::Fatal(error)) => connection.fail(&error),
                None if has_read || !connection.stream.is_readable => return connection.stream.is_readable,
                None => (has_read, connection.is_closing) = (true, !connection.stream.fill(&mut self.scratch)),
            }
        }
        false
    }

    fn dispatch(&mut self, connection: &mut Connection, command: &Command) {
        connection.last_command = (self.now, command.name);
        if let Err(error) = self.permit(connection, command) {
            // A web page can send commands in the body of a request. A monitor would wait for ever.
            connection.is_closing = matches!(command.name, "post" | "host:" | "monitor");
            return refuse(connection, command.name, &error);
        }
        let handled = match command.name {
            "multi" | "exec" | "discard" | "watch" => self.control_transaction(connection, command),
            "quit" | "reset" => self.execute(connection, command),
            _ if connection.transaction.commands.is_some() => self.enqueue(connection, command),
            "ping" if connection.only_listens() => Ok(Step::Reply(write::array(&[b"pong", command.argument(1)]))),
            // A client that polls for `BUSY` must not wait behind the script.
            "ping" if command.len() == 1 && self.scripts.may_become_busy() => Ok(Step::Reply(b"+PONG\r\n".into())),
            // The client would wait for ever, with a stale cache.
            "subscribe" if command.has(1, "__redis__:invalidate") => {
                Err("ERR this channel needs CLIENT TRACKING, which is not supported".into())
            }
            "config|set" => self.configure(command),
            _ if command.kind == Kind::Connection => self.execute(connection, command),
            _ => Ok(Step::Send(Job::Commands(self.gather(connection, command)))),
        };
        match handled {
            Ok(Step::Send(job)) => {
                self.scripts.begin(connection.id, &job, self.now);
                connection.phase = Phase::InFlight;
                let link = connection.user.expect("a connection needs `AUTH` before it sends anything");
                self.links[link].queue(Part {
                    connection: connection.id,
                    mode: connection.mode,
                    job,
                    output_len: connection.output_len,
                });
            }
            Ok(Step::Reply(reply)) => connection.answer(1, &reply),
            Ok(Step::Nothing) => {}
            Err(error) => connection.answer(1, &write::error(error)),
        }
    }

    /// Answers a `CONFIG SET` that concerns no server, and passes any other on.
    fn configure(&mut self, command: &Command) -> Handled {
        let sets = |name| command.len() == 4 && is_keyword(command.argument(2), name);
        if sets("busy-reply-threshold") || sets("lua-time-limit") {
            self.scripts.set_threshold(command.argument(3))
        } else if sets("appendonly") && command.has(3, "yes") {
            // `OK` would promise a file. An error would end a whole run of Redis's tests, even with
            // `--durable`.
            Ok(Step::Reply(b"+IGNORED the nodes store the data; see `durability`\r\n".into()))
        } else if self.options.memory_max.is_some()
            && command.has(2, "maxmemory-policy")
            && !command.has(3, "noeviction")
        {
            Err("ERR 'config|set' is not supported for 'maxmemory-policy': the memory limit never evicts".into())
        } else {
            Ok(Step::Send(Job::Commands(Pipeline::One(command.clone()))))
        }
    }

    /// Checks whether the connection may use the command now.
    fn permit(&self, connection: &Connection, &Command { name, kind, .. }: &Command) -> Result<(), String> {
        let grows = |name, kind| kind == Kind::Grow || (kind == Kind::Script && name != "eval_ro");
        let mut queued = connection.transaction.commands.iter().flatten();
        if connection.user.is_none() && !matches!(name, "auth" | "hello" | "quit" | "reset") {
            Err("NOAUTH Authentication required.".into())
        } else if connection.transaction.commands.is_some() && matches!(name, "save" | "shutdown") {
            Err("ERR Command not allowed inside a transaction".into())
        } else if let Kind::Refused(reason) = kind {
            Err(format!("ERR '{name}' is not supported: {reason}"))
        } else if connection.only_listens() && kind != Kind::Subscription && !matches!(name, "ping" | "quit" | "reset")
        {
            Err(format!(
                "ERR Can't execute '{name}': only (P|S)SUBSCRIBE / (P|S)UNSUBSCRIBE / PING / QUIT / RESET are allowed \
                 in this context"
            ))
        } else if self.is_out_of_memory
            && (grows(name, kind) || (name == "exec" && queued.any(|it| grows(it.name, it.kind))))
        {
            Err("OOM command not allowed when used memory > 'maxmemory'.".into())
        } else {
            self.scripts.permit(name, kind, self.now)
        }
    }

    /// Returns the waiting commands that can share a part with the first.
    fn gather(&self, connection: &Connection, first: &Command) -> Pipeline {
        let is_alone =
            |command: &Command| comes_alone(command) || command.kind == Kind::Connection || command.name == "info";
        if connection.queue.len() == 1
            || is_alone(first)
            || connection.replying == Replying::SkipOne
            || connection.mode.route != Route::Undecided
        {
            return Pipeline::One(first.clone());
        }
        let (mut commands, mut len, mut writes, mut needs_read) = (Vec::new(), 0, false, false);
        for input in connection.queue.iter().take(connection.window) {
            let Input::Command(command) = input else { break };
            len += command.bytes.len() + 4;
            writes |= command.writes();
            // Inside a write these would be sorted or refused.
            needs_read |= matches!(command.kind, Kind::Unordered | Kind::Process);
            let fits = || !(is_alone(command) || len > self.len_max() || (writes && needs_read));
            if !(commands.is_empty() || (fits() && self.permit(connection, command).is_ok())) {
                break;
            }
            commands.push(command.clone());
        }
        Pipeline::Many(commands)
    }
}

/// Refuses a command before its execution, which also fails an open transaction.
fn refuse(connection: &mut Connection, name: &str, error: &str) {
    connection.transaction.has_failed = connection.transaction.commands.is_some();
    if name == "exec" {
        connection.transaction = Transaction::default();
        return connection.answer(1, &write::error(format!("EXECABORT Transaction discarded because of: {error}")));
    }
    connection.answer(1, &write::error(error));
}
