//! The replicated service: a Redis server, and the client state that a server normally keeps with
//! its connections.
//!
//! A request is *plain* if the service can send all its commands before it has seen a reply. A
//! plain request is one batch, and many batches are in flight. Other requests take several round
//! trips: they block, wake a client, check watched keys or change settings. Only these requests
//! change the state that decides whether a request is plain. So all replicas decide alike, however
//! far they look ahead.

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

use crate::moving::step::{CHECK, STEP};
use crate::request::{BURST_MAX, OVERHEAD_MAX, PIECE, Request};
use crate::server::{Batch, Dump, Server};
use plan::Plan;
use state::{State, StateV2};
use turn::Turn;

/// Magic bytes at the start of a snapshot. They are followed by the length of the [`State`], and
/// the length of the file uploaded so far by an import. After that come the state, the uploaded
/// file, and an RDB file with the Redis data.
const FORMAT: [u8; 8] = *b"redis/3\n";
/// First bytes of a snapshot with a [`StateV2`].
const FORMAT_V2: [u8; 8] = *b"redis/2\n";

const MALFORMED: &str =
    "this service takes requests only from `hovercraft redis` of the same version";
const STARTED: &str = "`Redis::start` comes before any other call";

/// A replicated service that executes commands on a Redis server process. Call
/// [`start`](Self::start) before passing the service to a node.
#[derive(Debug, Default)]
pub struct Redis {
    server: Option<RefCell<Server>>,
    /// The requests whose commands have been sent to the Redis server as one batch, and whose
    /// replies are still pending. The oldest is first.
    in_flight: RefCell<VecDeque<Plan>>,
    state: State,
    /// Random id of this node. The proxies for Redis clients (front ends) use it to tell which
    /// node's Redis server a set of counters comes from.
    node: u64,
}

impl Redis {
    /// Starts the server process: `redis-server` or `valkey-server` from `PATH`.
    ///
    /// # Errors
    /// Why no server runs, and what to install.
    pub fn start(&mut self, config: &ClusterConfig) -> Result<(), String> {
        // While the log grows, glibc would extend the heap of a thread with a system call for each
        // page. Each heap also keeps this much of its freed memory.
        #[cfg(target_env = "gnu")]
        // SAFETY: the call only changes a setting of the allocator, under its lock.
        unsafe {
            libc::mallopt(libc::M_TOP_PAD, 4 << 20)
        };
        self.node = RandomState::new().hash_one(0);
        // With a secret seed, no client can construct keys that collide.
        let keys = config
            .key_source()
            .load()
            .map_err(|error| error.to_string())?;
        let key = keys.map(|keys| keys.digest_key()).unwrap_or_default();
        let server = Server::start(r2p2::digest_of(&key, [u64::MAX; 3], b"redis hash tables").0);
        self.server = Some(server.map_err(|error| error.to_string())?.into());
        Ok(())
    }

    fn server(&self) -> &RefCell<Server> {
        self.server.as_ref().expect(STARTED)
    }

    fn send(&self, context: &QueryContext, request: &Request) -> Plan {
        let mut batch = Batch::new(
            self.state.import.clock(turn::micros(context)),
            context.seed(),
            request.is_write,
        );
        let plan = Plan::new(&request.parts, &self.state.scripts, &mut batch);
        self.server().borrow_mut().send(batch);
        plan
    }

    fn turn<'a>(&'a mut self, context: &'a mut Context<'_>) -> Turn<'a> {
        Turn::new(
            self.server.as_mut().expect(STARTED).get_mut(),
            &mut self.state,
            context.with_events(),
        )
    }
}

impl StateMachine for Redis {
    const IN_FLIGHT_MAX: usize = 64;

    /// Classifies a request as a read or a write by its first byte. An unknown first byte counts as
    /// a write, so that the rejection is cached like the reply to any write.
    fn classify(request: &[u8]) -> Class {
        if matches!(request, [0 | CHECK, ..]) {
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

    fn begin(&mut self, request: &Bytes, context: &QueryContext, class: Class) -> bool {
        if class == Class::Write && self.state.import.is_running() {
            return false;
        }
        let Some(request) = Request::parse(request, context.is_operator())
            .filter(|request| self.state.is_plain(request))
        else {
            return false;
        };
        let plan = self.send(context, &request);
        self.in_flight.get_mut().push_back(plan);
        if request.is_write {
            self.state.note_scripts(&request.parts);
        }
        true
    }

    fn apply(&mut self, request: &Bytes, context: &mut Context<'_>, reply: &mut Reply) {
        if request.first() == Some(&STEP) {
            return self.turn(context).import(request, reply);
        }
        if let [PIECE, piece @ ..] = &request[..] {
            return match self.state.uploads.add(context.client(), piece) {
                Ok(None) => (),
                Ok(Some(whole)) if whole.first() == Some(&1) => {
                    self.apply(&whole.0.into(), context, reply)
                }
                Ok(Some(_)) => reply.refuse(MALFORMED),
                Err(error) => reply.refuse(error),
            };
        }
        if self.in_flight.get_mut().is_empty() {
            self.begin(request, context, Class::Write);
        }
        let plan = self.in_flight.get_mut().pop_front();
        let is_operator = context.is_operator();
        let mut turn = self.turn(context);
        turn.reply_room = reply
            .remaining()
            .saturating_sub(OVERHEAD_MAX)
            .min(BURST_MAX);
        if let Some(plan) = plan {
            turn.complete(&plan);
        } else if let Some(mut request) = Request::parse(request, is_operator) {
            turn.refuse_during_import(&mut request.parts);
            turn.execute(&request);
        } else {
            return reply.refuse(MALFORMED);
        }
        reply.write(&turn.finish());
    }

    fn query(&self, request: &Bytes, context: &QueryContext, reply: &mut Reply) {
        if request.first() == Some(&CHECK) {
            return self.state.import.check(context, request, reply);
        }
        let begun = self.in_flight.borrow_mut().pop_front();
        let plan = begun.or_else(|| {
            Request::parse(request, context.is_operator())
                .map(|request| self.send(context, &request))
        });
        let Some(plan) = plan else {
            return reply.refuse(MALFORMED);
        };
        let room = reply.remaining().saturating_sub(OVERHEAD_MAX);
        match self.server().borrow_mut().receive(room) {
            Ok(replies) => plan.answer_reads(
                self.state.status(context.index()),
                self.node,
                &replies,
                room,
                reply,
            ),
            Err(error) => reply.fail(&format!(
                "the Redis server ended twice during this read: {error}"
            )),
        }
    }

    fn timer(&mut self, id: u64, context: &mut Context<'_>) {
        let mut turn = self.turn(context);
        if id == expiries::TIMER {
            turn.expire()
        } else {
            turn.time_out(id)
        }
        turn.finish();
    }

    fn session_closed(&mut self, client: ClientId, _: SessionEnd, context: &mut Context<'_>) {
        let mut turn = self.turn(context);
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
            .save(Batch::new(self.state.micros, 0, false));
        Box::new(View {
            state: self.state.clone(),
            dump,
        })
    }

    fn restore_from(&mut self, from: &mut dyn Read) -> Result<(), BoxError> {
        let (format, [state_len, _]) = read_head(from)?;
        let mut state = Vec::new();
        from.take(state_len).read_to_end(&mut state)?;
        self.state = if format == FORMAT {
            decode(&state)?
        } else {
            decode::<StateV2>(&state)?.into()
        };
        self.state.import.staged_mut().restore(from)?;
        self.in_flight.get_mut().clear();
        Ok(self
            .server()
            .borrow_mut()
            .restore(from, self.state.setup())?)
    }
}

/// Reads the header of a snapshot. Returns its format, and the lengths in bytes of the state and of
/// the uploaded import file.
fn read_head(from: &mut dyn Read) -> io::Result<([u8; 8], [u64; 2])> {
    let mut head = [[0; 8]; 3];
    from.read_exact(head.as_flattened_mut())?;
    let [format @ (FORMAT | FORMAT_V2), lengths @ ..] = head else {
        return Err(io::Error::other(
            "the snapshot is of another service, or of another version of this program",
        ));
    };
    Ok((format, lengths.map(u64::from_be_bytes)))
}

/// Skips the start of a snapshot of this service, so that `from` is positioned at the embedded RDB
/// file.
pub(crate) fn skip_to_rdb(from: &mut dyn Read) -> io::Result<()> {
    read_head(from)?
        .1
        .into_iter()
        .try_for_each(|len| io::copy(&mut from.take(len), &mut io::sink()).map(drop))
}

struct View {
    state: State,
    dump: io::Result<Arc<Dump>>,
}

impl SnapshotView for View {
    fn write(self: Box<Self>, to: &mut dyn Write) -> io::Result<()> {
        let state = encode(&self.state);
        let staged = self.state.import.staged();
        to.write_all(
            [
                FORMAT,
                (state.len() as u64).to_be_bytes(),
                staged.len().to_be_bytes(),
            ]
            .as_flattened(),
        )?;
        to.write_all(&state)?;
        io::copy(&mut staged.reader(), to)?;
        self.dump?.copy(to)
    }
}
