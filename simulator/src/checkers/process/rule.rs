//! The violation that all checkers of a process report.

use hovercraft_core::Node;

use crate::checkers::violation::{Result, Violation};

/// Returns a violation of `rule` by `node`, unless `holds`. `what` says what the node does.
pub(super) fn require(
    holds: bool,
    node: &Node,
    rule: &'static str,
    what: impl FnOnce() -> String,
) -> Result {
    if holds {
        Ok(())
    } else {
        Err(Violation::RuleBroken {
            rule,
            node: node.me().node(),
            what: what(),
        })
    }
}
