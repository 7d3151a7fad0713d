use std::fmt::Write;

use super::Model;
use super::search::{STATES_MAX, Stuck};
use crate::Operation;

const EARLIER_SHOWN_MAX: usize = 6;
/// Applies separately to answered and unanswered operations.
const CONCURRENT_SHOWN_MAX: usize = 16;
const VALUE_BYTES_MAX: usize = 160;

/// Lists the operation that no order explains, along with its neighbours in time.
pub(super) fn format_failure<M: Model>(
    operations: &[&Operation<M::Op, M::Ret>],
    stuck: &Stuck<M::State>,
) -> String {
    let culprit = operations[stuck.culprit];
    let culprit_end = culprit.ret.unwrap_or(culprit.call);

    let mut before = Vec::new();
    let mut concurrent = Vec::new();
    let mut unknown = Vec::new();
    for (index, operation) in operations.iter().enumerate() {
        if index == stuck.culprit || stuck.conflicts.contains(&index) {
            continue;
        }
        match operation.ret {
            Some(ret) if ret < culprit.call => before.push(index),
            Some(_) if operation.call <= culprit_end => concurrent.push(index),
            None if operation.call <= culprit_end => unknown.push(index),
            Some(_) | None => {}
        }
    }

    // Lists are truncated from the front, since the latest operations are the most likely to
    // matter.
    before.sort_by_key(|&index| (operations[index].ret, index));
    concurrent.sort_by_key(|&index| (operations[index].call, index));
    unknown.sort_by_key(|&index| (operations[index].call, index));

    let mut text = String::new();
    let mut append_section = |title: &str, indices: &[usize], shown_max: usize| {
        if indices.is_empty() {
            return;
        }

        let skipped = indices.len().saturating_sub(shown_max);
        text.push_str(title);
        if skipped > 0 {
            _ = write!(text, " (the last {shown_max} of {})", indices.len());
        }
        text.push('\n');
        for &index in &indices[skipped..] {
            _ = writeln!(text, "  {}", format_operation::<M>(operations[index]));
        }
    };
    append_section("before:", &before, EARLIER_SHOWN_MAX);
    append_section("concurrent:", &concurrent, CONCURRENT_SHOWN_MAX);
    append_section("never answered:", &unknown, CONCURRENT_SHOWN_MAX);
    append_section("no order explains:", &[stuck.culprit], 1);
    append_section("together with:", &stuck.conflicts, CONCURRENT_SHOWN_MAX);

    if let Some((first, rest)) = stuck.states.split_first() {
        _ = write!(
            text,
            "reachable state just before: {}",
            truncated_debug(first)
        );
        for state in rest {
            _ = write!(text, " or {}", truncated_debug(state));
        }
        if stuck.states.len() == STATES_MAX {
            text.push_str(" or ...");
        }
        text.push('\n');
    }
    text
}

fn format_operation<M: Model>(operation: &Operation<M::Op, M::Ret>) -> String {
    let Operation {
        client,
        call,
        ret,
        input,
        output,
    } = operation;
    let input = truncated_debug(input);
    match (ret, output) {
        (Some(ret), Some(output)) => format!(
            "{call:?} .. {ret:?} client {client}: {input} -> {}",
            truncated_debug(output)
        ),
        (Some(ret), None) => {
            format!("{call:?} .. {ret:?} client {client}: {input} -> executed, reply lost")
        }
        (None, _) => format!("{call:?} .. unknown client {client}: {input}"),
    }
}

fn truncated_debug(value: &impl std::fmt::Debug) -> String {
    let mut text = format!("{value:?}");
    if text.len() > VALUE_BYTES_MAX {
        text.truncate(text.floor_char_boundary(VALUE_BYTES_MAX));
        text.push_str("...");
    }
    text
}

#[cfg(test)]
mod tests {
    use super::super::tests::{Register, RegisterOperation, read, unknown_write, write};
    use super::*;

    #[test]
    fn shows_earlier_concurrent_and_unanswered_operations() {
        let operations = [
            write(1, 0, 10),
            unknown_write(2, 5),
            write(3, 12, 30),
            read(9, 15, 20),
            read(3, 40, 50),
        ];
        let text = text(&operations, 3, &[], &[1, 2]);
        assert_eq!(
            text,
            "before:\n  \
             0.000000000s .. 0.000000010s client 1: Some(1) -> 0\n\
             concurrent:\n  \
             0.000000012s .. 0.000000030s client 3: Some(3) -> 0\n\
             never answered:\n  \
             0.000000005s .. unknown client 2: Some(2)\n\
             no order explains:\n  \
             0.000000015s .. 0.000000020s client 0: None -> 9\n\
             reachable state just before: 1 or 2\n"
        );
    }

    #[test]
    fn a_contradiction_shows_all_its_operations() {
        let operations = [write(1, 0, 10), write(2, 11, 12), read(1, 13, 20)];
        let text = text(&operations, 2, &[0, 1], &[]);
        assert_eq!(
            text,
            "no order explains:\n  \
             0.000000013s .. 0.000000020s client 0: None -> 1\n\
             together with:\n  \
             0.000000000s .. 0.000000010s client 1: Some(1) -> 0\n  \
             0.000000011s .. 0.000000012s client 2: Some(2) -> 0\n"
        );
    }

    #[test]
    fn long_texts_are_shortened() {
        assert_eq!(
            truncated_debug(&"é".repeat(1000)).len(),
            VALUE_BYTES_MAX - 1 + "...".len()
        );
    }

    fn text(
        operations: &[RegisterOperation],
        at: usize,
        because: &[usize],
        states: &[u32],
    ) -> String {
        let stuck = Stuck {
            culprit: at,
            conflicts: because.to_vec(),
            states: states.to_vec(),
        };
        format_failure::<Register>(&operations.iter().collect::<Vec<_>>(), &stuck)
    }
}
