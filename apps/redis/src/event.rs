//! Events that the module reports to the service after a write.

// The topics, or kinds of subscription.
pub(crate) const CHANNEL: u8 = 0;
pub(crate) const PATTERN: u8 = 1;
pub(crate) const SHARD: u8 = 2;

const TAG_CHANGED: u8 = 0;
const TAG_FLUSHED: u8 = 1;
const TAG_SWAPPED: u8 = 2;
const TAG_PUBLISHED: u8 = 3;
const TAG_DIGEST: u8 = 4;
const TAG_SCRIPT_WROTE: u8 = 5;
const TAG_COUNTED: u8 = 6;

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
    /// Appends the event as a tag, two one-byte fields and two length-prefixed strings.
    #[allow(dead_code, reason = "only the module writes events")]
    pub(crate) fn emit(self, out: &mut Vec<u8>) {
        let count_bytes;
        let (head, strings): (_, [&[u8]; 2]) = match self {
            Self::Changed { db, key } => ([TAG_CHANGED, db, 0], [key, b""]),
            Self::Flushed => ([TAG_FLUSHED, 0, 0], [b"", b""]),
            Self::Swapped(one, other) => ([TAG_SWAPPED, one, other], [b"", b""]),
            Self::Published {
                topic,
                name,
                message,
            } => ([TAG_PUBLISHED, topic, 0], [name, message]),
            Self::ScriptWrote => ([TAG_SCRIPT_WROTE, 0, 0], [b"", b""]),
            Self::Digest(digest) => ([TAG_DIGEST, 0, 0], [digest, b""]),
            Self::Counted(name, count) => {
                count_bytes = count.to_le_bytes();
                ([TAG_COUNTED, 0, 0], [name, &count_bytes])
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
            let &[tag, first_byte, second_byte] = input.split_off(..3)? else {
                return None;
            };
            let mut next_string = || {
                let len = u32::from_le_bytes(input.split_off(..4)?.try_into().ok()?);
                input.split_off(..len as usize)
            };
            let first = next_string()?;
            let second = next_string()?;

            Some(match tag {
                TAG_CHANGED => Self::Changed {
                    db: first_byte,
                    key: first,
                },
                TAG_FLUSHED => Self::Flushed,
                TAG_SWAPPED => Self::Swapped(first_byte, second_byte),
                TAG_PUBLISHED => Self::Published {
                    topic: first_byte,
                    name: first,
                    message: second,
                },
                TAG_DIGEST => Self::Digest(first),
                TAG_COUNTED => Self::Counted(first, u64::from_le_bytes(second.try_into().ok()?)),
                _ => Self::ScriptWrote,
            })
        })
    }
}
