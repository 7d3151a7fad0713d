use hovercraft_core::Node;

use crate::checkers::violation::{Result, Violation};

/// Reports a violation of `rule` unless `holds`.
///
/// `what` describes what the node did.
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
