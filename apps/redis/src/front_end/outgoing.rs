use crate::request::Part;

/// Work that a connection has produced, to be sent to the cluster on behalf of `user`.
#[derive(Debug)]
pub(super) struct Outgoing {
    pub(super) user: usize,
    pub(super) part: Part,
}
