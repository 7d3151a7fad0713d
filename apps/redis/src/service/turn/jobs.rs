//! Writes that need several round trips to the server.

use std::ops::RangeInclusive;

use super::Turn;
use crate::notice::Notice;
use crate::request::{Job, LEN_MAX, Mode, Part, Watched};
use crate::resp::{Command, write};
use crate::service::plan::Plan;
use crate::service::reply_size;
use crate::service::settings::Settings;
use crate::service::waiters::Owner;
use crate::table::Kind;

impl Turn<'_> {
    /// Executes the parts of a request that is not plain. Consecutive plain parts still share a
    /// batch.
    pub(in crate::service) fn execute(&mut self, mut parts: &[Part]) {
        self.state.note_lengths(parts);
        let step_max = if self.state.may_overflow(parts) { 0 } else { usize::MAX };
        while let Some(first) = parts.first() {
            if self.is_full() && !first.job.commands().is_empty() {
                self.done(first.connection, 0, b"");
                parts = &parts[1..];
                continue;
            }
            let plain = parts.iter().take(step_max).take_while(|part| self.state.is_plain_job(&part.job)).count();
            if plain == 0 {
                self.execute_part(first, step_max);
                self.wake();
            } else {
                let mut batch = self.batch();
                let plan = Plan::new(&parts[..plain], &mut batch);
                self.send(batch);
                self.complete(&plan);
            }
            parts = &parts[plain.max(1)..];
        }
    }

    /// Whether the next reply might not fit. The front end sends the remaining commands again.
    pub(super) fn is_full(&self) -> bool {
        self.room < LEN_MAX + LEN_MAX / 2
    }

    /// `step_max` is the number of plain commands that may share a batch.
    fn execute_part(&mut self, &Part { connection, mode, ref job, .. }: &Part, step_max: usize) {
        let owner = (self.client(), connection);
        let output = match (job, job.commands()) {
            (Job::Transaction(commands, watched), _) => self.transact(mode, commands, watched),
            (&Job::Unblock { connection, with_error }, _) => self.unblock((owner.0, connection), with_error),
            (Job::Leave, _) => {
                self.leave(owner..=owner);
                return self.post_done(owner, 1, b"+RESET\r\n");
            }
            (_, [command]) if command.kind == Kind::Subscription => return self.subscribe(owner, mode, command),
            (_, [command]) if command.kind == Kind::Setting => self.configure(command),
            (_, [command]) if command.kind == Kind::Blocking => match self.block(owner, mode, command) {
                Some(reply) => reply,
                None => return,
            },
            (_, commands) => return self.execute_commands(connection, mode, commands, step_max),
        };
        self.spend(&output);
        self.done(connection, 1, &output);
    }

    fn execute_commands(&mut self, connection: u64, mode: Mode, all: &[Command], step_max: usize) {
        let (mut commands, mut output) = (all, Vec::new());
        while let Some(first) = commands.first().filter(|_| !self.is_full()) {
            let plain =
                commands.iter().take(step_max).take_while(|command| self.state.is_plain_command(command)).count();
            let mut now = &commands[..plain.max(1)];
            self.load_scripts(now);
            output.extend(self.refuse_long_reply(mode, first).unwrap_or_else(|| {
                let (positions, replies) = self.run(|batch| batch.commands(mode, now));
                let positions = replies.answered(positions);
                now = &now[..positions.len()];
                let output = replies.join(positions);
                self.spend(output);
                output.to_vec()
            }));
            self.track_scripts(now);
            self.wake();
            commands = &commands[now.len()..];
        }
        self.done(connection, all.len() - commands.len(), &output);
    }

    /// Returns an error for the client if the reply to the command would not fit.
    pub(super) fn refuse_long_reply(&mut self, mode: Mode, command: &Command) -> Option<Vec<u8>> {
        let probes = reply_size::probes(command);
        if probes.is_empty() {
            return None;
        }
        let (positions, replies) = self.run(|batch| batch.commands(mode, &probes));
        // The command gets the seed of its probes.
        self.batches -= 1;
        let fits = positions.into_iter().all(|at| replies.len_of(at).is_some_and(|len| len <= LEN_MAX));
        (!fits).then(|| {
            write::error(format!(
                "ERR not executed: the reply would be longer than {LEN_MAX} bytes; request less at a time"
            ))
        })
    }

    fn transact(&mut self, mode: Mode, commands: &[Command], watched: &[Watched]) -> Vec<u8> {
        let exist = self.ask_each(b"exists", watched.iter().map(|watched| (watched.db, &*watched.key)));
        if watched.iter().zip(exist).any(|(watched, count)| watched.existed != (count == 1))
            || self.state.changes.affect(watched)
        {
            return write::null_array(mode.resp3);
        }
        if let Some(error) = commands.iter().find_map(|command| self.refuse_long_reply(mode, command)) {
            return error;
        }
        self.load_scripts(commands);
        let (at, replies) = self.run(|batch| batch.transaction(mode, commands));
        if replies.get(at).starts_with(b"*") {
            self.track_scripts(commands);
        }
        replies.get(at).to_vec()
    }

    /// Adds new scripts to the cache before they run. Newer servers would evict those that `EVAL`
    /// adds, in an order that no snapshot contains.
    fn load_scripts(&mut self, commands: &[Command]) {
        for command in commands {
            if let Some(script) = self.state.new_script(command)
                && self.ask(0, &[b"script", b"load", script]).starts_with(b"$")
            {
                self.state.scripts.insert(script.into());
            }
        }
    }

    /// Repeats an executed `SCRIPT FLUSH`, and loads the scripts that came behind it.
    fn track_scripts(&mut self, commands: &[Command]) {
        for (at, command) in commands.iter().enumerate().rev() {
            if command.name == "script|flush" && self.repeat(command) == write::OK {
                self.state.scripts.clear();
                return self.load_scripts(&commands[at..]);
            }
        }
    }

    fn repeat(&mut self, command: &Command) -> Vec<u8> {
        self.ask(0, &command.arguments().collect::<Vec<_>>())
    }

    fn configure(&mut self, command: &Command) -> Vec<u8> {
        Settings::requested(command).map_or_else(write::error, |changes| {
            let reply = self.repeat(command);
            if reply == write::OK {
                self.state.settings.adopt(changes);
            }
            if !self.state.settings.notifies_expiry() {
                (self.state.expiries, self.expiring) = Default::default();
            }
            reply
        })
    }

    /// The confirmation is a message, so that it keeps its order with those of the channel.
    fn subscribe(&mut self, owner: Owner, mode: Mode, command: &Command) {
        let mut batch = self.batch();
        let output = self.state.subscriptions.execute(owner, command, mode.resp3, &mut batch);
        self.send(batch);
        self.receive();
        self.post(owner.0, &Notice::Subscribed(owner.1, self.state.subscriptions.counts(owner)), b"");
        self.post_done(owner, 1, &output);
    }

    /// Ends the waits and subscriptions of connections.
    pub(in crate::service) fn leave(&mut self, owners: RangeInclusive<Owner>) {
        self.state.uploads.remove(&owners);
        for id in self.state.waiters.of(owners.clone()) {
            self.release(id, None);
        }
        let mut batch = self.batch();
        self.state.subscriptions.remove(owners, &mut batch);
        self.send(batch);
        self.receive();
    }
}
