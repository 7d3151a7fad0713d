//! Test fixtures for the checkers.

use hovercraft_core::log::entry::{Entry, EntryKind, RequestHead};
use hovercraft_core::membership::{Member, MemberRole};
use hovercraft_core::{Incarnation, MemberId, Membership, NodeId};
use r2p2::Digest;
use r2p2::wire::Session;

use crate::addresses::addresses;

pub(super) const N1: NodeId = NodeId(1);
pub(super) const N2: NodeId = NodeId(2);
pub(super) const M1: MemberId = first(1);
pub(super) const M2: MemberId = first(2);
pub(super) const M3: MemberId = first(3);
pub(super) const M4: MemberId = first(4);
pub(super) const M2_AGAIN: MemberId = MemberId::new(N2, Incarnation(2));

const fn first(id: u16) -> MemberId {
    MemberId::new(NodeId(id), Incarnation(1))
}

pub(super) fn group(voters: u16) -> Membership {
    Membership::from_voters((1..=voters).map(|id| (first(id), addresses(id))))
}

pub(super) fn with_learner(voters: u16, learner: u16) -> Membership {
    with(voters, learner, MemberRole::Learner { promote: true })
}

pub(super) fn with_joining(voters: u16, joining: u16) -> Membership {
    with(voters, joining, MemberRole::Joining)
}

fn with(voters: u16, id: u16, role: MemberRole) -> Membership {
    let mut membership = group(voters);
    membership.members.insert(
        first(id),
        Member {
            role,
            addresses: addresses(id),
        },
    );
    membership
}

/// Returns a write of session 5.
pub(super) fn write(seq: u64) -> Entry {
    let session = Some(Session {
        client: 5,
        seq,
        first_unacked: 0,
    });
    let request = RequestHead {
        session,
        identity: Digest(seq.into()),
        ..RequestHead::NONE
    };
    Entry {
        kind: EntryKind::Request,
        replier: N1,
        request,
        ..Entry::term_start()
    }
}
