//! The two programs of an upgrade.

/// One of the two programs of an upgrade. Without an upgrade there is only the new one.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Age {
    Old,
    New,
}
