/// Which of an upgrade's two binaries. Without an upgrade, there is only the new one.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Age {
    Old,
    New,
}
