//! What a front end sends to the service.
//!
//! A log entry is expensive, so one request combines the commands of several connections, each in
//! its own [`Part`]. The service answers each part with exactly one `Notice::Done`. The notice
//! normally travels in the request's reply. It's sent as a separate message if it's delayed, too
//! large, or must stay in order with other messages.
//!
//! The transport sends and retransmits a request or reply as a single burst, which may never get
//! through if it overflows a busy receiver's socket buffer. Large writes are therefore sent in
//! pieces, and large output in messages.

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use crate::counters::Report;
use crate::listing::{self, Listing};
use crate::resp::{Blob, Command, Pipeline, write};
use crate::table::Kind;

pub(crate) const LEN_MAX: usize = 16 << 20;
pub(crate) const PARTS_MAX: usize = 64;
/// Upper bound on the framing in a request or reply.
pub(crate) const OVERHEAD_MAX: usize = 4096;
pub(crate) const DATABASES: u8 = 16;

pub(crate) const PROBE_CONNECTION: u64 = 0;

/// Limits the output in one reply, except with [`Route::Reply`].
pub(crate) const BURST_MAX: usize = 512 << 10;
/// First byte of a request that carries a [`Piece`].
pub(crate) const PIECE: u8 = 2;
/// Size of every piece but the last, which is smaller.
pub(crate) const PIECE_LEN: usize = 128 << 10;
/// First byte of an encoded [`Job::Commands`].
const COMMANDS: u8 = 0;

#[derive(Serialize, Debug)]
pub(crate) struct Request {
    /// Encoded first, so that nodes can classify a request without decoding it.
    pub(crate) is_write: bool,
    pub(crate) parts: Vec<Part>,
    /// Only set if the request may block, subscribe, change a setting or report.
    pub(crate) origin: Option<Origin>,
}

/// Identifies a front end process.
#[derive(Serialize, Deserialize, Clone, Copy, PartialEq, Eq, Default, Debug)]
pub(crate) struct Origin {
    /// Hash of the machine and listening address. Only one process can listen there, so a newer one
    /// replaces any older one.
    pub(crate) place: u64,
    /// By the machine's own clock.
    pub(crate) started: u64,
}

/// A fragment of one connection's large write. Each is answered before the next is sent.
#[derive(Serialize, Deserialize, Debug)]
pub(crate) struct Piece {
    pub(crate) connection: u64,
    pub(crate) offset: usize,
    pub(crate) bytes: Blob,
}

/// One connection's share of a request, usually a batch of commands.
#[derive(Serialize, Debug)]
pub(crate) struct Part {
    pub(crate) connection: u64,
    pub(crate) mode: Mode,
    pub(crate) job: Job,
    /// Size of the connection's previous replies, as an estimate for this part's.
    #[serde(skip)]
    pub(crate) output_len: usize,
}

#[derive(Serialize, Deserialize, Clone, Copy, Default, Debug)]
pub(crate) struct Mode {
    pub(crate) db: u8,
    pub(crate) resp3: bool,
    pub(crate) route: Route,
    /// Set if the part contains a script and the memory limit has been reached.
    pub(crate) is_out_of_memory: bool,
}

/// How to deliver a read's output if it exceeds [`BURST_MAX`].
#[derive(Serialize, Deserialize, Clone, Copy, PartialEq, Eq, Default, Debug)]
pub(crate) enum Route {
    /// Send `Notice::Long` instead, so that the front end picks a route.
    #[default]
    Undecided,
    /// Push it as messages. Only writes can do that, so the read runs as one.
    Messages,
    /// Send one oversized reply, because this user or command can't run as a write.
    Reply,
}

#[derive(Serialize, Deserialize, Debug)]
pub(crate) enum Job {
    /// Commands to execute in order, or a single one that [can't be batched](must_run_alone).
    Commands(Pipeline),
    Transaction(Vec<Command>, Vec<Watched>),
    Watch(Vec<Blob>),
    Unblock {
        connection: u64,
        with_error: bool,
    },
    /// Cancels the connection's subscriptions and blocked command.
    Leave,
    /// Answers `Notice::WakeUp`, which proves that the front end is alive and retries its blocked
    /// commands.
    Collect,
    Report(Box<Report>, Box<Listing>),
}

#[derive(Serialize, Deserialize, Clone, Debug)]
pub(crate) struct Watched {
    pub(crate) db: u8,
    pub(crate) key: Blob,
    pub(crate) index: u64,
    pub(crate) existed: bool,
}

/// Whether the service executes the command itself, so that it needs a part of its own.
pub(crate) fn must_run_alone(command: &Command) -> bool {
    matches!(
        command.kind,
        Kind::Blocking | Kind::Subscription | Kind::Setting
    )
}

impl Part {
    pub(crate) fn writes(&self) -> bool {
        self.job.writes() || (self.mode.route == Route::Messages && !self.job.commands().is_empty())
    }
}

impl Job {
    /// `rest` is a suffix of `request`. Commands are decoded by hand, because Serde would copy
    /// them.
    fn decode(rest: &mut &[u8], request: &Bytes) -> Option<Self> {
        let Some(commands) = rest.strip_prefix(&[COMMANDS]) else {
            return decode_next(rest);
        };

        *rest = commands;
        let count: usize = decode_next(rest)?;
        let mut next = || Command::parse(request.slice_ref(decode_next(rest)?));
        Some(Self::Commands(match count {
            1 => Pipeline::One(next()?),
            _ => Pipeline::Many((0..count).map(|_| next()).collect::<Option<_>>()?),
        }))
    }

    pub(crate) fn commands(&self) -> &[Command] {
        match self {
            Self::Commands(commands) => commands,
            Self::Transaction(commands, _) => commands,
            _ => &[],
        }
    }

    /// Whether the job must reach the service even after an outage.
    pub(crate) fn is_housekeeping(&self) -> bool {
        matches!(self, Self::Leave | Self::Collect)
    }

    pub(crate) fn needs_origin(&self) -> bool {
        matches!(self, Self::Report(..))
            || matches!(self.commands(), [only] if must_run_alone(only))
    }

    /// Replaces operator-only commands with one that returns an error.
    fn deny_debugging(&mut self) {
        let commands = match self {
            Self::Commands(commands) => &mut commands[..],
            Self::Transaction(commands, _) => commands,
            _ => return,
        };
        for command in commands
            .iter_mut()
            .filter(|command| command.is_for_debugging())
        {
            *command = Command {
                bytes: write::array(&[b"hc.forbid"]).into(),
                name: "hc.forbid",
                kind: Kind::Read,
            };
        }
    }

    fn writes(&self) -> bool {
        match self {
            Self::Unblock { .. } | Self::Leave | Self::Collect | Self::Report(..) => true,
            Self::Transaction(_, watched) if !watched.is_empty() => true,
            _ => self.commands().iter().any(Command::writes),
        }
    }

    pub(crate) fn max_encoded_len(&self) -> usize {
        let other_len = match self {
            Self::Transaction(_, watched) => {
                watched.iter().map(|watched| watched.key.len() + 16).sum()
            }
            Self::Watch(keys) => keys.iter().map(|key| key.len() + 4).sum(),
            Self::Report(report, _) => report.max_encoded_len() + listing::ENCODED_LEN_MAX,
            _ => 0,
        };
        let commands_len: usize = self
            .commands()
            .iter()
            .map(|command| command.bytes.len() + 4)
            .sum();
        other_len + commands_len
    }

    /// Whether a front end could have sent this job.
    fn is_valid(&self) -> bool {
        match self {
            Self::Commands(commands) if matches!(&commands[..], [only] if must_run_alone(only)) => {
                true
            }
            Self::Commands(commands) => commands.iter().all(|command| {
                command.is_transactional()
                    && !matches!(command.kind, Kind::Blocking | Kind::Connection)
            }),
            Self::Transaction(commands, watched) => {
                commands.iter().all(Command::is_transactional)
                    && watched.iter().all(|watched| watched.db < DATABASES)
            }
            Self::Report(_, listing) => listing.is_valid(),
            _ => true,
        }
    }
}

impl Request {
    /// Decodes and validates an untrusted request. Debugging commands require `is_operator`.
    pub(crate) fn parse(bytes: &Bytes, is_operator: bool) -> Option<Self> {
        let rest = &mut &bytes[..];
        let (is_write, count) = decode_next::<(bool, usize)>(rest)?;
        if count > PARTS_MAX {
            return None;
        }

        let mut parts = Vec::with_capacity(count);
        for _ in 0..count {
            let (connection, mode) = decode_next(rest)?;
            parts.push(Part {
                connection,
                mode,
                job: Job::decode(rest, bytes)?,
                output_len: 0,
            });
        }
        let origin = decode_next(rest)?;

        let is_valid = |part: &Part| {
            part.mode.db < DATABASES && part.job.is_valid() && part.writes() == is_write
        };
        if !rest.is_empty() || !parts.iter().all(is_valid) {
            return None;
        }

        if !is_operator {
            for part in &mut parts {
                part.job.deny_debugging();
            }
        }
        Some(Self {
            is_write,
            parts,
            origin,
        })
    }
}

fn decode_next<'a, T: Deserialize<'a>>(input: &mut &'a [u8]) -> Option<T> {
    let (value, rest) = postcard::take_from_bytes(input).ok()?;
    *input = rest;
    Some(value)
}
