//! Falls back to unicast copies while group packets are being lost.
//!
//! Gateways and routers can't be probed. If one is down, each operation would have to time out
//! before reaching a node by unicast. To avoid that, a run of operations is unicast to every node
//! as well, and then one tries the group alone again.

/// Length of the first run, in operations. It doubles with each further loss.
const COPIES_MIN: u32 = 64;
const COPIES_MAX: u32 = 1 << 14;

#[derive(Debug)]
pub(super) struct GroupLoss {
    left: u32,
    next: u32,
}

impl GroupLoss {
    pub(super) const fn new() -> Self {
        Self {
            left: 0,
            next: COPIES_MIN,
        }
    }

    /// Returns whether to unicast the next operation too, and counts it.
    pub(super) const fn needs_copies(&mut self) -> bool {
        let is_in_run = self.left > 0;
        self.left = self.left.saturating_sub(1);
        is_in_run
    }

    /// Records the reply to an operation that was first sent to the group alone.
    pub(super) fn answered(&mut self, after_unicast: bool) {
        if !after_unicast {
            self.next = COPIES_MIN;
        } else if self.left == 0 {
            self.left = self.next;
            self.next = (self.next * 2).min(COPIES_MAX);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_group_is_tried_again_after_ever_more_operations() {
        let mut loss = GroupLoss::new();
        assert!(!loss.needs_copies());
        let mut count = || {
            loss.answered(true);
            let mut copies = 0;
            while loss.needs_copies() {
                copies += 1;
            }
            copies
        };
        assert_eq!([count(), count(), count()], [64, 128, 256]);
        loss.answered(false);
        loss.answered(true);
        assert_eq!(loss.left, COPIES_MIN, "the group has worked in between");
    }
}
