use crate::Address;
use crate::client::outcome::Target;

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Path {
    /// To the presumed leader only.
    Sticky(Address),
    /// To one node, as a direct read.
    Reader(Address),
    /// To the group, as a read that may be answered with or without a log entry.
    AnyReader,
    /// To the group and possibly also one node or, for an admin request, to its target.
    Full,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct Destinations<'a> {
    pub(crate) target: Target,
    pub(crate) path: Path,
    /// Nodes that also get a unicast copy, because group packets may not reach them.
    pub(crate) copies: &'a [Address],
    pub(crate) to_each: bool,
    pub(crate) in_turn: Option<Address>,
}

impl<'a> Destinations<'a> {
    pub(crate) const fn group(unreached: &'a [Address]) -> Self {
        Self {
            target: Target::Group,
            path: Path::Full,
            copies: unreached,
            to_each: false,
            in_turn: None,
        }
    }

    pub(crate) const fn reader(node: Address) -> Self {
        Self {
            target: Target::Address(node),
            path: Path::Reader(node),
            copies: &[],
            to_each: false,
            in_turn: None,
        }
    }
}
