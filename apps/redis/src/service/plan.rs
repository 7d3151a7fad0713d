//! Which replies of a batch belong to which connection.

use std::ops::Range;

use crate::request::{BURST_MAX, Job, Notice, Part, Response, Route};
use crate::resp::{Blob, write};
use crate::server::{Batch, Replies};
use crate::table::Kind;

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
    /// Adds plain parts to a batch.
    pub(super) fn new(parts: &[Part], batch: &mut Batch) -> Self {
        let span = |part: &Part| {
            let replies = match &part.job {
                Job::Transaction(commands, _) => batch.transaction(part.mode, commands)..batch.len,
                Job::Watch(keys) => {
                    batch.select(part.mode.db);
                    keys.iter().for_each(|key| _ = batch.push(&[b"exists", key]));
                    batch.len - keys.len()..batch.len
                }
                job => batch.commands(part.mode, job.commands()),
            };
            // Inside a write, these would be refused or return all keys.
            let needs_read = part.job.commands().iter().any(|it| it.kind == Kind::Process || it.name.ends_with("scan"));
            let may_reroute = part.mode.route == Route::Undecided && !needs_read;
            Span { connection: part.connection, replies, may_reroute, is_watch: matches!(part.job, Job::Watch(_)) }
        };
        Self(parts.iter().map(span).collect())
    }

    /// Answers as many reads as fit into `room` bytes.
    pub(super) fn answer_reads(self, index: u64, replies: &Replies, room: usize) -> Response {
        let (mut notices, mut used) = (Vec::new(), 0);
        for Span { connection, replies: positions, is_watch, may_reroute } in self.0 {
            let fits = |used: usize, len: usize| used == 0 || used + len <= room.min(BURST_MAX);
            let (mut output, mut answered) = (Vec::new(), 0);
            if !is_watch {
                for reply in &replies.all[positions] {
                    match reply {
                        Some(reply) if reply.len() > BURST_MAX && may_reroute && answered == 0 => {
                            notices.push(Notice::Long(connection));
                            break;
                        }
                        Some(reply) if fits(used + output.len(), reply.len()) => output.extend_from_slice(reply),
                        None if used + output.len() == 0 => {
                            output = write::error(format!(
                                "ERR the reply is longer than {room} bytes; request less at a time"
                            ));
                        }
                        _ => break,
                    }
                    answered += 1;
                }
            } else if fits(used, positions.len()) {
                used += positions.len();
                notices.push(Notice::Watching(
                    connection,
                    index,
                    positions.map(|at| replies.get(at) == b":1\r\n").collect(),
                ));
                (output, answered) = (write::OK.to_vec(), 1);
            }
            used += output.len();
            notices.push(Notice::Done { connection, answered, output: Blob(output) });
        }
        Response { notices, ..Response::default() }
    }
}
