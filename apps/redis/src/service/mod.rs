//! The replicated service: a Redis server, plus the state that it would keep per connection.
//!
//! A request is *plain* if all of its commands can be sent to the server without waiting for a
//! reply. A plain request runs as a single batch, and many of them can be in flight at once. Other
//! requests need several round trips, because they block, wake a client, check watched keys or
//! change settings.
//!
//! Whether a request is plain depends on the service's state, but plain requests never change that
//! part of the state. All replicas therefore classify a request the same way, no matter how many
//! batches each has in flight.

mod changes;
mod expiries;
mod front_ends;
mod import;
mod lengths;
mod plan;
mod reply_size;
mod scripts;
mod settings;
mod state;
mod subscriptions;
#[cfg(test)]
mod tests;
mod turn;
mod uploads;
mod waiters;
mod wake_ups;

use std::cell::RefCell;
use std::collections::VecDeque;
use std::hash::{BuildHasher as _, RandomState};
use std::io::{self, Read, Write};
use std::sync::Arc;

use bytes::Bytes;
use hovercraft::config::ClusterConfig;
use hovercraft::service::{BoxError, Reply, SnapshotView, StateMachine, decode, encode};
use hovercraft::{Class, ClientId, Context, QueryContext, SessionEnd};
use hovercraft_config::keys::KeyError;

use crate::moving::step::{CHECK, STEP};
use crate::request::{BURST_MAX, OVERHEAD_MAX, PIECE, Request};
use crate::server::{Batch, Dump, Server};
use plan::Plan;
use state::{State, StateV2, StateV3};
use turn::Turn;

/// Starts a snapshot, followed by the lengths of the [`State`] and of an import's staged file,
/// their contents, and the RDB file.
const FORMAT: [u8; 8] = *b"redis/4\n";
const FORMAT_V3: [u8; 8] = *b"redis/3\n";
const FORMAT_V2: [u8; 8] = *b"redis/2\n";

// The first byte of an encoded `Request` is its `is_write`.
const READ: u8 = 0;
const WRITE: u8 = 1;

const MALFORMED: &str =
    "this service takes requests only from `hovercraft redis` of the same version";
const NOT_STARTED: &str = "`Redis::start` comes before any other call";

/// A replicated service that executes commands on a Redis server process.
///
/// Call [`start`](Self::start) before passing it to a node.
#[derive(Debug, Default)]
pub struct Redis {
    server: Option<RefCell<Server>>,
    /// Plain requests that are awaiting their replies, oldest first.
    in_flight: RefCell<VecDeque<Plan>>,
    state: State,
    /// A random id, so that front ends can tell which node's counters they've read.
    node: u64,
}

/// Why [`Redis::start`] failed.
#[derive(Debug, thiserror::Error)]
pub enum StartError {
    /// The cluster's key can't be loaded.
    #[error("{0}")]
    Key(KeyError),
    /// No suitable server starts.
    #[error("{0}")]
    Server(io::Error),
}

impl Redis {
    /// Starts `redis-server` or `valkey-server` from `PATH`.
    ///
    /// # Errors
    /// Fails if the key can't be loaded or no suitable server starts. The message says what to do.
    pub fn start(&mut self, config: &ClusterConfig) -> Result<(), StartError> {
        // Without padding, glibc makes a system call for every page by which the log grows a
        // thread's heap. Each heap also retains this much freed memory.
        #[cfg(target_env = "gnu")]
        // SAFETY: the call only changes an allocator setting, under its lock.
        unsafe {
            libc::mallopt(libc::M_TOP_PAD, 4 << 20)
        };
        self.node = RandomState::new().hash_one(0);

        // A secret seed keeps clients from crafting colliding keys.
        let keys = config.key_source().load().map_err(StartError::Key)?;
        let key = keys.map(|keys| keys.digest_key()).unwrap_or_default();
        let seed = r2p2::digest_of(&key, [u64::MAX; 3], b"redis hash tables").0;
        let server = Server::start(seed).map_err(StartError::Server)?;
        self.server = Some(server.into());
        Ok(())
    }

    fn server(&self) -> &RefCell<Server> {
        self.server.as_ref().expect(NOT_STARTED)
    }

    fn send(&self, context: &QueryContext, request: &Request) -> Plan {
        let micros = self
            .state
            .import
            .server_time(turn::wall_clock_micros(context));
        let class = if request.is_write {
            Class::Write
        } else {
            Class::Read
        };
        let mut batch = Batch::new(micros, context.seed(), class);
        let plan = Plan::new(&request.parts, &self.state.scripts, &mut batch);
        self.server().borrow_mut().send(batch);
        plan
    }

    fn apply_piece(&mut self, piece: &[u8], context: &mut Context<'_>, reply: &mut Reply) {
        match self.state.uploads.add(context.client(), piece) {
            Ok(None) => {}
            Ok(Some(whole)) if whole.first() == Some(&WRITE) => {
                self.apply(&whole.0.into(), context, reply);
            }
            Ok(Some(_)) => reply.refuse(MALFORMED),
            Err(error) => reply.refuse(error),
        }
    }

    fn start_turn<'a>(&'a mut self, context: &'a mut Context<'_>) -> Turn<'a> {
        Turn::new(
            self.server.as_mut().expect(NOT_STARTED).get_mut(),
            &mut self.state,
            context.with_events(),
        )
    }
}

impl StateMachine for Redis {
    const IN_FLIGHT_MAX: usize = 64;

    /// A request carries a batch of commands, so it can't be named after one of them.
    const OPERATIONS: &'static [(u8, &'static str)] = &[
        (READ, "read"),
        (WRITE, "write"),
        (PIECE, "piece"),
        (STEP, "import"),
        (CHECK, "check_import"),
    ];

    /// An unknown first byte counts as a write, so that its rejection is cached like any other
    /// reply.
    fn classify(request: &[u8]) -> Class {
        if matches!(request, [READ | CHECK, ..]) {
            Class::Read
        } else {
            Class::Write
        }
    }

    fn engine(&self) -> String {
        self.server
            .as_ref()
            .map(|server| server.borrow().engine().to_owned())
            .unwrap_or_default()
    }

    /// Sends a plain request to the server ahead of its turn. Returns false for any other.
    fn begin(&mut self, request: &Bytes, context: &QueryContext, class: Class) -> bool {
        if class == Class::Write && self.state.import.is_running() {
            return false;
        }
        let Some(request) = Request::parse(request, context.is_operator()) else {
            return false;
        };
        if !self.state.is_plain(&request) {
            return false;
        }

        let plan = self.send(context, &request);
        self.in_flight.get_mut().push_back(plan);
        if request.is_write {
            self.state.touch_scripts(&request.parts);
        }
        true
    }

    fn apply(&mut self, request: &Bytes, context: &mut Context<'_>, reply: &mut Reply) {
        if request.first() == Some(&STEP) {
            self.start_turn(context).import(request, reply);
            return;
        }
        if let [PIECE, piece @ ..] = &request[..] {
            self.apply_piece(piece, context, reply);
            return;
        }

        if self.in_flight.get_mut().is_empty() {
            self.begin(request, context, Class::Write);
        }
        let plan = self.in_flight.get_mut().pop_front();

        let is_operator = context.is_operator();
        let mut turn = self.start_turn(context);
        turn.reply_budget = reply
            .remaining()
            .saturating_sub(OVERHEAD_MAX)
            .min(BURST_MAX);

        if let Some(plan) = plan {
            turn.complete(&plan);
        } else if let Some(mut request) = Request::parse(request, is_operator) {
            turn.refuse_during_import(&mut request.parts);
            turn.execute(&request);
        } else {
            reply.refuse(MALFORMED);
            return;
        }
        reply.write(&turn.finish());
    }

    fn query(&self, request: &Bytes, context: &QueryContext, reply: &mut Reply) {
        if request.first() == Some(&CHECK) {
            self.state.import.answer_check(context, request, reply);
            return;
        }

        let pipelined = self.in_flight.borrow_mut().pop_front();
        let plan = pipelined.or_else(|| {
            let request = Request::parse(request, context.is_operator())?;
            Some(self.send(context, &request))
        });
        let Some(plan) = plan else {
            reply.refuse(MALFORMED);
            return;
        };

        let budget = reply.remaining().saturating_sub(OVERHEAD_MAX);
        match self.server().borrow_mut().receive(budget) {
            Ok(replies) => plan.answer_reads(
                self.state.status(context.index()),
                self.node,
                &replies,
                budget,
                reply,
            ),
            Err(error) => reply.fail(&format!(
                "the Redis server ended twice during this read: {error}"
            )),
        }
    }

    fn timer(&mut self, id: u64, context: &mut Context<'_>) {
        let mut turn = self.start_turn(context);
        turn.on_timer(id);
        turn.finish();
    }

    fn session_closed(&mut self, client: ClientId, _: SessionEnd, context: &mut Context<'_>) {
        let mut turn = self.start_turn(context);
        turn.end_session(client);
        turn.finish();
    }

    fn snapshot(&self) -> Vec<u8> {
        let mut bytes = Vec::new();
        self.view()
            .write(&mut bytes)
            .expect("the Redis server writes its data");
        bytes
    }

    fn restore(&mut self, mut snapshot: &[u8]) -> Result<(), BoxError> {
        self.restore_from(&mut snapshot)
    }

    fn view(&self) -> Box<dyn SnapshotView> {
        let dump = self
            .server()
            .borrow_mut()
            .save(Batch::new(self.state.micros, 0, Class::Read));
        Box::new(View {
            state: self.state.clone(),
            dump,
        })
    }

    fn restore_from(&mut self, reader: &mut dyn Read) -> Result<(), BoxError> {
        let header = Header::read(reader)?;
        let mut state = Vec::new();
        reader.take(header.state_len).read_to_end(&mut state)?;
        self.state = match header.format {
            FORMAT_V2 => decode::<StateV2>(&state)?.upgrade(),
            FORMAT_V3 => decode::<StateV3>(&state)?.upgrade(),
            _ => decode(&state)?,
        };
        self.state.import.staged_mut().restore(reader)?;

        self.in_flight.get_mut().clear();
        self.server()
            .borrow_mut()
            .restore(reader, self.state.setup_batch())?;
        Ok(())
    }
}

struct Header {
    format: [u8; 8],
    state_len: u64,
    staged_len: u64,
}

impl Header {
    fn read(reader: &mut dyn Read) -> io::Result<Self> {
        let mut fields = [[0; 8]; 3];
        reader.read_exact(fields.as_flattened_mut())?;
        let [
            format @ (FORMAT | FORMAT_V3 | FORMAT_V2),
            state_len,
            staged_len,
        ] = fields
        else {
            return Err(io::Error::other(
                "the snapshot was written by another service, or by another version of this one",
            ));
        };

        Ok(Self {
            format,
            state_len: u64::from_be_bytes(state_len),
            staged_len: u64::from_be_bytes(staged_len),
        })
    }
}

pub(crate) fn skip_to_rdb(reader: &mut dyn Read) -> io::Result<()> {
    let header = Header::read(reader)?;
    for len in [header.state_len, header.staged_len] {
        io::copy(&mut reader.take(len), &mut io::sink())?;
    }
    Ok(())
}

struct View {
    state: State,
    dump: io::Result<Arc<Dump>>,
}

impl SnapshotView for View {
    fn write(self: Box<Self>, writer: &mut dyn Write) -> io::Result<()> {
        let state = encode(&self.state);
        let staged = self.state.import.staged();
        let header = [
            FORMAT,
            (state.len() as u64).to_be_bytes(),
            staged.len().to_be_bytes(),
        ];

        writer.write_all(header.as_flattened())?;
        writer.write_all(&state)?;
        io::copy(&mut staged.reader(), writer)?;
        self.dump?.copy_to(writer)
    }
}
