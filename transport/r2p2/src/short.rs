use bytes::Bytes;

/// Returns a copy of `bytes` that's cheap to clone.
///
/// A [`Bytes`] copied from a slice allocates a reference count on its first clone, and every body
/// gets cloned. [`Bytes::from_owner`] stores the count with the data.
pub(crate) fn copy(bytes: &[u8]) -> Bytes {
    match bytes.len() {
        0 => Bytes::new(),
        1..=31 => Bytes::from_owner(Inline::<31>::new(bytes)),
        32..=63 => Bytes::from_owner(Inline::<63>::new(bytes)),
        64..=127 => Bytes::from_owner(Inline::<127>::new(bytes)),
        // Here the copy dominates the cost of the second allocation.
        _ => Bytes::copy_from_slice(bytes),
    }
}

struct Inline<const MAX: usize> {
    len: u8,
    bytes: [u8; MAX],
}

impl<const MAX: usize> Inline<MAX> {
    fn new(from: &[u8]) -> Self {
        let mut bytes = [0; MAX];
        bytes[..from.len()].copy_from_slice(from);
        Self {
            len: from.len() as u8,
            bytes,
        }
    }
}

impl<const MAX: usize> AsRef<[u8]> for Inline<MAX> {
    fn as_ref(&self) -> &[u8] {
        &self.bytes[..usize::from(self.len)]
    }
}

#[cfg(test)]
mod tests {
    #[test]
    fn copies_bodies_of_every_length() {
        let all: Vec<u8> = (0..=255).collect();
        for len in 0..=all.len() {
            let copy = super::copy(&all[..len]);
            assert_eq!((&copy[..], &copy.clone()[..]), (&all[..len], &all[..len]));
        }
    }
}
