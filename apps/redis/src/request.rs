//! Requests of a front end.
//!
//! A request has *parts* from several connections, which thus share the cost of a log entry. A part
//! is a batch of one connection's commands. A connection has at most one part in flight, and gets
//! exactly one `Notice::Done` for it. That notice is in the reply, or in a message if it comes
//! later, is too long, or must keep its order with other messages.
//!
//! The transport sends a request or reply in one burst of packets, and retransmits all of it. A
//! burst that exceeds the socket buffer of a busy receiver may never arrive. So long writes travel
//! in pieces, and long output in messages.

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use crate::counters::Report;
use crate::listing::Listing;
use crate::resp::{Blob, Command, Pipeline, write};
use crate::table::Kind;

/// Maximum length of a request or a reply in bytes.
pub(crate) const LEN_MAX: usize = 16 << 20;
/// Maximum number of parts (batches of commands, one per connection) in a request.
pub(crate) const PARTS_MAX: usize = 64;
/// Upper bound on the bytes of a request or reply that are neither commands nor their replies.
pub(crate) const OVERHEAD_MAX: usize = 4096;
/// Number of databases.
pub(crate) const DATABASES: u8 = 16;

/// Placeholder connection id for commands that the Redis proxy issues itself, rather than for a
/// client connection.
pub(crate) const OWN: u64 = 0;

/// Maximum number of bytes of Redis command output in one reply from the cluster to a Redis proxy.
/// The reply to a read may exceed this limit only if its output cannot be sent in separate
/// messages; see [`Route`].
pub(crate) const BURST_MAX: usize = 512 << 10;
/// First byte of a request that carries a [`Piece`]: one fragment of a long write that is uploaded
/// in several requests.
pub(crate) const PIECE: u8 = 2;
/// Bytes in each piece of a long write. The last piece is shorter.
pub(crate) const PIECE_LEN: usize = 128 << 10;
/// First byte of an encoded [`Job::Commands`].
const COMMANDS: u8 = 0;

#[derive(Serialize, Debug)]
pub(crate) struct Request {
    /// Whether the request is a write. This is the first byte of the encoding, so that nodes can
    /// classify a request without decoding it.
    pub(crate) is_write: bool,
    pub(crate) parts: Vec<Part>,
    /// Identifies the front end (the proxy for Redis clients) that sends the request. It is set
    /// only if the request may block a connection, subscribe, change a setting or report
    /// statistics.
    pub(crate) origin: Option<Origin>,
}

/// Identifies the process that has sent a request: one run of a front end, the proxy to which Redis
/// clients connect.
#[derive(Serialize, Deserialize, Clone, Copy, PartialEq, Eq, Default, Debug)]
pub(crate) struct Origin {
    /// Hash of the machine and the TCP address on which the Redis proxy listens. Only one process
    /// can listen there at a time, so a newer process with the same hash has replaced the older
    /// one.
    pub(crate) place: u64,
    /// Start time of the front end process, by the clock of its machine.
    pub(crate) started: u64,
}

/// One fragment of a write request that is too long to be sent to the cluster at once. The request
/// holds the Redis commands of one connection. The sender waits for the reply to each fragment
/// before it sends the next.
#[derive(Serialize, Deserialize, Debug)]
pub(crate) struct Piece {
    pub(crate) connection: u64,
    pub(crate) offset: usize,
    pub(crate) bytes: Blob,
}

/// The work of one Redis connection within a request to the cluster, usually a batch of its
/// commands. Several connections share a request, and so the cost of a log entry.
#[derive(Serialize, Debug)]
pub(crate) struct Part {
    pub(crate) connection: u64,
    pub(crate) mode: Mode,
    pub(crate) job: Job,
    /// Size in bytes of the replies to this connection's previous batch of commands, used to
    /// estimate the size of the next replies. This field is not sent to the cluster.
    #[serde(skip)]
    pub(crate) output_len: usize,
}

/// The settings of a Redis connection that affect its replies, such as the selected database and
/// the protocol version.
#[derive(Serialize, Deserialize, Clone, Copy, Default, Debug)]
pub(crate) struct Mode {
    pub(crate) db: u8,
    pub(crate) resp3: bool,
    pub(crate) route: Route,
    /// Whether the commands include a script, and the memory limit has been reached.
    pub(crate) is_out_of_memory: bool,
}

/// How the service delivers the reply to a read to the front end, if the command output exceeds
/// [`BURST_MAX`] bytes.
#[derive(Serialize, Deserialize, Clone, Copy, PartialEq, Eq, Default, Debug)]
pub(crate) enum Route {
    /// The Redis proxy has not yet chosen how to receive a very long reply to this read. If the
    /// reply is too long, the service sends `Notice::Long` instead, and the read must be sent again
    /// with another route.
    #[default]
    Undecided,
    /// The read's long output reaches the front end as messages that the service pushes to it. The
    /// read goes through the log as a write, because only a write can send such messages.
    Messages,
    /// Send the read's output in a single reply, even though it exceeds `BURST_MAX` bytes. Only a
    /// write can split its output into several messages, and this user or command may not run as a
    /// write.
    Reply,
}

#[derive(Serialize, Deserialize, Debug)]
pub(crate) enum Job {
    /// Redis commands of one connection, to execute in order. Some commands, such as `BLPOP` or
    /// `SUBSCRIBE`, must [come alone](comes_alone): the list then has no other command.
    Commands(Pipeline),
    Transaction(Vec<Command>, Vec<Watched>),
    /// `WATCH` with these keys.
    Watch(Vec<Blob>),
    /// `CLIENT UNBLOCK` of another connection.
    Unblock {
        connection: u64,
        with_error: bool,
    },
    /// Cancels the connection's subscriptions, and any blocking command such as `BLPOP` that it is
    /// waiting on.
    Leave,
    /// A front end's answer to `Notice::WakeUp`, which says that keys have elements for its blocked
    /// commands, such as `BLPOP`. It shows that the front end is alive, and makes the service run
    /// those commands again.
    Collect,
    /// Adds the statistics of the sending Redis proxy (front end) to the `INFO` counters. Also
    /// publishes the proxy's address and its clients' hosts to the other proxies.
    Report(Box<Report>, Box<Listing>),
}

/// A key that a client watches with `WATCH`, with the log index at which the watch began and
/// whether the key existed then.
#[derive(Serialize, Deserialize, Clone, Debug)]
pub(crate) struct Watched {
    pub(crate) db: u8,
    pub(crate) key: Blob,
    pub(crate) index: u64,
    pub(crate) existed: bool,
}

/// Whether the command must be sent without other commands, because the service itself executes it.
/// This applies to blocking commands, subscriptions and settings.
pub(crate) fn comes_alone(command: &Command) -> bool {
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
    /// Decodes one `Job` from the start of `rest`, the unread part of `request`, and advances
    /// `rest`. Lists of commands are decoded by hand so that they share the memory of `request`;
    /// Serde would copy each command.
    fn take(rest: &mut &[u8], request: &Bytes) -> Option<Self> {
        let Some(commands) = rest.strip_prefix(&[COMMANDS]) else {
            return take(rest);
        };
        *rest = commands;
        let count: usize = take(rest)?;
        let mut next = || Command::parse(request.slice_ref(take(rest)?));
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

    /// Whether the job cleans up a connection (`Leave`) or collects elements for blocked clients
    /// (`Collect`). Such a job must reach the service even after an outage.
    pub(crate) fn is_housekeeping(&self) -> bool {
        matches!(self, Self::Leave | Self::Collect)
    }

    /// Whether a request that carries this work must include an [`Origin`], which identifies the
    /// Redis proxy process that sends it.
    pub(crate) fn needs_origin(&self) -> bool {
        matches!(self, Self::Report(..)) || matches!(self.commands(), [only] if comes_alone(only))
    }

    /// Replaces each debugging command, which only operators may use, with a command that returns
    /// an error.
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

    /// Upper bound on the length of the encoding in bytes.
    pub(crate) fn len(&self) -> usize {
        let keys = match self {
            Self::Transaction(_, watched) => {
                watched.iter().map(|watched| watched.key.len() + 16).sum()
            }
            Self::Watch(keys) => keys.iter().map(|key| key.len() + 4).sum(),
            Self::Report(report, listing) => report.len() + listing.len(),
            _ => 0,
        };
        keys + self
            .commands()
            .iter()
            .map(|command| command.bytes.len() + 4)
            .sum::<usize>()
    }

    fn is_valid(&self) -> bool {
        match self {
            Self::Commands(commands) if matches!(&commands[..], [only] if comes_alone(only)) => {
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
    /// Decodes and validates a request, which is untrusted because any client of the cluster may
    /// have written it. Returns `None` if it is invalid. Unless `is_operator` is set, its debugging
    /// commands are refused.
    pub(crate) fn parse(bytes: &Bytes, is_operator: bool) -> Option<Self> {
        let rest = &mut &bytes[..];
        let (is_write, count) =
            take::<(bool, usize)>(rest).filter(|(_, count)| *count <= PARTS_MAX)?;
        let mut parts = Vec::with_capacity(count);
        for _ in 0..count {
            let (connection, mode) = take(rest)?;
            parts.push(Part {
                connection,
                mode,
                job: Job::take(rest, bytes)?,
                output_len: 0,
            });
        }
        let is_valid = |part: &Part| {
            part.mode.db < DATABASES && part.job.is_valid() && part.writes() == is_write
        };
        let origin = take(rest).filter(|_| rest.is_empty() && parts.iter().all(is_valid))?;
        if !is_operator {
            parts.iter_mut().for_each(|part| part.job.deny_debugging());
        }
        Some(Self {
            is_write,
            parts,
            origin,
        })
    }
}

fn take<'a, T: Deserialize<'a>>(rest: &mut &'a [u8]) -> Option<T> {
    let value;
    (value, *rest) = postcard::take_from_bytes(rest).ok()?;
    Some(value)
}
