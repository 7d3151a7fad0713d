//! Events that the module reports to the service after a write.

// The topics, or kinds of subscription.
pub(crate) const CHANNEL: u8 = 0;
pub(crate) const PATTERN: u8 = 1;
pub(crate) const SHARD: u8 = 2;

/// Limits the bytes that one log entry publishes, so they fit in a session's outbox along with its
/// replies.
pub(crate) const PUBLISHED_MAX: usize = 24 << 20;

/// An effect of a write, which is the same on all replicas.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Event<'a> {
    Changed {
        db: u8,
        key: &'a [u8],
    },
    /// One or all databases were emptied.
    Flushed,
    Swapped(u8, u8),
    /// A message for the subscribers of `name`: a RESP array, or empty past [`PUBLISHED_MAX`].
    Published {
        topic: u8,
        name: &'a [u8],
        message: &'a [u8],
    },
    /// A script called a write command. Some, such as `XACK`, cause no other event.
    ScriptWrote,
    /// The digest of a changed value, for comparing replicas.
    Digest(&'a [u8]),
    /// An increment of the named `INFO` counter. Reads report this too.
    Counted(&'a [u8], u64),
}

impl<'a> Event<'a> {
    /// Appends a tag, two bytes and two length-prefixed strings.
    #[allow(dead_code, reason = "only the module writes events")]
    pub(crate) fn emit(self, out: &mut Vec<u8>) {
        let number;
        let (head, strings): (_, [&[u8]; 2]) = match self {
            Self::Changed { db, key } => ([0, db, 0], [key, b""]),
            Self::Flushed => ([1, 0, 0], [b"", b""]),
            Self::Swapped(one, other) => ([2, one, other], [b"", b""]),
            Self::Published {
                topic,
                name,
                message,
            } => ([3, topic, 0], [name, message]),
            Self::ScriptWrote => ([5, 0, 0], [b"", b""]),
            Self::Digest(digest) => ([4, 0, 0], [digest, b""]),
            Self::Counted(name, count) => {
                number = count.to_le_bytes();
                ([6, 0, 0], [name, &number])
            }
        };

        out.extend_from_slice(&head);
        for string in strings {
            out.extend_from_slice(&(string.len() as u32).to_le_bytes());
            out.extend_from_slice(string);
        }
    }

    pub(crate) fn parse_all(mut input: &'a [u8]) -> impl Iterator<Item = Self> {
        std::iter::from_fn(move || {
            let &[tag, one, other] = input.split_off(..3)? else {
                return None;
            };
            let mut string = || {
                let len = u32::from_le_bytes(input.split_off(..4)?.try_into().ok()?);
                input.split_off(..len as usize)
            };
            let first = string()?;
            let second = string()?;

            Some(match tag {
                0 => Self::Changed {
                    db: one,
                    key: first,
                },
                1 => Self::Flushed,
                2 => Self::Swapped(one, other),
                3 => Self::Published {
                    topic: one,
                    name: first,
                    message: second,
                },
                4 => Self::Digest(first),
                6 => Self::Counted(first, u64::from_le_bytes(second.try_into().ok()?)),
                _ => Self::ScriptWrote,
            })
        })
    }
}
