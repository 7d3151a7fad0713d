//! All connections' subscriptions. The module only knows the subscriber count for each name.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::RangeInclusive;

use serde::{Deserialize, Serialize};

use super::waiters::Owner;
use crate::event::{CHANNEL, PATTERN, SHARD};
use crate::resp::{Blob, Command, write};
use crate::server::Batch;

/// Memory limit for all subscriptions, each of which counts as its name plus [`OVERHEAD`].
const BYTES_MAX: usize = 64 << 20;
const OVERHEAD: usize = 128;

#[derive(Serialize, Deserialize, Clone, Default, Debug)]
pub(super) struct Subscriptions {
    by_name: [BTreeMap<Blob, BTreeSet<Owner>>; 3],
    by_owner: BTreeMap<Owner, [BTreeSet<Blob>; 3]>,
    bytes: usize,
}

impl Subscriptions {
    /// Executes a subscription command and returns its replies.
    pub(super) fn execute(
        &mut self,
        owner: Owner,
        command: &Command,
        resp3: bool,
        batch: &mut Batch,
    ) -> Vec<u8> {
        let topic = match command.name {
            "psubscribe" | "punsubscribe" => PATTERN,
            "ssubscribe" | "sunsubscribe" => SHARD,
            _ => CHANNEL,
        };
        let subscribes = !command.name.contains("unsub");
        if subscribes && self.bytes + command.bytes.len() + command.len() * OVERHEAD > BYTES_MAX {
            return write::error(format!(
                "ERR subscriptions exceed the limit of {BYTES_MAX} bytes; end some first"
            ));
        }

        let mut names: Vec<Blob> = command.arguments().skip(1).map(Blob::from).collect();
        if names.is_empty()
            && let Some(subscribed) = self.by_owner.get(&owner)
        {
            names.extend(subscribed[usize::from(topic)].iter().cloned());
        }

        let confirm = |[channels, patterns, shards]: [usize; 3], name: Vec<u8>| {
            let count = write::integer(if topic == SHARD {
                shards
            } else {
                channels + patterns
            });
            [
                vec![write::push_tag(resp3)],
                b"3\r\n".into(),
                write::bulk(command.name.as_bytes()),
                name,
                count,
            ]
            .concat()
        };
        if names.is_empty() {
            return confirm(self.counts(owner), write::null(resp3));
        }

        let apply = |name: &Blob| {
            self.set_subscribed(owner, topic, name, subscribes, batch);
            confirm(self.counts(owner), write::bulk(name))
        };
        names.iter().flat_map(apply).collect()
    }

    pub(super) fn remove(&mut self, owners: RangeInclusive<Owner>, batch: &mut Batch) {
        let removed: Vec<_> = self
            .by_owner
            .range(owners)
            .map(|(owner, names_by_topic)| (*owner, names_by_topic.clone()))
            .collect();
        for (owner, names_by_topic) in removed {
            for (topic, names) in (0..).zip(names_by_topic) {
                for name in &names {
                    self.set_subscribed(owner, topic, name, false, batch);
                }
            }
        }
    }

    fn set_subscribed(
        &mut self,
        owner: Owner,
        topic: u8,
        name: &Blob,
        subscribes: bool,
        batch: &mut Batch,
    ) {
        let slot = usize::from(topic);
        let names_by_topic = self.by_owner.entry(owner).or_default();
        let owners = self.by_name[slot].entry(name.clone()).or_default();

        if subscribes && owners.insert(owner) {
            names_by_topic[slot].insert(name.clone());
            self.bytes += name.len() + OVERHEAD;
        } else if !subscribes && owners.remove(&owner) {
            names_by_topic[slot].remove(name);
            self.bytes -= name.len() + OVERHEAD;
        }

        push_subscriber_count(topic, name, owners.len(), batch);
        if owners.is_empty() {
            self.by_name[slot].remove(name);
        }
        if names_by_topic.iter().all(BTreeSet::is_empty) {
            self.by_owner.remove(&owner);
        }
    }

    pub(super) fn counts(&self, owner: Owner) -> [usize; 3] {
        self.by_owner
            .get(&owner)
            .map_or([0; 3], |names| names.each_ref().map(BTreeSet::len))
    }

    pub(super) fn name_counts(&self) -> [usize; 3] {
        self.by_name.each_ref().map(BTreeMap::len)
    }

    pub(super) fn subscribers(&self, topic: u8, name: &[u8]) -> Vec<Owner> {
        self.by_name[usize::from(topic)]
            .get(name)
            .into_iter()
            .flatten()
            .copied()
            .collect()
    }

    pub(super) fn restore(&self, batch: &mut Batch) {
        for (topic, names) in (0..).zip(&self.by_name) {
            for (name, owners) in names {
                push_subscriber_count(topic, name, owners.len(), batch);
            }
        }
    }
}

fn push_subscriber_count(topic: u8, name: &[u8], count: usize, batch: &mut Batch) {
    batch.push(&[
        b"hc.listeners",
        &[topic],
        name,
        count.to_string().as_bytes(),
    ]);
}
