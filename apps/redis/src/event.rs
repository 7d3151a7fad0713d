//! Events that the module reports to the service after a write.

/// Index of the subscriptions to plain channels. `PATTERN` and `SHARD` are the other two kinds of
/// subscriptions.
pub(crate) const CHANNEL: u8 = 0;
pub(crate) const PATTERN: u8 = 1;
pub(crate) const SHARD: u8 = 2;

/// Maximum bytes of messages that one log entry may publish. Together with the entry's replies,
/// they fit into a session's outbox (its queue of messages for the client).
pub(crate) const PUBLISHED_MAX: usize = 24 << 20;

/// An effect of a Redis write command, such as a changed key, that the module in the Redis server
/// reports. All replicas see the same events.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Event<'a> {
    Changed {
        db: u8,
        key: &'a [u8],
    },
    /// One or all databases were emptied.
    Flushed,
    Swapped(u8, u8),
    /// A Pub/Sub message was published for the subscribers of `name`. `message` is a RESP array, or
    /// is empty if the log entry's messages would together exceed [`PUBLISHED_MAX`].
    Published {
        topic: u8,
        name: &'a [u8],
        message: &'a [u8],
    },
    /// A script has called a write command. Some write commands, such as `XACK`, cause no other
    /// event.
    ScriptWrote,
    /// Digest of a value that the write has changed, by which the results of the replicas are
    /// compared.
    Digest(&'a [u8]),
    /// An increment of an `INFO` counter that only the Redis server can observe, as (name, amount).
    /// Reads also produce this event.
    Counted(&'a [u8], u64),
}

impl<'a> Event<'a> {
    /// Appends the event: a tag, two small numbers, and two strings with their lengths.
    #[allow(dead_code, reason = "only the module writes events")]
    pub(crate) fn emit(self, to: &mut Vec<u8>) {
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
        to.extend_from_slice(&head);
        for string in strings {
            to.extend_from_slice(&(string.len() as u32).to_le_bytes());
            to.extend_from_slice(string);
        }
    }

    pub(crate) fn parse_all(mut from: &'a [u8]) -> impl Iterator<Item = Self> {
        std::iter::from_fn(move || {
            let &[tag, one, other] = from.split_off(..3)? else {
                return None;
            };
            let mut string = || {
                let len = u32::from_le_bytes(from.split_off(..4)?.try_into().ok()?);
                from.split_off(..len as usize)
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
