//! Blocking commands. The server runs them in a transaction, where they return null instead of
//! waiting. The service runs them again whenever one of their keys changes.

use std::time::Duration;

use super::Turn;
use crate::notice::Notice;
use crate::request::Mode;
use crate::resp::{Command, read, write};
use crate::service::waiters::{BYTES_MAX, Owner, Waiter};

/// Id of the timer that serves the waiters for which an entry had no room.
const RESUME: u64 = u64::MAX;
/// Its delay, in which front ends take the replies of that entry.
const RESUME_AFTER: Duration = Duration::from_millis(50);

impl Turn<'_> {
    /// Executes a blocking command. Returns its reply, unless it waits.
    pub(super) fn block(&mut self, owner: Owner, mode: Mode, command: &Command) -> Option<Vec<u8>> {
        let reply = self.attempt(mode, command);
        let waiter = read::is_null(&reply).then(|| Waiter::new(owner, mode, command.detached())).flatten();
        let Some((mut waiter, timeout)) = waiter else { return Some(reply) };
        if command.name == "xread" {
            waiter.command = self.with_last_ids(&waiter);
        }
        let Some(id) = self.state.waiters.insert(waiter) else {
            return Some(write::error(format!(
                "ERR blocked commands exceed the limit of {BYTES_MAX} bytes; try later"
            )));
        };
        if !timeout.is_zero() {
            self.set_timer(id, timeout);
        }
        self.post(owner.0, &Notice::Blocked(owner.1), b"");
        None
    }

    fn attempt(&mut self, mode: Mode, command: &Command) -> Vec<u8> {
        self.refuse_long_reply(mode, command).unwrap_or_else(|| {
            let (at, replies) = self.run(|batch| batch.transaction(mode, std::slice::from_ref(command)));
            replies.get(at).strip_prefix(b"*1\r\n").unwrap_or(replies.get(at)).to_vec()
        })
    }

    /// Replaces each `$` of an `XREAD` by the last id that its stream has now.
    fn with_last_ids(&mut self, waiter: &Waiter) -> Command {
        let mut arguments: Vec<_> = waiter.command.arguments().map(<[u8]>::to_vec).collect();
        for (key, id) in waiter.keys().zip(&mut arguments[waiter.keys.end..]).filter(|(_, id)| *id == b"$") {
            let info = self.ask(waiter.mode.db, &[b"xinfo", b"stream", key]);
            let lines = info.split(|byte| *byte == b'\n').map(<[u8]>::trim_ascii);
            *id = lines.skip_while(|line| line != b"last-generated-id").nth(2).unwrap_or(b"0-0").to_vec();
        }
        Command::of(&arguments.iter().map(Vec::as_slice).collect::<Vec<_>>())
    }

    /// Serves the waiters of all changed keys, the oldest first. That may change further keys.
    pub(super) fn wake(&mut self) {
        while let Some((db, key)) = self.ready.pop_front() {
            let (mut last, mut known_type) = (0, None);
            while let Some((id, waiter)) = self.state.waiters.next(db, &key, last) {
                if self.is_full() {
                    self.ready.clear();
                    return self.set_timer(RESUME, RESUME_AFTER);
                }
                let waiter = waiter.clone();
                last = id;
                if known_type.get_or_insert_with(|| self.ask(db, &[b"type", &key])) == waiter.wanted_type() {
                    let reply = self.attempt(waiter.mode, &waiter.for_key(&key));
                    if !read::is_null(&reply) {
                        known_type = None;
                        self.release(id, Some(reply));
                    }
                } else if waiter.command.name == "xreadgroup" {
                    self.release(id, Some(write::error("UNBLOCKED the stream key no longer exists")));
                }
            }
        }
    }

    pub(in crate::service) fn time_out(&mut self, id: u64) {
        if id == RESUME {
            self.ready.extend(self.state.waiters.keys());
            self.wake();
        } else {
            self.release(id, None);
        }
    }

    /// Executes `CLIENT UNBLOCK`.
    pub(super) fn unblock(&mut self, owner: Owner, with_error: bool) -> Vec<u8> {
        let ids = self.state.waiters.of(owner..=owner);
        for id in &ids {
            self.release(*id, with_error.then(|| write::error("UNBLOCKED client unblocked via CLIENT UNBLOCK")));
        }
        write::integer(ids.len())
    }

    /// Ends a wait with this reply, or with that for a timeout.
    pub(super) fn release(&mut self, id: u64, reply: Option<Vec<u8>>) {
        self.context.cancel_timer(id);
        if let Some(waiter) = self.state.waiters.remove(id) {
            let reply = reply.unwrap_or_else(|| write::null_array(waiter.mode.resp3));
            self.spend(&reply);
            self.post_done(waiter.owner, 1, &reply);
        }
    }
}
