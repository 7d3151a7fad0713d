//! The state of one client.

use std::collections::VecDeque;
use std::net::SocketAddr;

use mio::net::TcpStream;
use r2p2::Instant;

use super::stream::Stream;
use crate::request::{Mode, Route, Watched};
use crate::resp::{Command, Parser, write};

/// Bytes of unsent output at which commands wait, and at which a subscriber is closed.
pub(super) const OUTPUT_MAX: usize = 32 << 20;
/// Bounds on the number of commands in one part.
const WINDOW_START: usize = 16;
const WINDOW_MAX: usize = 256;
/// Bytes of replies that one part should have. The server holds them all in memory at once.
const WINDOW_BYTES: usize = 256 << 10;
/// Maximum length of a command before `AUTH` in bytes.
const UNAUTHENTICATED_LEN_MAX: usize = 16 << 10;

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Phase {
    Idle,
    /// The first commands of the queue wait for the cluster.
    InFlight,
    /// The first command waits in the replicated queue.
    Blocked,
}

/// The setting of `CLIENT REPLY`.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Replying {
    On,
    Off,
    SkipOne,
}

#[derive(Clone, Debug)]
pub(super) enum Input {
    Command(Command),
    /// An unknown command or a wrong number of arguments, with the error.
    Invalid(String),
    /// Input after which the connection ends, with the error.
    Fatal(String),
}

/// The state of `WATCH` and `MULTI`.
#[derive(Debug, Default)]
pub(super) struct Transaction {
    /// The commands since `MULTI`.
    pub(super) commands: Option<Vec<Command>>,
    pub(super) has_failed: bool,
    pub(super) watched: Vec<Watched>,
    /// Upper bound on the length of the request in bytes.
    pub(super) len: usize,
}

#[derive(Debug)]
pub(super) struct Connection {
    pub(super) id: u64,
    pub(super) stream: Stream,
    pub(super) peer: SocketAddr,
    parser: Parser,
    pub(super) queue: VecDeque<Input>,
    /// Bytes that have entered the queue since it was empty.
    pub(super) queued: usize,
    /// Number of commands that the next part may have.
    pub(super) window: usize,
    /// Bytes of the replies to the last part.
    pub(super) output_len: usize,
    pub(super) phase: Phase,
    /// Whether the connection ends when its output is sent.
    pub(super) is_closing: bool,
    pub(super) is_ready: bool,
    /// Its share of the front end's sum of memory.
    pub(super) counted: usize,
    /// Position of the user's link; `None` before `AUTH`.
    pub(super) user: Option<usize>,
    pub(super) mode: Mode,
    pub(super) replying: Replying,
    pub(super) transaction: Transaction,
    pub(super) subscriptions: [usize; 3],
    /// The names of the connection and of its library, and the version of that.
    pub(super) labels: [String; 3],
    pub(super) opened: Instant,
    pub(super) last_command: (Instant, &'static str),
}

impl Connection {
    pub(super) fn new(id: u64, socket: TcpStream, peer: SocketAddr, user: Option<usize>, now: Instant) -> Self {
        Self {
            id,
            stream: Stream::new(socket),
            peer,
            parser: Parser::default(),
            queue: VecDeque::new(),
            queued: 0,
            window: WINDOW_START,
            output_len: 0,
            phase: Phase::Idle,
            is_closing: false,
            is_ready: false,
            counted: 0,
            user,
            mode: Mode::default(),
            replying: Replying::On,
            transaction: Transaction::default(),
            subscriptions: [0; 3],
            labels: Default::default(),
            opened: now,
            last_command: (now, "NULL"),
        }
    }

    /// Moves complete commands of at most `len_max` bytes from the input into the queue.
    pub(super) fn parse(&mut self, len_max: usize) {
        let (count, len_max) = if self.user.is_some() { (self.window, len_max) } else { (1, UNAUTHENTICATED_LEN_MAX) };
        let input = &mut self.stream.input;
        let before = input.len();
        while self.queue.len() < count && !matches!(self.queue.back(), Some(Input::Fatal(_))) {
            self.queue.push_back(match self.parser.next(input, len_max) {
                Ok(None) => break,
                Ok(Some(bytes)) => Command::new(bytes).map_or_else(Input::Invalid, Input::Command),
                Err(error) => Input::Fatal(format!("ERR Protocol error: {error}")),
            });
        }
        let taken = before - input.len();
        self.queued = if self.queue.is_empty() { 0 } else { self.queued + taken };
        // A short rest must not keep the memory of a long command.
        if taken > input.len() {
            self.stream.shrink_input();
        }
    }

    /// Ends the first `count` commands of the queue with this output.
    pub(super) fn answer(&mut self, count: usize, output: &[u8]) {
        self.queue.drain(..count.min(self.queue.len()));
        self.mode.route = Route::Undecided;
        match self.replying {
            Replying::On => self.stream.output.extend_from_slice(output),
            Replying::SkipOne => self.replying = Replying::On,
            Replying::Off => {}
        }
    }

    /// Adapts the window to the length of the last replies.
    pub(super) fn adapt(&mut self, answered: usize, output_len: usize) {
        self.window =
            (answered * WINDOW_BYTES / output_len.max(1)).clamp(1, (2 * answered).clamp(WINDOW_START, WINDOW_MAX));
    }

    /// Sends an error, and then closes the connection.
    pub(super) fn fail(&mut self, error: &str) {
        if !std::mem::replace(&mut self.is_closing, true) {
            self.stream.output.extend_from_slice(&write::error(error));
        }
    }

    pub(super) fn is_subscribed(&self) -> bool {
        self.subscriptions != [0; 3]
    }

    /// Whether only commands about subscriptions are allowed.
    pub(super) fn only_listens(&self) -> bool {
        self.is_subscribed() && !self.mode.resp3
    }

    pub(super) fn has_ended(&self) -> bool {
        (self.is_closing && self.stream.output.is_empty()) || (self.phase == Phase::Blocked && self.stream.has_hung_up)
    }

    /// Memory of the buffers in bytes.
    pub(super) fn memory(&self) -> usize {
        let commands = self.queue.len() + self.transaction.commands.as_ref().map_or(0, Vec::len);
        let buffers = self.stream.input.capacity() + self.stream.output.capacity();
        let labels: usize = self.labels.iter().map(String::len).sum();
        buffers
            + labels
            + self.queued
            + self.transaction.len
            + (commands + self.transaction.watched.len()) * size_of::<Input>()
    }
}
