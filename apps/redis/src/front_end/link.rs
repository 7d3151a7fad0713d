//! A session with the cluster, which all connections of one user share.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::io;
use std::path::{Path, PathBuf};
use std::time::Duration;

use bytes::Bytes;
use hovercraft_core::service::encode;
use hovercraft_runtime::client::{ClientOptions, Kind, Obstacle, Outcome, PipelinedClient, Ticket};
use hovercraft_runtime::keys::{KeySource, KeyWatch};
use hovercraft_runtime::trusted;
use network_roles::gateway::Pace;
use r2p2::Instant;
use r2p2_seal::{Secret, is_equal};

use super::group_commit::{GroupCommit, Hold, Load};
use crate::notice::{FIRST, LAST};
use crate::request::{BURST_MAX, Job, Mode, OVERHEAD_MAX, PARTS_MAX, PIECE, PIECE_LEN, Part, Piece, Request};

/// Time after which the nodes end the waits and subscriptions of a silent front end.
pub(super) const SESSION_EXPIRY: Duration = Duration::from_secs(20);
/// Time after which a request without an answer has an unknown outcome. A server may be silent for
/// so long.
pub(super) const GIVE_UP: Duration = Duration::from_secs(300);
/// Least time between two looks at the key file of a user.
const KEY_LOOK_EVERY: Duration = Duration::from_millis(100);
/// Limits on the commands and bytes in flight. The last part may exceed them.
const COMMANDS_MAX: usize = 16_384;
const BYTES_MAX: usize = 1 << 20;
/// Bytes up to which parts share a request.
const SHARED_LEN_MAX: usize = 32 << 10;
/// Number of parts that are worth a read of their own. One node executes all parts of a read.
const READ_PARTS_MIN: usize = 16;

/// Returns the password for `AUTH` that belongs to a key file. It reveals nothing about the key.
///
/// # Errors
/// The file cannot be read.
pub fn password(key_file: &Path) -> io::Result<String> {
    let explain = |error| io::Error::other(format!("cannot read the key file {}: {error}", key_file.display()));
    let text = trusted::read_to_string(key_file).map_err(explain)?;
    let tag = Secret::new([0; Secret::LEN]).tag(&[b"redis password", text.as_bytes()]);
    Ok(tag[..16].iter().map(|byte| format!("{byte:02x}")).collect())
}

/// The password of a user, which follows the user's key file.
#[derive(Debug)]
struct Password {
    text: String,
    file: PathBuf,
    watch: Option<KeyWatch>,
    next_look: Instant,
}

impl Password {
    fn read(file: &Path) -> io::Result<Self> {
        let watch = KeyWatch::load(&KeySource::File(file.into())).map_err(io::Error::other)?.map(|(watch, _)| watch);
        Ok(Self { text: password(file)?, file: file.into(), watch, next_look: Instant::ZERO })
    }

    fn follow(&mut self, now: Instant) {
        if now >= self.next_look {
            self.next_look = now + KEY_LOOK_EVERY;
            if self.watch.as_mut().and_then(|watch| watch.replaced(|keys| keys.client(None))).is_some()
                && let Ok(text) = password(&self.file)
            {
                self.text = text;
            }
        }
    }
}

/// A request in flight.
#[derive(Debug, Default)]
pub(super) struct Sent {
    pub(super) is_write: bool,
    /// The connections, each with the number of replies that it expects.
    pub(super) parts: Vec<(u64, usize)>,
    /// Whether a part tells the service that a connection has ended.
    has_leave: bool,
    load: Load,
    /// Estimated bytes of the replies.
    output_len: usize,
    /// A long write, and the offset of its next piece.
    upload: Option<(Bytes, usize)>,
}

#[derive(Debug)]
pub(super) struct Link {
    pub(super) user: String,
    password: Option<Password>,
    pub(super) client: PipelinedClient,
    options: ClientOptions,
    /// Parts that wait for room; at most one for each connection.
    waiting: VecDeque<Part>,
    in_flight: BTreeMap<Ticket, Sent>,
    /// Since when parts have waited without any request ending.
    stalled_since: Option<Instant>,
    group: GroupCommit,
    pace: Pace,
    pub(super) hold: Option<Hold>,
    /// The pieces of an entry's notices so far. `None` if the first one was missed.
    pub(super) pieces: Option<Vec<u8>>,
}

impl Link {
    pub(super) fn open(
        user: &str,
        key_file: Option<&Path>,
        options: &ClientOptions,
        delay_target: Duration,
    ) -> io::Result<Self> {
        let options = ClientOptions {
            keys: key_file.map_or_else(|| options.keys.clone(), |file| KeySource::File(file.into())),
            session_expiry: Some(SESSION_EXPIRY),
            give_up: options.give_up.max(GIVE_UP),
            // A read without an entry has the time of the last entry, and could return an expired
            // key.
            direct_reads: false,
            // Clients that wait or listen connect again, and all commands get the new rights.
            keeps_session: false,
            ..options.clone()
        };
        Ok(Self {
            user: user.to_owned(),
            password: key_file.map(Password::read).transpose()?,
            client: PipelinedClient::connect(&options).map_err(io::Error::other)?,
            options,
            waiting: VecDeque::new(),
            in_flight: BTreeMap::new(),
            stalled_since: None,
            group: GroupCommit::new(delay_target),
            pace: Pace::new(delay_target, COMMANDS_MAX),
            hold: None,
            pieces: None,
        })
    }

    pub(super) fn admits(&self, user: &[u8], password: &[u8]) -> bool {
        self.user.as_bytes() == user && self.password.as_ref().is_none_or(|own| is_equal(own.text.as_bytes(), password))
    }

    /// Adopts the password of a key file that was replaced.
    pub(super) fn follow_password(&mut self, now: Instant) {
        self.password.iter_mut().for_each(|password| password.follow(now));
    }

    /// Gives up all parts if none was answered for `patience`, and no leader is within reach. Returns
    /// the parts that were not sent, each with its number of replies. The others complete soon.
    ///
    /// If there is a leader, its server only pauses, and parts wait for [`GIVE_UP`].
    pub(super) fn give_up_if_lost(&mut self, now: Instant, patience: Duration) -> Option<Sent> {
        let is_needed = |part: &Part| !matches!(part.job, Job::Leave);
        if self.in_flight.is_empty() && !self.waiting.iter().any(is_needed) {
            self.stalled_since = None;
            return None;
        }
        if now.since(*self.stalled_since.get_or_insert(now)) < patience || self.client.obstacle() == Obstacle::NoReply {
            return None;
        }
        self.stalled_since = None;
        // The session may outlive the outage, so the service still has to learn which connections
        // have ended.
        for (ticket, _) in self.in_flight.iter().filter(|(_, sent)| !sent.has_leave) {
            self.client.cancel(*ticket);
        }
        let mut unsent = Sent::default();
        for part in self.waiting.iter().filter(|part| is_needed(part)) {
            self.group.waiting -= load(part);
            unsent.parts.push((part.connection, load(part).commands));
        }
        self.waiting.retain(|part| !is_needed(part));
        Some(unsent)
    }

    pub(super) fn queue(&mut self, part: Part) {
        self.group.queued(load(&part));
        self.waiting.push_back(part);
    }

    /// Tells the service that a connection has ended.
    pub(super) fn leave(&mut self, connection: u64) {
        self.queue(Part { connection, mode: Mode::default(), job: Job::Leave, output_len: 0 });
    }

    /// Drops the part of a connection if it has not been sent. Returns whether it has done so.
    pub(super) fn withdraw(&mut self, connection: u64) -> bool {
        let at = self.waiting.iter().position(|part| part.connection == connection);
        at.and_then(|at| self.waiting.remove(at)).inspect(|part| self.group.waiting -= load(part)).is_some()
    }

    /// The connections whose part cannot have caused a message: it is a read, or has not been sent.
    pub(super) fn without_messages(&self) -> BTreeSet<u64> {
        let reads = self.in_flight.values().filter(|sent| !sent.is_write).flat_map(|sent| &sent.parts);
        reads.map(|(id, _)| *id).chain(self.waiting.iter().map(|part| part.connection)).collect()
    }

    /// Sends the waiting parts that the cluster can answer in time, the oldest first.
    pub(super) fn flush(&mut self, now: Instant) -> io::Result<()> {
        self.hold = self.group.hold(now);
        if self.hold.is_some() || self.waiting.is_empty() || self.is_session_in_doubt() {
            return self.client.flush();
        }
        // Every node gets an equal share of the reads.
        let nodes = self.client.nodes().len().max(1);
        let reads = self.waiting.iter().take(nodes * PARTS_MAX).filter(|part| !part.writes()).count();
        let shares = (reads / READ_PARTS_MIN).clamp(1, nodes);
        let read_parts_max = reads.div_ceil(shares).clamp(READ_PARTS_MIN, PARTS_MAX);
        let shared_len_max = SHARED_LEN_MAX.min(self.options.request_max.saturating_sub(OVERHEAD_MAX));
        let mut open: [(Vec<Part>, Sent); 2] = Default::default();
        while self.group.in_flight.commands < self.pace.limit()
            && self.group.in_flight.bytes < BYTES_MAX
            && self.in_flight.len() + open.iter().filter(|(parts, _)| !parts.is_empty()).count()
                < self.options.outstanding_max
            && let Some(part) = self.waiting.pop_front()
        {
            let load = load(&part);
            let is_write = load.reads == 0;
            let (parts, sent) = &mut open[usize::from(!is_write)];
            if sent.load.bytes + load.bytes > shared_len_max
                || sent.output_len + part.output_len > BURST_MAX
                || parts.len() == if is_write { PARTS_MAX } else { read_parts_max }
            {
                self.submit(std::mem::take(parts), std::mem::take(sent))?;
            }
            if parts.is_empty() {
                let count = PARTS_MAX.min(1 + self.waiting.len());
                parts.reserve_exact(count);
                sent.parts.reserve_exact(count);
            }
            sent.is_write = is_write;
            sent.has_leave |= matches!(part.job, Job::Leave);
            sent.load += load;
            sent.output_len += part.output_len;
            sent.parts.push((part.connection, load.commands));
            parts.push(part);
            self.group.sent(load, now);
        }
        open.into_iter().try_for_each(|(parts, sent)| self.submit(parts, sent))?;
        self.pace.wanted(now, !self.waiting.is_empty());
        self.client.flush()
    }

    /// Whether a keep-alive has yet to show that the session has outlived a pause. For a request
    /// the client would open another one, which ends all waits and subscriptions.
    fn is_session_in_doubt(&self) -> bool {
        let soon = self.client.now() + SESSION_EXPIRY / 4;
        self.client.session_until().is_some_and(|until| (until..until + GIVE_UP).contains(&soon))
    }

    fn submit(&mut self, parts: Vec<Part>, sent: Sent) -> io::Result<()> {
        if parts.is_empty() {
            return Ok(());
        }
        let buffer = Vec::with_capacity(sent.load.bytes + 16 * parts.len());
        let request = postcard::to_extend(&Request { is_write: sent.is_write, parts }, buffer);
        self.transmit(request.map_err(io::Error::other)?.into(), 0, sent)
    }

    /// Sends a request, or its piece at `offset`.
    fn transmit(&mut self, mut request: Bytes, offset: usize, mut sent: Sent) -> io::Result<()> {
        if sent.is_write && request.len() > PIECE_LEN {
            let end = offset + PIECE_LEN;
            let piece =
                Piece { connection: sent.parts[0].0, offset, bytes: request[offset..end.min(request.len())].into() };
            sent.upload = (end <= request.len()).then_some((request, end));
            request = encode(&(PIECE, piece));
        }
        let ticket = self.client.submit(if sent.is_write { Kind::Write } else { Kind::Read }, &request);
        self.in_flight.insert(ticket.map_err(io::Error::other)?, sent);
        Ok(())
    }

    /// Returns the request that has ended, or sends its next piece.
    pub(super) fn complete(&mut self, ticket: Ticket, outcome: &Outcome, now: Instant) -> io::Result<Option<Sent>> {
        let mut sent = self.in_flight.remove(&ticket).unwrap_or_default();
        self.stalled_since = None;
        if let (Some((request, offset)), Outcome::Ok(_)) = (sent.upload.take(), outcome) {
            return self.transmit(request, offset, sent).map(|()| None);
        }
        (0..sent.load.commands).for_each(|_| self.pace.completed(now));
        self.group.answered(sent.load, now);
        Ok(Some(sent))
    }

    /// Adds a message. Returns the notices of an entry when they are complete.
    pub(super) fn assemble(&mut self, message: &[u8]) -> Option<Vec<u8>> {
        let (flags, piece) = message.split_first()?;
        if flags & FIRST != 0 {
            self.pieces = Some(Vec::new());
        }
        self.pieces.as_mut()?.extend_from_slice(piece);
        self.pieces.take_if(|_| flags & LAST != 0)
    }
}

fn load(part: &Part) -> Load {
    let commands = if let Job::Commands(commands) = &part.job { commands.len() } else { 1 };
    Load { parts: 1, reads: usize::from(!part.writes()), commands, bytes: part.job.len() }
}
