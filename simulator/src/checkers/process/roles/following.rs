//! A follower suspects its leader neither too early nor too late. See
//! docs/internals/protocol/elections.md#detecting-the-failure.

use hovercraft_core::message::{Envelope, Message};
use hovercraft_core::{MemberId, Node};

use super::{ELECTION_TICKS, SILENCE_TICKS_MAX, SLACK_TICKS};
use crate::checkers::process::rule::require;
use crate::checkers::violation::Result;

/// The shortest silence after which a follower may suspect its leader.
const IDLE_SILENCE_TICKS_MIN: u64 = 12;
/// The same, if a request is waiting for its Append.
const BUSY_SILENCE_TICKS_MIN: u64 = 7;

/// A follower's record of the messages from its current leader. Times are in ticks.
#[derive(Debug)]
pub(super) struct Following {
    leader: MemberId,
    boot_id: Option<u64>,
    /// The last sign of life.
    heard: u64,
    /// The last heartbeat or Append.
    led: u64,
    /// The last datagram that may have completed an Append.
    fragment: u64,
    may_await_append: bool,
    has_exited: bool,
}

impl Following {
    pub(super) fn new(leader: MemberId, now: u64) -> Self {
        Self {
            leader,
            boot_id: None,
            heard: now,
            led: now,
            fragment: now,
            may_await_append: false,
            has_exited: false,
        }
    }

    pub(super) fn on_request(&mut self) {
        self.may_await_append = true;
    }

    pub(super) fn on_fragment(&mut self, now: u64) {
        self.fragment = now;
    }

    /// Records a message of the current term.
    pub(super) fn on_accepted(&mut self, now: u64, envelope: &Envelope, message: &Message) {
        if envelope.from != self.leader {
            return;
        }
        match message {
            Message::Heartbeat(_) | Message::Append(_) => self.led = now,
            Message::CommitNotice(_)
            | Message::ReadRound(_)
            | Message::Fetch(_)
            | Message::Bodies(_)
            | Message::SnapshotChunk(_) => {}
            _ => return,
        }
        self.heard = now;
        self.boot_id = Some(envelope.boot_id);
        self.may_await_append = false;
    }

    pub(super) fn has_heard_recently(&self, now: u64) -> bool {
        now - self.heard + SLACK_TICKS < ELECTION_TICKS
    }

    /// Checks a node that has just learned of an exit.
    pub(super) fn check_exit(&mut self, node: &Node, member: MemberId, boot_id: u64) -> Result {
        let is_leader = member == self.leader;
        self.has_exited |= is_leader && self.boot_id.is_none_or(|known| known == boot_id);

        let is_known = is_leader && self.boot_id == Some(boot_id);
        let rule = "a follower must suspect its leader as soon as that process has exited \
                    (docs/internals/protocol/elections.md#detecting-the-failure)";
        let holds = !is_known || node.consensus().leader() != Some(member);
        require(holds, node, rule, || format!("still follows {member:?}"))
    }

    /// Checks a node that still follows the leader.
    pub(super) fn check_patience(&self, now: u64, node: &Node) -> Result {
        let silence = now - self.led.max(self.fragment);
        let rule = "a follower must suspect its leader after 80 ticks without a heartbeat or \
                    Append (docs/internals/protocol/elections.md#detecting-the-failure)";
        require(
            silence <= SILENCE_TICKS_MAX + SLACK_TICKS,
            node,
            rule,
            || format!("still waits at tick {now}: {self:?}"),
        )
    }

    /// Checks a node that has given the leader up.
    pub(super) fn check_suspicion(&self, now: u64, node: &Node) -> Result {
        let silence_min = if self.may_await_append {
            BUSY_SILENCE_TICKS_MIN
        } else {
            IDLE_SILENCE_TICKS_MIN
        };
        let has_reason = self.has_exited
            || now - self.heard + SLACK_TICKS >= silence_min
            || now - self.led + SLACK_TICKS >= SILENCE_TICKS_MAX;
        let rule = "a follower must not suspect a leader that it hears \
                    (docs/internals/protocol/elections.md#detecting-the-failure)";
        require(has_reason, node, rule, || {
            format!("gave it up at tick {now}: {self:?}")
        })
    }
}
