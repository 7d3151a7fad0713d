use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use r2p2::client::Waiting;
use rand::RngExt;
use rand::rngs::SmallRng;

/// Makes some of a client's reads wait for news. Their replies count like those of any other read.
pub(super) struct Subscriber {
    wait: Duration,
    rng: SmallRng,
    /// The log index and body of the last reply to each read. Bounded by the run's operations.
    replies: BTreeMap<Bytes, (u64, Bytes)>,
    latest: Option<(u64, Bytes)>,
}

impl Subscriber {
    pub(super) fn new(wait: Duration, rng: SmallRng) -> Self {
        Self {
            wait,
            rng,
            replies: BTreeMap::new(),
            latest: None,
        }
    }

    /// Returns how `read` should wait, if at all.
    pub(super) fn next(&mut self, read: &Bytes) -> Option<Waiting> {
        // Few reads repeat, and the reply to another must never be taken for this one's either.
        let known = self.replies.get(read).or(self.latest.as_ref()).cloned();
        let last_reply = match self.rng.random_range(0..6) {
            0 => None,
            1 => known,
            2 => known.map(|(_, body)| (0, body)),
            _ => return None,
        };
        Some(Waiting {
            duration: self.wait,
            last_reply,
        })
    }

    pub(super) fn record(&mut self, read: Bytes, reply: (u64, Bytes)) {
        self.latest = Some(reply.clone());
        self.replies.insert(read, reply);
    }
}
