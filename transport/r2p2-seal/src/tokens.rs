//! Address tokens, with which a client proves that it receives packets at its address.

use r2p2::Address;

use crate::key::{GateKey, Secret};
use crate::salt::{SECOND, WallTime};

/// Length of the period for which an address token is issued. The token is also valid in the
/// periods before and after, because nodes do not begin a period at the same instant.
const PERIOD: WallTime = 86_400 * SECOND;

/// Issues and checks address tokens, with which a client proves that it receives packets at its
/// address.
#[derive(Debug)]
pub(crate) struct Tokens {
    key: GateKey,
    /// Cache of the last token: ((client key number, address, period), token). Packets of one
    /// client often follow each other.
    last: Option<((u32, Address, u64), u64)>,
}

impl Tokens {
    pub(crate) fn new(secret: &Secret) -> Self {
        Self { key: GateKey(secret.expand(&[b"addresses"])), last: None }
    }

    /// Returns the address token for the client with the key number `client` at `address`. By
    /// echoing it, the client proves that it receives packets there. Never 0.
    pub(crate) fn issue(&mut self, now: WallTime, client: u32, address: Address) -> u64 {
        // A NAT may choose another port for each node. But on loopback only the port tells users
        // apart.
        let address = if address.ip().is_loopback() { address } else { Address::new(address.ip(), 0) };
        let period = now / PERIOD;
        if let Some((_, token)) = self.last.filter(|(input, _)| *input == (client, address, period)) {
            return token;
        }
        let mut bytes = [0; 6 + Address::LEN];
        bytes[..4].copy_from_slice(&client.to_be_bytes());
        bytes[4..6].copy_from_slice(&(period as u16).to_be_bytes());
        bytes[6..].copy_from_slice(&address.to_bytes());
        let token = self.key.tag(&bytes).max(1);
        self.last = Some(((client, address, period), token));
        token
    }

    pub(crate) fn is_valid(&mut self, now: WallTime, client: u32, address: Address, token: u64) -> bool {
        let times = [now, now.saturating_sub(PERIOD), now + PERIOD];
        token != 0 && times.into_iter().any(|time| self.issue(time, client, address) == token)
    }
}
