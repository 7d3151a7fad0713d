//! Maps a batch's replies to connections.

use std::ops::Range;

use hovercraft::service::Reply;

use super::scripts::Scripts;
use crate::event::Event;
use crate::notice::{MAGIC, Notice, Status};
use crate::request::{BURST_MAX, Job, OVERHEAD_MAX, PROBE_CONNECTION, Part, Route};
use crate::resp::write;
use crate::server::{Batch, Replies};
use crate::table::Kind;

/// Limits the counter increments in a read's reply, so they fit in [`OVERHEAD_MAX`].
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
    /// Adds `parts`, which must all be plain, to `batch`.
    pub(super) fn new(parts: &[Part], scripts: &Scripts, batch: &mut Batch) -> Self {
        let add_part = |part: &Part| {
            let commands = &scripts.hide_evicted(part.job.commands());
            let replies = match &part.job {
                Job::Transaction(..) => batch.push_transaction(part.mode, commands)..batch.len,
                Job::Watch(keys) => {
                    batch.select(part.mode.db);
                    for key in keys {
                        batch.push(&[b"exists", key]);
                    }
                    batch.push_mark();
                    batch.len - keys.len()..batch.len
                }
                _ => batch.push_commands(part.mode, commands),
            };

            // Rerouting runs a read as a write, where these would be rejected or return all keys.
            let must_run_as_read = part
                .job
                .commands()
                .iter()
                .any(|command| command.kind == Kind::Process || command.name.ends_with("scan"));
            let may_reroute = part.mode.route == Route::Undecided && !must_run_as_read;
            Span {
                connection: part.connection,
                replies,
                may_reroute,
                is_watch: matches!(part.job, Job::Watch(_)),
            }
        };
        Self(parts.iter().map(add_part).collect())
    }

    /// Writes as many replies as fit in `budget` bytes.
    pub(super) fn answer_reads(
        self,
        status: Status,
        node: u64,
        replies: &Replies,
        budget: usize,
        reply: &mut Reply,
    ) {
        reply.write(MAGIC);
        let mut emit =
            |notice: Notice, payload: &[u8]| notice.emit(payload, |bytes| reply.write(bytes));
        if self
            .0
            .iter()
            .any(|span| span.connection == PROBE_CONNECTION)
        {
            emit(Notice::Status(status), b"");
            emit(Notice::Node(node), b"");
        }
        for event in replies.events().take(COUNTED_MAX) {
            if let Event::Counted(name, count) = event {
                emit(Notice::Counted(count), name);
            }
        }

        // The first reply is always accepted, so that every request makes progress.
        let mut used = 0;
        let mut reserve = |len: usize| {
            let fits = used == 0 || used + len <= budget.min(BURST_MAX);
            if fits {
                used += len;
            }
            fits
        };

        for span in self.0 {
            let connection = span.connection;
            let positions = span.replies;
            let first = positions.start;
            let done = |answered| Notice::Done {
                connection,
                answered,
            };

            if span.is_watch {
                if reserve(positions.len()) {
                    let exist = positions
                        .map(|position| replies.get(position) == b":1\r\n")
                        .collect();
                    emit(Notice::Watching(connection, status.index, exist), b"");
                    emit(done(1), write::OK);
                } else {
                    emit(done(0), b"");
                }
                continue;
            }

            let first_len = if positions.is_empty() {
                Some(0)
            } else {
                replies.len_of(first)
            };
            match first_len {
                Some(len) if len > BURST_MAX && span.may_reroute => {
                    emit(Notice::Long(connection), b"");
                    emit(done(0), b"");
                }
                // The reply was dropped. That's only an error if earlier replies didn't crowd it
                // out.
                None if replies.concatenated(0..first).len() <= OVERHEAD_MAX && reserve(budget) => {
                    let error = format!(
                        "ERR the reply is longer than {budget} bytes; request less at a time"
                    );
                    emit(done(1), &write::error(error));
                }
                _ => {
                    let answered = positions
                        .take_while(|position| replies.len_of(*position).is_some_and(&mut reserve))
                        .count();
                    emit(
                        done(answered),
                        replies.concatenated(first..first + answered),
                    );
                }
            }
        }
    }
}
