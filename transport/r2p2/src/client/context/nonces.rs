//! Numbers that identify the requests that have no sequence number in a session
//! (docs/internals/protocol/keys.md).

use crate::wire::Session;

/// Generates identifiers for those requests of a client that have no session sequence number.
/// Session updates, such as keep-alives, get serial numbers. The other requests get nonces.
#[derive(Debug)]
pub(crate) struct Nonces {
    last: u64,
    last_update: u32,
}

impl Nonces {
    /// Creates a source whose nonces count up after `seed`, and whose session update numbers count
    /// up after `last_update`.
    pub(crate) const fn new(seed: u64, last_update: u32) -> Self {
        Self {
            last: seed,
            last_update: last_update & Session::UPDATE_NUMBER_MAX,
        }
    }

    /// Returns the next nonce. It is never 0, which nodes interpret as no nonce.
    pub(crate) fn take(&mut self) -> u64 {
        self.last = self.last.wrapping_add(1).max(1);
        self.last
    }

    /// Returns the serial number of the next session update or SACK.
    pub(crate) const fn take_update(&mut self) -> u32 {
        self.last_update = (self.last_update + 1) & Session::UPDATE_NUMBER_MAX;
        self.last_update
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn numbers_wrap_within_their_ranges() {
        let mut nonces = Nonces {
            last: u64::MAX - 1,
            last_update: Session::UPDATE_NUMBER_MAX - 1,
        };
        assert_eq!([(); 3].map(|()| nonces.take()), [u64::MAX, 1, 2]);
        assert_eq!(
            [(); 2].map(|()| nonces.take_update()),
            [Session::UPDATE_NUMBER_MAX, 0]
        );
    }
}
