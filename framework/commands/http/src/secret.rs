use ring::digest::{SHA256, digest};
use ring::rand::{SystemRandom, generate};

/// The hash of a secret. Lookups use this, so that their timing reveals nothing about the stored
/// secrets.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(crate) struct Fingerprint([u8; 32]);

impl Fingerprint {
    pub(crate) fn of(secret: &str) -> Self {
        let hash = digest(&SHA256, secret.as_bytes());
        Self(hash.as_ref().try_into().expect("SHA-256 has 32 bytes"))
    }
}

pub(crate) fn random() -> String {
    let random = generate(&SystemRandom::new()).expect("the system RNG is available");
    format!("{:032x}", u128::from_be_bytes(random.expose()))
}
