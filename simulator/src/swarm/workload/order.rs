//! Checks from the replies alone that ordered writes were executed in the order of submission.

use std::collections::BTreeMap;

use r2p2::client::Ticket;

/// The operation number of each answered write, by session and ticket.
#[derive(Default)]
pub(super) struct WriteOrder(BTreeMap<(u64, Ticket), u64>);

impl WriteOrder {
    pub(super) fn record(
        &mut self,
        session: u64,
        ticket: Ticket,
        number: u64,
    ) -> Result<(), String> {
        let key = (session, ticket);
        let earlier = self.0.range((session, Ticket(0))..key).next_back();
        let later = self.0.range(key..=(session, Ticket(u64::MAX))).next();
        let overtaken = earlier.filter(|(_, other)| **other > number);
        if let Some(((_, other), _)) = overtaken.or(later.filter(|(_, other)| **other < number)) {
            return Err(format!(
                "had {ticket:?} and {other:?} executed in the wrong order"
            ));
        }
        self.0.insert(key, number);
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_overtaking_write_is_found_whichever_reply_comes_first() {
        let mut order = WriteOrder::default();
        assert_eq!(order.record(1, Ticket(5), 50), Ok(()));
        assert_eq!(order.record(1, Ticket(3), 40), Ok(()));
        assert_eq!(order.record(2, Ticket(6), 10), Ok(()));
        assert!(order.record(1, Ticket(4), 60).is_err());
        assert!(order.record(1, Ticket(7), 45).is_err());
    }
}
