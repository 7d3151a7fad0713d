//! Subscriptions to Sentinel events, which are local and so need neither a user nor a quorum.

use crate::resp::{Blob, Command, write};

const NAMES_MAX: usize = 64;
const NAME_LEN_MAX: usize = 64;
/// Prefixes of Sentinel's channel names, without the leading `+` or `-`.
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

#[derive(PartialEq, Eq, Debug)]
struct Subscription {
    is_pattern: bool,
    name: Blob,
}

#[derive(Debug, Default)]
pub(super) struct SentinelSubscriptions(Vec<Subscription>);

impl SentinelSubscriptions {
    /// Whether `command` only names Sentinel channels, and stays within our limits. With
    /// `is_sentinel_only`, every channel counts as Sentinel's.
    pub(super) fn can_handle(&self, command: &Command, is_sentinel_only: bool) -> bool {
        fn without_sign(name: &[u8]) -> Option<&[u8]> {
            ["+", "-", "[-+]", "[+-]"]
                .iter()
                .find_map(|sign| name.strip_prefix(sign.as_bytes()))
        }

        // The sign is optional, because node-redis includes one name without it.
        let is_event = |name| {
            let name = without_sign(name).unwrap_or(name);
            EVENTS
                .iter()
                .any(|event| name.starts_with(event.as_bytes()))
        };
        let names = || command.arguments().skip(1);

        match command.name {
            "subscribe" | "psubscribe" => {
                let are_events =
                    || names().all(is_event) && names().any(|name| without_sign(name).is_some());
                self.0.len() + command.len() - 1 <= NAMES_MAX
                    && names().all(|name| name.len() <= NAME_LEN_MAX)
                    && (is_sentinel_only || are_events())
            }
            "unsubscribe" | "punsubscribe" => is_sentinel_only || !self.is_empty(),
            _ => false,
        }
    }

    pub(super) fn execute(&mut self, command: &Command, resp3: bool) -> Vec<u8> {
        let is_pattern = command.name.starts_with('p');
        let mut names: Vec<Blob> = command.arguments().skip(1).map(Blob::from).collect();
        if names.is_empty() {
            names.extend(
                self.0
                    .iter()
                    .filter(|existing| existing.is_pattern == is_pattern)
                    .map(|existing| existing.name.clone()),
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

        let apply = |name: Blob| {
            let encoded = write::bulk(&name);
            let subscription = Subscription { is_pattern, name };
            self.0.retain(|existing| *existing != subscription);
            if !command.name.contains("un") {
                self.0.push(subscription);
            }
            confirm(encoded, self.0.len())
        };
        names.into_iter().flat_map(apply).collect()
    }

    pub(super) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub(super) fn encode_messages(&self, channel: &str, message: &str) -> Vec<Vec<u8>> {
        let channel = channel.as_bytes();
        let message = message.as_bytes();

        let mut encoded = Vec::new();
        for Subscription { is_pattern, name } in &self.0 {
            if *is_pattern && glob_matches(name, channel) {
                encoded.push(write::array(&[b"pmessage", name, channel, message]));
            } else if !is_pattern && **name == *channel {
                encoded.push(write::array(&[b"message", channel, message]));
            }
        }
        encoded
    }
}

/// Matches a glob with `*`, `?` and classes like `[-+]`. `text` must be under 64 bytes.
fn glob_matches(mut pattern: &[u8], text: &[u8]) -> bool {
    // Backtracking takes exponential time, so we track all candidates at once: bit n is set if the
    // pattern so far matches the first n bytes of `text`.
    let mut matched_lens = 1_u64;
    while let Some((&first, rest)) = pattern.split_first() {
        let class_len = rest.iter().position(|byte| first == b'[' && *byte == b']');
        let accepts = |byte: &u8| match class_len {
            Some(len) => rest[..len].contains(byte),
            None => first == b'?' || first == *byte,
        };
        // Bit n is set if this pattern element accepts `text[n]`.
        let accepted = text
            .iter()
            .rev()
            .fold(0, |bits, byte| bits << 1 | u64::from(accepts(byte)));

        matched_lens = if first == b'*' {
            // Sets every bit from the lowest set one upwards.
            matched_lens | matched_lens.wrapping_neg()
        } else {
            (matched_lens & accepted) << 1
        };
        pattern = &rest[class_len.map_or(0, |len| len + 1)..];
    }
    matched_lens >> text.len() & 1 == 1
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn patterns_match_as_in_redis() {
        for pattern in ["*", "+sentinel", "[-+]s*l", "?sentinel*", "**n*n**"] {
            assert!(glob_matches(pattern.as_bytes(), b"+sentinel"), "{pattern}");
        }
        for pattern in ["", "sentinel", "[-]*", "*n", "+sentinel?", "[+", "x*"] {
            assert!(!glob_matches(pattern.as_bytes(), b"+sentinel"), "{pattern}");
        }
    }
}
