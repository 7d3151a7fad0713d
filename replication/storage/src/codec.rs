//! The encoding of a batch. Integers are big-endian; the caller adds a checksum and version.
//!
//! | Bytes | Contents |
//! |---|---|
//! | 2 | `FLAG_*` bits, which select the optional fields |
//! | 4, 8 | revision and last log index before this batch |
//! | 8 | batch number, assigned by the core |
//! | 4, 4, 4 | counts of boot ids, peers and records |
//! | 8 | index of the first record |
//! | 16 | optional hard state: term, vote (0 for none) |
//! | 16 | optional compaction: index, term |
//! | 1, 12 each | optional starts: count, then process and loaded batch |
//! | 2, 37 each | optional hashes: count, then index, replies, version, build, `HASH_*` bits, state |
//! | 16, 8, 4, 16 each | summary only: log base, last index, term count, then first index and term |
//! | 16 each | boot ids: member, boot id |
//! | 20 each | peers: member, process, last batch |
//! | 8, 85, 4, n each | records: term, entry, body length, body |

use std::borrow::Cow;
use std::hash::Hasher;

use bytes::{Buf, BufMut, Bytes};
use hovercraft_core::config::BuildInfo;
use hovercraft_core::id::{LogIndex, MemberId};
use hovercraft_core::message::{NUMBER_MAX, StateHash};
use hovercraft_core::storage::hashes::{ConfirmedHashes, Outcome};
use hovercraft_core::storage::starts::{Start, Starts};
use hovercraft_core::storage::{
    HardState, PeerStorage, Persist, StorageError, StoredRecord, Terms,
};
use siphasher::sip::SipHasher13;

const FLAG_HARD_STATE: u16 = 1;
const FLAG_COMPACTED: u16 = 2;
const FLAG_STARTS: u16 = 4;
const FLAG_HASHES: u16 = 8;
const FLAG_REPAIR: u16 = 16;
const FLAG_SUMMARY: u16 = 32;
const KNOWN_FLAGS: u16 = 2 * FLAG_SUMMARY - 1;

const HASH_HAS_STATE: u8 = 1;
const HASH_HELD: u8 = 2;
const HASH_OF_TABLES: u8 = 4;
/// The item adds a hash of the plain fields, in place of `state`, to the item before it. Only
/// format 2 has these. They have the usual length, so release 0.1 refuses the store for its format
/// instead of finding it damaged.
const HASH_OF_FIELDS: u8 = 8;

/// Maximum length of a batch without its variable-length lists.
const HEAD_LEN: usize = 74;
const BOOT_ID_LEN: usize = 16;
const PEER_LEN: usize = 20;

/// A batch, plus what is needed to recover from losing earlier ones; see [`crate::contents`].
#[derive(Clone, PartialEq, Eq, Debug)]
pub(super) struct Payload<'a> {
    pub(super) before: Position,
    pub(super) batch: Cow<'a, Persist>,
    pub(super) log: Option<Terms>,
}

/// A store's [revision](crate::contents) and last log index.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(super) struct Position {
    pub(super) revision: u32,
    pub(super) last: LogIndex,
}

/// Detects accidental corruption, not tampering.
pub(crate) fn checksum(bytes: &[u8]) -> u64 {
    let mut hasher = SipHasher13::new();
    hasher.write(bytes);
    hasher.finish()
}

pub(super) fn encode(Payload { before, batch, log }: &Payload<'_>, to: &mut Vec<u8>) {
    let records_len: usize = batch
        .records
        .iter()
        .map(|record| StoredRecord::HEAD_LEN + record.body.len())
        .sum();
    to.reserve(
        HEAD_LEN + BOOT_ID_LEN * batch.boot_ids.len() + PEER_LEN * batch.peers.len() + records_len,
    );

    let flag = |is_set, flag| if is_set { flag } else { 0 };
    to.put_u16(
        flag(batch.hard_state.is_some(), FLAG_HARD_STATE)
            | flag(batch.compacted.is_some(), FLAG_COMPACTED)
            | flag(!batch.starts.is_empty(), FLAG_STARTS)
            | flag(!batch.hashes.is_empty(), FLAG_HASHES)
            | flag(batch.is_repair, FLAG_REPAIR)
            | flag(log.is_some(), FLAG_SUMMARY),
    );
    to.put_u32(before.revision);
    to.put_u64(before.last);
    to.put_u64(batch.number);
    to.put_u32(batch.boot_ids.len() as u32);
    to.put_u32(batch.peers.len() as u32);
    to.put_u32(batch.records.len() as u32);
    to.put_u64(batch.first);

    if let Some(HardState { term, vote }) = batch.hard_state {
        to.put_u64(term);
        to.put_u64(vote.map_or(0, MemberId::raft));
    }
    if let Some((index, term)) = batch.compacted {
        to.put_u64(index);
        to.put_u64(term);
    }
    if !batch.starts.is_empty() {
        to.put_u8(batch.starts.iter().len() as u8);
        for Start {
            process,
            last_loaded_batch: loaded,
        } in batch.starts.iter()
        {
            to.put_u32(process);
            to.put_u64(loaded);
        }
    }
    if !batch.hashes.is_empty() {
        put_hashes(&batch.hashes, to);
    }
    if let Some(log) = log {
        put_terms(log, to);
    }

    for (member, boot_id) in &batch.boot_ids {
        to.put_u64(member.raft());
        to.put_u64(*boot_id);
    }
    for peer in &batch.peers {
        to.put_u64(peer.member.raft());
        to.put_u32(peer.process);
        to.put_u64(peer.stored);
    }
    for record in &batch.records {
        to.put_slice(&record.head());
        to.put_slice(&record.body);
    }
}

fn put_hashes(hashes: &ConfirmedHashes, to: &mut Vec<u8>) {
    let flag = |is_set, flag| if is_set { flag } else { 0 };
    let with_fields = hashes.iter().filter(|(hash, _)| hash.fields.is_some());
    to.put_u16((hashes.iter().len() + with_fields.count()) as u16);
    for (hash, outcome) in hashes.iter() {
        let mut put_item = |flags, state| {
            to.put_u64(hash.index);
            to.put_u64(hash.replies);
            to.put_u32(hash.build_info.version);
            to.put_u64(hash.build_info.build);
            to.put_u8(flags);
            to.put_u64(state);
        };

        let flags = flag(hash.state.is_some(), HASH_HAS_STATE)
            | flag(outcome == Outcome::Held, HASH_HELD)
            | flag(hash.is_table_hash, HASH_OF_TABLES);
        put_item(flags, hash.state.unwrap_or(0));
        if let Some(fields) = hash.fields {
            put_item(HASH_OF_FIELDS, fields);
        }
    }
}

fn put_terms(log: &Terms, to: &mut Vec<u8>) {
    let (base_index, base_term) = log.base();
    to.put_u64(base_index);
    to.put_u64(base_term);
    to.put_u64(log.last());

    to.put_u32(log.runs().len() as u32);
    for run in log.runs() {
        to.put_u64(run.first);
        to.put_u64(run.term);
    }
}

/// Returns one batch and the remaining bytes. `number` is only for error messages.
pub(super) fn parse(
    number: u64,
    mut from: Bytes,
) -> Result<(Payload<'static>, Bytes), StorageError> {
    match parse_payload(&mut from) {
        Some(payload) => Ok((payload, from)),
        None => Err(StorageError::Damaged(format!(
            "record {number} has an invalid format"
        ))),
    }
}

fn parse_payload(from: &mut Bytes) -> Option<Payload<'static>> {
    let flags = from.try_get_u16().ok()?;
    let before = Position {
        revision: from.try_get_u32().ok()?,
        last: from.try_get_u64().ok()?,
    };
    let number = from.try_get_u64().ok()?;
    let boot_id_count = from.try_get_u32().ok()?;
    let peer_count = from.try_get_u32().ok()?;
    let record_count = from.try_get_u32().ok()?;
    let mut batch = Persist {
        number,
        first: from.try_get_u64().ok()?,
        is_repair: flags & FLAG_REPAIR != 0,
        ..Persist::default()
    };

    if flags & FLAG_HARD_STATE != 0 {
        let term = from.try_get_u64().ok()?;
        let vote = match from.try_get_u64().ok()? {
            0 => None,
            vote => Some(MemberId::from_raft(vote)),
        };
        batch.hard_state = Some(HardState { term, vote });
    }
    if flags & FLAG_COMPACTED != 0 {
        batch.compacted = Some((from.try_get_u64().ok()?, from.try_get_u64().ok()?));
    }
    if flags & FLAG_STARTS != 0 {
        batch.starts = parse_starts(from)?;
    }
    if flags & FLAG_HASHES != 0 {
        batch.hashes = parse_hashes(from)?;
    }
    let log = if flags & FLAG_SUMMARY != 0 {
        Some(parse_terms(from)?)
    } else {
        None
    };

    for _ in 0..boot_id_count {
        let member = MemberId::from_raft(from.try_get_u64().ok()?);
        batch.boot_ids.push((member, from.try_get_u64().ok()?));
    }
    for _ in 0..peer_count {
        batch.peers.push(PeerStorage {
            member: MemberId::from_raft(from.try_get_u64().ok()?),
            process: from.try_get_u32().ok()?,
            stored: from.try_get_u64().ok()?,
        });
    }
    for _ in 0..record_count {
        batch.records.push(StoredRecord::parse(from)?);
    }

    let compacted = batch.compacted.map_or(0, |(index, _)| index);
    let highest_index = batch.first.max(before.last).max(compacted);
    let has_unknown_flags = flags & !KNOWN_FLAGS != 0;
    // Callers compute `first - 1` and `last + 1`, which must not overflow.
    if has_unknown_flags || batch.first == 0 || highest_index > NUMBER_MAX {
        return None;
    }
    Some(Payload {
        before,
        batch: Cow::Owned(batch),
        log,
    })
}

fn parse_starts(from: &mut Bytes) -> Option<Starts> {
    let mut starts = Starts::default();
    for _ in 0..from.try_get_u8().ok()? {
        starts.push(Start {
            process: from.try_get_u32().ok()?,
            last_loaded_batch: from.try_get_u64().ok()?,
        });
    }
    Some(starts)
}

fn parse_hashes(from: &mut Bytes) -> Option<ConfirmedHashes> {
    let mut hashes = ConfirmedHashes::default();
    for _ in 0..from.try_get_u16().ok()? {
        let index = from.try_get_u64().ok()?;
        let replies = from.try_get_u64().ok()?;
        let build_info = BuildInfo {
            version: from.try_get_u32().ok()?,
            build: from.try_get_u64().ok()?,
        };
        let flags = from.try_get_u8().ok()?;
        let state = from.try_get_u64().ok()?;

        if flags & HASH_OF_FIELDS != 0 {
            let (hash, outcome) = hashes.iter().next_back()?;
            let fields = Some(state);
            hashes.push(StateHash { fields, ..hash }, outcome);
            continue;
        }

        let hash = StateHash {
            index,
            replies,
            fields: None,
            state: (flags & HASH_HAS_STATE != 0).then_some(state),
            is_table_hash: flags & HASH_OF_TABLES != 0,
            build_info,
        };
        let outcome = if flags & HASH_HELD != 0 {
            Outcome::Held
        } else {
            Outcome::Confirmed
        };
        hashes.push(hash, outcome);
    }
    Some(hashes)
}

fn parse_terms(from: &mut Bytes) -> Option<Terms> {
    let read_number = |from: &mut Bytes| {
        from.try_get_u64()
            .ok()
            .filter(|number| *number <= NUMBER_MAX)
    };

    let mut log = Terms::starting_after((read_number(from)?, read_number(from)?));
    let last = read_number(from)?;
    for _ in 0..from.try_get_u32().ok()? {
        let first = read_number(from).filter(|first| *first > log.last())?;
        let term = read_number(from)?;
        // The previous term's run ends just before this one.
        log.extend_to(first - 1, log.last_term());
        log.extend_to(first, term);
    }
    log.extend_to(last, log.last_term());
    Some(log)
}

#[cfg(test)]
pub(super) mod tests {
    use hovercraft_core::log::entry::ENTRY_LEN;
    use proptest::prelude::*;

    use super::*;

    pub(in super::super) fn batches() -> impl Strategy<Value = Payload<'static>> {
        let log = proptest::option::of((0..9u64, proptest::collection::vec(1..4u64, 0..9)))
            .prop_map(|log| {
                let (base, terms) = log?;
                let mut log = Terms::starting_after((base, 1));
                log.put(base + 1, terms);
                Some(log)
            });
        (
            persists(),
            (any::<u32>(), 0..=NUMBER_MAX, any::<bool>()),
            log,
        )
            .prop_map(|(batch, (revision, last, is_repair), log)| Payload {
                before: Position { revision, last },
                batch: Cow::Owned(Persist { is_repair, ..batch }),
                log,
            })
    }

    fn persists() -> impl Strategy<Value = Persist> {
        let hard_state = proptest::option::of((0..9u64, 0..3u64)).prop_map(|hard_state| {
            hard_state.map(|(term, vote)| HardState {
                term,
                vote: (vote > 0).then(|| MemberId::from_raft(vote)),
            })
        });
        let boot_ids =
            proptest::collection::vec((1..9u64, any::<u64>()), 0..3).prop_map(|boot_ids| {
                boot_ids
                    .into_iter()
                    .map(|(member, boot_id)| (MemberId::from_raft(member), boot_id))
                    .collect()
            });
        let peers = proptest::collection::vec((1..9u64, any::<u32>(), any::<u64>()), 0..3)
            .prop_map(|peers| {
                let peer = |(member, process, stored)| PeerStorage {
                    member: MemberId::from_raft(member),
                    process,
                    stored,
                };
                peers.into_iter().map(peer).collect()
            });
        let record = (
            0..9u64,
            any::<[u8; ENTRY_LEN]>(),
            proptest::collection::vec(any::<u8>(), 0..99),
        )
            .prop_map(|(term, entry, body)| StoredRecord {
                term,
                entry,
                body: body.into(),
            });
        let records = proptest::collection::vec(record, 0..9);
        let compacted = proptest::option::of((1..99u64, 1..9u64));
        let start = any::<(u32, u64)>().prop_map(|(process, loaded)| Start {
            process,
            last_loaded_batch: loaded,
        });
        let starts = proptest::collection::vec(start, 0..3).prop_map(Starts::from_iter);
        let hash = any::<(u64, u64, Option<u64>, u32, u64)>().prop_map(
            |(index, replies, state, version, build)| StateHash {
                index,
                replies,
                state,
                is_table_hash: build % 2 == 1,
                fields: (build % 3 == 0).then_some(!replies),
                build_info: BuildInfo { version, build },
            },
        );
        let hashes = proptest::collection::vec(hash, 0..3).prop_map(ConfirmedHashes::from_iter);
        (
            1..99u64,
            hard_state,
            boot_ids,
            peers,
            starts,
            hashes,
            compacted,
            1..99u64,
            records,
        )
            .prop_map(
                |(
                    number,
                    hard_state,
                    boot_ids,
                    peers,
                    starts,
                    hashes,
                    compacted,
                    first,
                    records,
                )| Persist {
                    number,
                    hard_state,
                    boot_ids,
                    peers,
                    starts,
                    hashes,
                    compacted,
                    isolates_damage: false,
                    follows_checkpoint: false,
                    is_by_sole_member: false,
                    is_repair: false,
                    first,
                    records,
                },
            )
    }

    proptest! {
        #[test]
        fn a_stored_batch_is_parsed_back(batch in batches(), behind in 0..9usize) {
            let mut bytes = Vec::new();
            encode(&batch, &mut bytes);
            bytes.resize(bytes.len() + behind, 7);
            prop_assert_eq!(parse(1, bytes.into()), Ok((batch, vec![7; behind].into())));
        }

        #[test]
        fn a_truncated_batch_is_rejected(
            batch in batches(),
            at in any::<proptest::sample::Index>(),
        ) {
            let mut bytes = Vec::new();
            encode(&batch, &mut bytes);
            bytes.truncate(at.index(bytes.len()));
            prop_assert!(parse(1, bytes.into()).is_err());
        }
    }
}
