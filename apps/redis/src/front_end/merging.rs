//! Merges the blind writes of a request into one `MSET`, which has the same effect and
//! notifications. Every node then checks and answers one command instead of dozens.

use std::io::Write as _;

use crate::request::{Job, Part, are_blind};
use crate::resp::{Command, Pipeline};

/// Returns one part in place of these, if they [are blind](are_blind). Its reply is that of each
/// command.
pub(super) fn merge(parts: &[Part], len: usize) -> Option<Part> {
    let first = parts.first().filter(|_| are_blind(parts))?;
    let commands = || parts.iter().flat_map(|part| part.job.commands());
    let mut mset = Vec::with_capacity(len);
    _ = write!(mset, "*{}\r\n$4\r\nmset\r\n", 1 + commands().map(|command| command.len() - 1).sum::<usize>());
    commands().for_each(|command| mset.extend_from_slice(command.behind_name()));
    Some(Part { job: Job::Commands(Pipeline::One(Command::new(mset.into()).ok()?)), ..*first })
}
