//! Which replies of a batch belong to which connection.

use std::ops::Range;

use hovercraft::service::Reply;

use super::scripts::Scripts;
use crate::event::Event;
use crate::notice::{MAGIC, Notice, Status};
use crate::request::{BURST_MAX, Job, OVERHEAD_MAX, OWN, Part, Route};
use crate::resp::write;
use crate::server::{Batch, Replies};
use crate::table::Kind;

/// Maximum number of increments to Redis `INFO` counters that one reply to a read can report. The
/// limit makes them fit into [`OVERHEAD_MAX`].
const COUNTED_MAX: usize = 32;

#[derive(Debug)]
pub(super) struct Plan(pub(super) Vec<Span>);

#[derive(Debug)]
pub(super) struct Span {
    pub(super) connection: u64,
    pub(super) replies: Range<usize>,
    is_watch: bool,
    may_reroute: bool,
}

impl Plan {
    /// Adds the commands of `parts` to `batch`, and records which replies belong to which
    /// connection. Each part holds one connection's commands, and must need only one round trip to
    /// the Redis server.
    pub(super) fn new(parts: &[Part], scripts: &Scripts, batch: &mut Batch) -> Self {
        let span = |part: &Part| {
            let commands = &scripts.hide_evicted(part.job.commands());
            let replies = match &part.job {
                Job::Transaction(..) => batch.transaction(part.mode, commands)..batch.len,
                Job::Watch(keys) => {
                    batch.select(part.mode.db);
                    keys.iter()
                        .for_each(|key| _ = batch.push(&[b"exists", key]));
                    batch.mark();
                    batch.len - keys.len()..batch.len
                }
                _ => batch.commands(part.mode, commands),
            };
            // Inside a write, these would be refused or return all keys.
            let needs_read = part
                .job
                .commands()
                .iter()
                .any(|it| it.kind == Kind::Process || it.name.ends_with("scan"));
            let may_reroute = part.mode.route == Route::Undecided && !needs_read;
            Span {
                connection: part.connection,
                replies,
                may_reroute,
                is_watch: matches!(part.job, Job::Watch(_)),
            }
        };
        Self(parts.iter().map(span).collect())
    }

    /// Writes the results of read commands to `reply`, as many as fit into `room` bytes. If one of
    /// the reads comes from the Redis proxy itself rather than from a client, also writes the
    /// service's `status` and this node's number, `node`.
    pub(super) fn answer_reads(
        self,
        status: Status,
        node: u64,
        replies: &Replies,
        room: usize,
        reply: &mut Reply,
    ) {
        reply.write(MAGIC);
        let mut emit =
            |notice: Notice, payload: &[u8]| notice.emit(payload, |bytes| reply.write(bytes));
        if self.0.iter().any(|span| span.connection == OWN) {
            [Notice::Status(status), Notice::Node(node)]
                .into_iter()
                .for_each(|notice| emit(notice, b""));
        }
        for event in replies.events().take(COUNTED_MAX) {
            if let Event::Counted(name, count) = event {
                emit(Notice::Counted(count), name);
            }
        }
        let mut used = 0;
        let mut take = |len: usize| {
            let fits = used == 0 || used + len <= room.min(BURST_MAX);
            used += if fits { len } else { 0 };
            fits
        };
        for Span {
            connection,
            replies: positions,
            is_watch,
            may_reroute,
        } in self.0
        {
            let first = positions.start;
            let done = |answered| Notice::Done {
                connection,
                answered,
            };
            match positions
                .clone()
                .next()
                .map_or(Some(0), |first| replies.len_of(first))
            {
                _ if is_watch && take(positions.len()) => {
                    let exist = positions.map(|at| replies.get(at) == b":1\r\n").collect();
                    emit(Notice::Watching(connection, status.index, exist), b"");
                    emit(done(1), write::OK);
                }
                _ if is_watch => emit(done(0), b""),
                Some(len) if len > BURST_MAX && may_reroute => {
                    emit(Notice::Long(connection), b"");
                    emit(done(0), b"");
                }
                // Behind other replies, this one may only have lacked room.
                None if replies.join(0..first).len() <= OVERHEAD_MAX && take(room) => {
                    let error = format!(
                        "ERR the reply is longer than {room} bytes; request less at a time"
                    );
                    emit(done(1), &write::error(error));
                }
                _ => {
                    let answered = positions
                        .take_while(|at| replies.len_of(*at).is_some_and(&mut take))
                        .count();
                    emit(done(answered), replies.join(first..first + answered));
                }
            }
        }
    }
}
