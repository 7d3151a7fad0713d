//! Executes the steps of an import, and keeps clients from writing meanwhile. The module `import`
//! explains the design.

use hovercraft_core::service::{Reply, decode, encode, stop_node};

use super::{Turn, micros};
use crate::moving::step::{Position, Step};
use crate::request::{BURST_MAX, DATABASES, Job, Part};
use crate::resp::{Pipeline, read, write};
use crate::server::{Batch, Replies};
use crate::service::MALFORMED;
use crate::service::expiries::Expiries;
use crate::service::import::{NOT_OPERATOR, REPLACED, Replicated, Staged};

const READ_ONLY: &str = "READONLY You can't write while `hovercraft redis import` has not finished.";
const HAS_DATA: &str = "the cluster has data, and an import needs an empty one; FLUSHALL and FUNCTION FLUSH empty it";
const HAS_COPY: &str = "the cluster has the data of an unfinished `import --follow`; `import --abort` discards it";
const OUT_OF_ORDER: &str = "a part of the import is missing; run it again";

/// The reason why a step has not succeeded.
enum Stop {
    /// The step has had no effect.
    Refused(&'static str),
    /// The copy differs from its source.
    Broken(String),
}

impl Turn<'_> {
    /// Executes a request of an importer, and writes its reply.
    pub(in crate::service) fn import(mut self, request: &[u8], reply: &mut Reply) {
        if !self.context.is_operator() {
            return reply.refuse(NOT_OPERATOR);
        }
        let Ok((_, token, step)) = decode::<(u8, u64, Step)>(request) else { return reply.refuse(MALFORMED) };
        match self.step(token, step) {
            Ok(()) => {
                self.reply_room = BURST_MAX;
                self.done(0, 1, &encode(&self.state.import.position()));
                reply.write(&self.finish());
            }
            Err(Stop::Refused(reason)) => reply.refuse(reason),
            Err(Stop::Broken(why)) => {
                self.discard_import();
                self.finish();
                reply.fail(&format!("{why}; the cluster has discarded its copy"));
            }
        }
    }

    fn step(&mut self, token: u64, step: Step) -> Result<(), Stop> {
        let (client, import) = (self.context.client(), &mut self.state.import);
        if matches!(step, Step::Upload { .. } | Step::Load(_) | Step::Stream { .. }) {
            import.admit(token, client).map_err(Stop::Refused)?;
        }
        match step {
            Step::Resume if !import.has_begun_with(token) => return Err(Stop::Refused(REPLACED)),
            Step::Begin { .. } | Step::Resume => {
                let has_copy = import.position().is_some();
                if has_copy && matches!(step, Step::Begin { follows: false }) {
                    return Err(Stop::Refused(HAS_COPY));
                } else if !has_copy && self.has_data() {
                    return Err(Stop::Refused(HAS_DATA));
                }
                self.state.import.begin(token, client);
            }
            Step::Upload { offset: 0, bytes } => {
                *import.staged_mut() = Staged::default();
                import.staged_mut().append(&bytes);
            }
            Step::Upload { offset, bytes } if offset == import.staged().len() => import.staged_mut().append(&bytes),
            Step::Load(position) if import.staged().len() > 0 => self.load(position),
            Step::Stream { bytes, end } if import.is_next(bytes.len(), &end) => {
                let commands = import.feed(&bytes, &end, micros(&self.context)).map_err(Stop::Broken)?;
                self.replicate(&commands).map_err(Stop::Broken)?;
                self.advance_clock(end.micros);
                self.expire();
                self.wake();
            }
            Step::Upload { .. } | Step::Load(_) | Step::Stream { .. } => return Err(Stop::Refused(OUT_OF_ORDER)),
            Step::Finish if import.position().is_some() => {
                import.end();
                self.wake_all();
            }
            Step::Finish => return Err(Stop::Refused("the cluster has no data of an unfinished `import --follow`")),
            Step::Abort if import.is_running() => self.discard_import(),
            Step::Abort => return Err(Stop::Refused("the cluster has no unfinished import")),
        }
        Ok(())
    }

    /// Executes commands outside of a write, where the module does not make them read all keys. The
    /// caller must use only results that are equal on all replicas.
    fn inspect<T>(&mut self, fill: impl FnOnce(&mut Batch) -> T) -> (T, Replies) {
        let mut batch = Batch::new(self.state.micros, 0, false);
        let positions = fill(&mut batch);
        // The number of these batches differs between replicas, so it must not change later seeds.
        self.server.send(batch);
        (positions, self.receive())
    }

    fn has_data(&mut self) -> bool {
        let ((functions, keys), replies) = self.inspect(|batch| {
            let functions = batch.push(&[b"function", b"list"]);
            // `DBSIZE` would count the expired keys that this server has not removed yet.
            let any_key = |db| {
                batch.select(db);
                batch.push(&[b"randomkey"])
            };
            (functions, (0..DATABASES).map(any_key).collect::<Vec<_>>())
        });
        replies.get(functions) != b"*0\r\n" || keys.into_iter().any(|at| !read::is_null(replies.get(at)))
    }

    fn load(&mut self, position: Option<Position>) {
        let file = self.state.import.load(position);
        self.advance_clock(0);
        if let Err(error) = self.server.restore(&mut file.reader(), self.state.setup()) {
            stop_node(&format!("it cannot load the imported file, which has passed its trial: {error}"));
        }
        self.state.changes.forget(self.context.index());
        self.state.expiries = Expiries::default();
        if self.state.settings.notifies_expiry() {
            (0..DATABASES).for_each(|db| self.find_expiries(db));
        }
        self.wake_all();
    }

    /// Notes when the keys of a database expire.
    fn find_expiries(&mut self, db: u8) {
        // A page may have long keys, and replicas must not drop different pages.
        let (room, mut cursor) = (std::mem::replace(&mut self.room, usize::MAX), b"0".to_vec());
        loop {
            let (at, page) = self.inspect(|batch| {
                batch.select(db);
                batch.push(&[b"scan", &cursor, b"count", b"1000"])
            });
            let (next, keys) = read::header(page.get(at)).and_then(|(_, rest)| read::string(rest)).unzip();
            let keys: Vec<_> = read::strings(keys.unwrap_or_default()).collect();
            let (positions, times) = self.inspect(|batch| {
                batch.select(db);
                keys.iter().map(|key| batch.push(&[b"pexpiretime", key])).collect::<Vec<_>>()
            });
            for (key, at) in keys.into_iter().zip(positions) {
                let millis = read::header(times.get(at)).and_then(|(millis, _)| u64::try_from(millis).ok());
                // A key still exists during its last millisecond.
                self.state.expiries.set((db, key.into()), millis.map(|millis| (millis + 1).saturating_mul(1000)));
            }
            match next {
                None | Some(b"0") => break,
                Some(next) => cursor = next.to_vec(),
            }
        }
        self.room = room;
    }

    /// Executes writes of the source. The error names the first that has failed.
    fn replicate(&mut self, mut commands: &[Replicated]) -> Result<(), String> {
        // The source has executed these writes, so none may be undone for the length of its reply.
        let room = std::mem::replace(&mut self.room, usize::MAX);
        let mut result = Ok(());
        while let (Some(first), Ok(())) = (commands.first(), &result) {
            self.advance_clock(first.micros());
            let count = 1 + commands[1..].iter().take_while(|it| it.micros() <= self.state.micros).count();
            let (positions, replies) = self.run(|batch| {
                let push = |command: &Replicated| {
                    batch.select(command.db());
                    batch.push(&command.arguments())
                };
                commands[..count].iter().map(push).collect::<Vec<_>>()
            });
            result = commands.iter().zip(positions).try_for_each(|(command, at)| match replies.get(at) {
                [b'-', error @ ..] => {
                    let (name, error) = (command.arguments()[0].escape_ascii(), String::from_utf8_lossy(error));
                    Err(format!("`{name}` of the source has failed in the cluster: {:.200}", error.trim_end()))
                }
                _ => Ok(()),
            });
            commands = &commands[count..];
        }
        self.room = room;
        result
    }

    /// Sets the time of the next batches. A copy advances to this time of its source.
    fn advance_clock(&mut self, source_micros: u64) {
        self.state.import.advance(source_micros);
        self.state.micros = self.state.import.clock(micros(&self.context));
    }

    fn wake_all(&mut self) {
        self.advance_clock(0);
        self.ready.extend(self.state.waiters.keys());
        self.wake();
    }

    fn discard_import(&mut self) {
        self.run(|batch| [batch.push(&[b"flushall"]), batch.push(&[b"function", b"flush"])]);
        self.state.import.end();
    }

    /// Answers and removes the parts that begin with a write which an import forbids. Other parts
    /// end before such a write, and the front end sends their remaining commands again.
    pub(in crate::service) fn refuse_during_import(&mut self, parts: &mut Vec<Part>) {
        parts.retain_mut(|part| {
            let (commands, import) = (part.job.commands(), &self.state.import);
            let Some(allowed) = commands.iter().position(|command| import.forbids(command)) else { return true };
            if matches!(part.job, Job::Transaction(..)) {
                let error = write::error(format!("EXECABORT Transaction discarded because of: {READ_ONLY}"));
                self.done(part.connection, 1, &error);
                false
            } else if allowed == 0 {
                let count = commands.iter().take_while(|command| import.forbids(command)).count();
                self.done(part.connection, count, &write::error(READ_ONLY).repeat(count));
                false
            } else {
                part.job = Job::Commands(Pipeline::Many(commands[..allowed].to_vec()));
                true
            }
        });
    }
}
