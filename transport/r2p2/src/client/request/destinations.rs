use crate::Address;
use crate::client::outcome::Target;

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Path {
    Sticky(Address),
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
    pub(crate) is_unicast_to_all: bool,
    pub(crate) fallback_node: Option<Address>,
}

impl<'a> Destinations<'a> {
    pub(crate) const fn group(unreached: &'a [Address]) -> Self {
        Self {
            target: Target::Group,
            path: Path::Full,
            copies: unreached,
            is_unicast_to_all: false,
            fallback_node: None,
        }
    }

    pub(crate) const fn reader(node: Address) -> Self {
        Self {
            target: Target::Address(node),
            path: Path::Reader(node),
            copies: &[],
            is_unicast_to_all: false,
            fallback_node: None,
        }
    }
}
