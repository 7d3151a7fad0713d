pub(super) use hovercraft_multicast::message::kind::{AGG_COMMIT, APPEND, APPEND_ACK, ARM, ARMED};

pub(super) const HEARTBEAT: u8 = 3;
pub(super) const COMMIT_NOTICE: u8 = 4;
pub(super) const VOTE: u8 = 5;
pub(super) const VOTE_REPLY: u8 = 6;
pub(super) const TIMEOUT_NOW: u8 = 7;
pub(super) const FETCH: u8 = 8;
pub(super) const BODIES: u8 = 9;
pub(super) const FORWARD_IDS: u8 = 10;
pub(super) const REFUSED: u8 = 11;
pub(super) const MEMBERS_QUERY: u8 = 12;
pub(super) const MEMBERS: u8 = 13;
pub(super) const BEHIND: u8 = 14;
pub(super) const SNAPSHOT_FETCH: u8 = 15;
pub(super) const SNAPSHOT_CHUNK: u8 = 16;
pub(super) const SNAPSHOT_MISSING: u8 = 17;
pub(super) const HOLD: u8 = 18;
pub(super) const INSTALLED: u8 = 19;
pub(super) const STATE_HASH: u8 = 25;
pub(super) const LOCATE: u8 = 26;
pub(super) const LOCATED: u8 = 27;
pub(super) const PROBE: u8 = 30;
pub(super) const PROBED: u8 = 31;
pub(super) const PEER_HELLO_ACK: u8 = 33;
pub(super) const REPAIR_FETCH: u8 = 34;
pub(super) const REPAIR_REPLY: u8 = 35;
pub(super) const READ_ROUND: u8 = 36;
pub(super) const READ_ACK: u8 = 37;
pub(super) const DEAF: u8 = 40;
pub(super) const SLOW_SERVICE: u8 = 41;
pub(super) const EXECUTION_REPORT: u8 = 42;
pub(super) const OCCUPATION: u8 = 43;
pub(super) const STANDS: u8 = 44;

/// Whether a node may send this kind of message before it has a term.
pub(super) fn allows_term_zero(kind: u8) -> bool {
    matches!(
        kind,
        FETCH
            | BODIES
            | FORWARD_IDS
            | REFUSED
            | MEMBERS_QUERY
            | MEMBERS
            | PEER_HELLO_ACK
            | LOCATE
            | LOCATED
            | PROBE
            | PROBED
            | REPAIR_REPLY
    )
}
