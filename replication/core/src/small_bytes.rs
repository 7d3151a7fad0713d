use std::fmt;
use std::ops::Deref;

use bytes::{Bytes, BytesMut};

/// The most that fits inline without making the enum larger than a tagged [`Bytes`].
const SHORT_MAX: usize = 38;

/// A cached reply or table value.
///
/// Long values are reference-counted, because snapshots and views clone them.
#[derive(Clone)]
pub(crate) enum SmallBytes {
    Short { len: u8, bytes: [u8; SHORT_MAX] },
    Long(Bytes),
}

impl SmallBytes {
    #[inline]
    pub(crate) fn new(from: &[u8]) -> Self {
        if from.len() > SHORT_MAX {
            return Self::Long(Bytes::copy_from_slice(from));
        }

        let mut bytes = [0; SHORT_MAX];
        bytes[..from.len()].copy_from_slice(from);
        Self::Short {
            len: from.len() as u8,
            bytes,
        }
    }

    #[inline(always)]
    pub(crate) fn overwrite(&mut self, from: &[u8]) {
        match self {
            Self::Short { len, bytes } if from.len() <= SHORT_MAX => {
                bytes[..from.len()].copy_from_slice(from);
                *len = from.len() as u8;
            }
            _ => self.overwrite_long(from),
        }
    }

    fn overwrite_long(&mut self, from: &[u8]) {
        match self {
            Self::Long(bytes) if bytes.len() == from.len() && bytes.is_unique() => {
                let mut buffer = BytesMut::from(std::mem::take(bytes));
                buffer.copy_from_slice(from);
                *bytes = buffer.freeze();
            }
            _ => *self = Self::new(from),
        }
    }

    pub(crate) fn to_bytes(&self) -> Bytes {
        match self {
            Self::Short { .. } => Bytes::copy_from_slice(self),
            Self::Long(bytes) => bytes.clone(),
        }
    }
}

impl Deref for SmallBytes {
    type Target = [u8];

    #[inline]
    fn deref(&self) -> &[u8] {
        match self {
            Self::Short { len, bytes } => &bytes[..usize::from(*len)],
            Self::Long(bytes) => bytes,
        }
    }
}

impl fmt::Debug for SmallBytes {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_list().entries(self.iter()).finish()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn any_length_replaces_any_other_and_leaves_a_copy_alone() {
        let lengths = [0, 1, SHORT_MAX, SHORT_MAX + 1, 2 * SHORT_MAX];
        for (old, new) in lengths
            .into_iter()
            .flat_map(|old| lengths.map(|new| (vec![1; old], vec![2; new])))
        {
            let mut bytes = SmallBytes::new(&old);
            let kept = (bytes.clone(), bytes.to_bytes());
            bytes.overwrite(&new);
            assert_eq!(
                (&*bytes, &*kept.0, &*kept.1),
                (&new[..], &old[..], &old[..])
            );
        }
    }

    #[test]
    fn long_bytes_that_nothing_shares_keep_their_memory() {
        let mut bytes = SmallBytes::new(&[1; 100]);
        let place = bytes.to_bytes().as_ptr();
        bytes.overwrite(&[2; 100]);
        assert_eq!((bytes.as_ptr(), &*bytes), (place, &[2; 100][..]));
    }
}
