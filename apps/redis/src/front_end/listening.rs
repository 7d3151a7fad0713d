//! [`Listening`]: the Sentinel channels and patterns to which one connection subscribes. They are
//! separate from the cluster's channels, so they need neither an authenticated user nor a majority
//! of nodes.

use crate::resp::{Blob, Command, write};

/// Maximum number of Redis Sentinel channels and patterns to which one connection may subscribe.
/// `NAME_LEN_MAX` limits the length of each name, in bytes.
const NAMES_MAX: usize = 64;
const NAME_LEN_MAX: usize = 64;
/// Name prefixes of the channels of Redis Sentinel, without the leading `+` or `-`.
const EVENTS: [&str; 10] = [
    "switch-master",
    "sdown",
    "odown",
    "slave",
    "replica",
    "sentinel",
    "failover",
    "reboot",
    "convert-to",
    "promoted",
];

/// The Sentinel subscriptions of one connection, each as (whether it is a pattern, name).
#[derive(Debug, Default)]
pub(super) struct Listening(Vec<(bool, Blob)>);

impl Listening {
    /// Whether `command` subscribes to or unsubscribes from Redis Sentinel events, so that
    /// [`execute`](Self::execute) handles it. A subscription that exceeds `NAMES_MAX` or
    /// `NAME_LEN_MAX` does not count. `has_only_sentinel` means that the connection may use only
    /// Sentinel commands, so all its channel names count as Sentinel channels.
    pub(super) fn takes(&self, command: &Command, has_only_sentinel: bool) -> bool {
        fn without_sign(name: &[u8]) -> Option<&[u8]> {
            ["+", "-", "[-+]", "[+-]"]
                .iter()
                .find_map(|sign| name.strip_prefix(sign.as_bytes()))
        }
        // node-redis has one name without a sign among its others.
        let is_event = |name| {
            EVENTS.iter().any(|it| {
                without_sign(name)
                    .unwrap_or(name)
                    .starts_with(it.as_bytes())
            })
        };
        let names = || command.arguments().skip(1);
        match command.name {
            "subscribe" | "psubscribe" => {
                let are_events =
                    || names().all(is_event) && names().any(|name| without_sign(name).is_some());
                self.0.len() + command.len() - 1 <= NAMES_MAX
                    && names().all(|name| name.len() <= NAME_LEN_MAX)
                    && (has_only_sentinel || are_events())
            }
            "unsubscribe" | "punsubscribe" => has_only_sentinel || !self.is_empty(),
            _ => false,
        }
    }

    /// Executes `SUBSCRIBE`, `UNSUBSCRIBE` or their forms for patterns, and returns the
    /// confirmations.
    pub(super) fn execute(&mut self, command: &Command, resp3: bool) -> Vec<u8> {
        let is_pattern = command.name.starts_with('p');
        let mut names: Vec<Blob> = command.arguments().skip(1).map(Blob::from).collect();
        if names.is_empty() {
            names.extend(
                self.0
                    .iter()
                    .filter(|own| own.0 == is_pattern)
                    .map(|own| own.1.clone()),
            );
        }
        let confirm = |name, count| {
            let kind = write::bulk(command.name.as_bytes());
            [
                vec![write::push_tag(resp3)],
                b"3\r\n".into(),
                kind,
                name,
                write::integer(count),
            ]
            .concat()
        };
        if names.is_empty() {
            return confirm(write::null(resp3), self.0.len());
        }
        let change = |name: Blob| {
            let encoded = write::bulk(&name);
            let item = (is_pattern, name);
            self.0.retain(|own| *own != item);
            self.0
                .extend((!command.name.contains("un")).then_some(item));
            confirm(encoded, self.0.len())
        };
        names.into_iter().flat_map(change).collect()
    }

    pub(super) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub(super) fn has_pattern_for(&self, channel: &str) -> bool {
        self.0
            .iter()
            .any(|(is_pattern, name)| *is_pattern && matches(name, channel.as_bytes()))
    }

    /// Encodes a message on `channel` as one RESP array for each matching subscription of the
    /// connection.
    pub(super) fn messages(&self, channel: &str, message: &str) -> Vec<Vec<u8>> {
        let channel = channel.as_bytes();
        let message = message.as_bytes();
        let encode = |(is_pattern, name): &(bool, Blob)| match is_pattern {
            true => {
                matches(name, channel).then(|| write::array(&[b"pmessage", name, channel, message]))
            }
            false => (**name == *channel).then(|| write::array(&[b"message", channel, message])),
        };
        self.0.iter().filter_map(encode).collect()
    }
}

/// Whether the glob `pattern` matches `text`, which must be shorter than 64 bytes. The pattern may
/// contain `*`, `?` and character classes such as `[-+]`.
fn matches(mut pattern: &[u8], text: &[u8]) -> bool {
    // Bit n says that the pattern so far matches the first n bytes. Backtracking could take years.
    let mut ends = 1_u64;
    while let Some((&first, rest)) = pattern.split_first() {
        let list_len = rest.iter().position(|byte| first == b'[' && *byte == b']');
        let accepts = |byte: &u8| {
            list_len.map_or(first == b'?' || first == *byte, |len| {
                rest[..len].contains(byte)
            })
        };
        let accepted = text
            .iter()
            .rev()
            .fold(0, |bits, byte| bits << 1 | u64::from(accepts(byte)));
        ends = if first == b'*' {
            ends | ends.wrapping_neg()
        } else {
            (ends & accepted) << 1
        };
        pattern = &rest[list_len.map_or(0, |len| len + 1)..];
    }
    ends >> text.len() & 1 == 1
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn patterns_match_as_in_redis() {
        for pattern in ["*", "+sentinel", "[-+]s*l", "?sentinel*", "**n*n**"] {
            assert!(matches(pattern.as_bytes(), b"+sentinel"), "{pattern}");
        }
        for pattern in ["", "sentinel", "[-]*", "*n", "+sentinel?", "[+", "x*"] {
            assert!(!matches(pattern.as_bytes(), b"+sentinel"), "{pattern}");
        }
    }
}
