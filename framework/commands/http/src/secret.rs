//! Secrets with which callers authenticate: bearer tokens, and the random names of sessions.

use ring::digest::{SHA256, digest};
use ring::rand::{SystemRandom, generate};

/// The hash of a secret. Tables are searched by it, so that the time of a search reveals nothing
/// about the secrets in them.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(crate) struct Fingerprint([u8; 32]);

impl Fingerprint {
    pub(crate) fn of(secret: &str) -> Self {
        Self(
            digest(&SHA256, secret.as_bytes())
                .as_ref()
                .try_into()
                .expect("SHA-256 has 32 bytes"),
        )
    }
}

/// Returns 128 unpredictable bits as hexadecimal digits.
pub(crate) fn draw() -> String {
    let random = generate(&SystemRandom::new()).expect("the kernel has random numbers");
    format!("{:032x}", u128::from_be_bytes(random.expose()))
}
