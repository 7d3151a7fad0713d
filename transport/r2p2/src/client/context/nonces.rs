use crate::wire::Session;

#[derive(Debug)]
pub(crate) struct Nonces {
    last_nonce: u64,
    last_update: u32,
}

impl Nonces {
    pub(crate) const fn new(seed: u64, last_update: u32) -> Self {
        Self {
            last_nonce: seed,
            last_update: last_update & Session::UPDATE_NUMBER_MAX,
        }
    }

    /// Never returns 0, which nodes treat as no nonce.
    pub(crate) fn next_nonce(&mut self) -> u64 {
        self.last_nonce = self.last_nonce.wrapping_add(1).max(1);
        self.last_nonce
    }

    pub(crate) const fn next_update_number(&mut self) -> u32 {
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
            last_nonce: u64::MAX - 1,
            last_update: Session::UPDATE_NUMBER_MAX - 1,
        };
        assert_eq!([(); 3].map(|()| nonces.next_nonce()), [u64::MAX, 1, 2]);
        assert_eq!(
            [(); 2].map(|()| nonces.next_update_number()),
            [Session::UPDATE_NUMBER_MAX, 0]
        );
    }
}
