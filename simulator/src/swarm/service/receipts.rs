//! Checks what applications were told about their writes against what the service executed. See
//! docs/reference/errors.md.
//!
//! - A write that is reported as executed was, and the client's position includes it.
//! - Only a write that was refused or never sent is reported as not executed. The
//!   [judge](super::judge) checks that those have no effect.
//! - A write that the client has abandoned doesn't take effect after a later operation.

use std::collections::BTreeMap;

use bytes::Bytes;
use hovercraft_core::client::Executed as Answer;
use r2p2::Instant;

use super::executed::Executed;
use super::operation::{Operation, Receipt};
use super::plan::Plan;
use crate::swarm::options::Options;

/// Describes a write whose fate contradicts its receipt. `operations` is in submission order.
pub(super) fn find_broken_promise(
    options: &Options,
    plan: &Plan,
    log: &Executed,
    operations: &[Operation],
) -> Option<String> {
    let mut submissions: BTreeMap<&Bytes, usize> = BTreeMap::new();
    for operation in operations {
        *submissions.entry(&operation.request).or_default() += 1;
    }

    let mut writes = operations.iter().filter(|operation| !operation.is_read);
    writes.find_map(|write| {
        let Receipt {
            executed, position, ..
        } = write.receipt?;
        let index = match executed {
            // A late copy may reach the service as a query. That is rejected, and has no effect.
            Answer::Maybe => log.write_indices(&write.request).next(),
            _ => log.indices(&write.request).next(),
        };
        let problem = match executed {
            // Over quota, a retry never reaches the service. After a migration, the first attempt
            // also has other bytes. The judge checks such a reply.
            Answer::Yes if index.is_none() && log.was_repeated(&write.request) => return None,
            Answer::Yes if index.is_none_or(|index| index > position) => {
                format!("was told that it had been executed by index {position}")
            }
            Answer::No if !write.is_refused() => "was told that it was not executed".to_owned(),
            // An execution can be attributed to this write only if no other has the same bytes.
            Answer::Maybe if index.is_some() && submissions[&write.request] == 1 => {
                let fence = fence_of(options, write, operations).filter(|at| Some(*at) < index)?;
                format!("abandoned it before a later operation ran at index {fence}")
            }
            _ => return None,
        };

        let request = plan.build(write.age).request_text(&write.request);
        Some(format!(
            "client {} sent `{request}` and {problem}, but the service executed it at index \
             {index:?}",
            write.client
        ))
    })
}

/// Returns the lowest index of the operations that must keep `abandoned` from taking effect later.
///
/// Those are in the same session, and were submitted after it and all that overlapped it had ended.
/// Until then, an older operation in flight may keep the first unacknowledged seq from passing it.
fn fence_of(options: &Options, abandoned: &Operation, operations: &[Operation]) -> Option<u64> {
    let ended_at = |operation: &Operation| match &operation.end {
        Some((at, _)) => *at,
        None => Instant::FAR_FUTURE,
    };
    let session = |operation: &Operation| operation.receipt.map(|receipt| receipt.session);
    let own = operations
        .iter()
        .filter(|operation| operation.client == abandoned.client);

    let all_ended_at = own
        .clone()
        .take_while(|operation| operation.submitted_at <= ended_at(abandoned))
        .map(ended_at)
        .max()?;
    own.filter(|later| later.submitted_at > all_ended_at && session(later) == session(abandoned))
        // With a wrong policy, a client can't send a read through the log.
        .filter(|later| !later.is_read || options.clients.policy.is_none())
        .filter_map(|later| later.index)
        .min()
}
