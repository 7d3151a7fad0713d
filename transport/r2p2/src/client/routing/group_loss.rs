//! Falls back to unicast while packets sent to the group's address are being lost.
//!
//! The client can't probe a gateway or router to see whether it's up. While it's down, every
//! operation would have to time out before being retried by unicast. So once an operation has
//! needed unicast, the client also unicasts the next run of operations to every node. After that
//! run, it tries the group's address alone again.

/// In operations. The run doubles with each further loss.
const RUN_LEN_MIN: u32 = 64;
const RUN_LEN_MAX: u32 = 1 << 14;

#[derive(Debug)]
pub(super) struct GroupLoss {
    run_remaining: u32,
    next_run_len: u32,
}

impl GroupLoss {
    pub(super) const fn new() -> Self {
        Self {
            run_remaining: 0,
            next_run_len: RUN_LEN_MIN,
        }
    }

    pub(super) const fn take_unicast_turn(&mut self) -> bool {
        let is_in_run = self.run_remaining > 0;
        self.run_remaining = self.run_remaining.saturating_sub(1);
        is_in_run
    }

    pub(super) fn on_reply(&mut self, after_unicast: bool) {
        if !after_unicast {
            self.next_run_len = RUN_LEN_MIN;
        } else if self.run_remaining == 0 {
            // Only between runs. Operations that time out together would otherwise each double the
            // length.
            self.run_remaining = self.next_run_len;
            tracing::debug!(
                operations = self.run_remaining,
                "the group's address seems unreachable; also sending to each node"
            );
            self.next_run_len = (self.next_run_len * 2).min(RUN_LEN_MAX);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_group_is_tried_again_after_ever_more_operations() {
        let mut loss = GroupLoss::new();
        assert!(!loss.take_unicast_turn());
        let mut count = || {
            loss.on_reply(true);
            let mut copies = 0;
            while loss.take_unicast_turn() {
                copies += 1;
            }
            copies
        };
        assert_eq!([count(), count(), count()], [64, 128, 256]);
        loss.on_reply(false);
        loss.on_reply(true);
        assert_eq!(
            loss.run_remaining, RUN_LEN_MIN,
            "the group has worked in between"
        );
    }
}
