//! Detects that packets to the group's address do not arrive, and adds unicast copies for a while.
//!
//! This is for a gateway or router, which cannot be probed. If it is down, an operation ends only
//! after its retransmissions have gone to a single node. So the next operations go to each node at
//! once, as well as to the group. Then one operation tries the group alone again.

/// Number of operations that are also sent to each node by unicast after the first loss of a
/// request to the group's address.
const COPIES_MIN: u32 = 64;
/// Maximum number of operations that are also sent to each node by unicast, before the client tries
/// the group's address alone again.
const COPIES_MAX: u32 = 1 << 14;

/// Decides which operations are also sent to each node by unicast, because requests to the group's
/// address were lost.
#[derive(Debug)]
pub(super) struct GroupLoss {
    /// Number of upcoming operations that the client will send to each node by unicast, in addition
    /// to sending them to the group's address.
    left: u32,
    /// Length, in operations, of the next period in which the client also sends each operation to
    /// every node by unicast. That period begins when a request that was sent to the group's
    /// address is lost again.
    next: u32,
}

impl GroupLoss {
    pub(super) const fn new() -> Self {
        Self {
            left: 0,
            next: COPIES_MIN,
        }
    }

    /// Returns whether the first transmission of the next operation must also go to each node by
    /// unicast. If so, decrements the number of operations that still get such copies.
    pub(super) const fn takes_copy(&mut self) -> bool {
        let takes = self.left > 0;
        self.left = self.left.saturating_sub(1);
        takes
    }

    /// Records the reply to an operation that was first sent only to the group's address.
    /// `after_unicast` is whether the reply came only after retransmissions to single nodes.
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
        assert!(!loss.takes_copy());
        let mut count = || {
            loss.answered(true);
            let mut copies = 0;
            while loss.takes_copy() {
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
