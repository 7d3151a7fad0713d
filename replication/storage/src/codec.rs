//! Stored form of a batch. All numbers are big-endian. The caller adds a checksum and a version.
//!
//! | bytes | contents |
//! |---|---|
//! | 2 | flags: 1 = has a hard state, 2 = has a compaction, 4 = has starts, 8 = has hashes, 16 = is a repair, 32 = is a summary |
//! | 4, 8 | revision and last index of the log, before this batch |
//! | 8 | number of the batch, which the node core has given it |
//! | 4, 4, 4 | number of boot ids, of peers and of records |
//! | 8 | index of the first record |
//! | 16 | term and vote (0 for none), if there is a hard state |
//! | 16 | index and term of the last compacted entry, if there is a compaction |
//! | 1, 12 each | number of starts, and process and loaded batch of each, if there are starts |
//! | 2, 37 each | number of hashes, and of each: index, replies, version, build, flags (1 = has a state, 2 = is held, 4 = the state is that of tables), state |
//! | 16, 8, 4, 16 each | in a summary: base and last index of the log, number of its terms, first index and term of each |
//! | 16 each | boot ids: member, boot id |
//! | 20 each | peers: member, process, number of its last batch |
//! | 8, 80, 4, n each | records: term, entry, length of the body, body |

use std::borrow::Cow;
use std::hash::Hasher;

use bytes::{Buf, BufMut, Bytes};
use hovercraft_core::config::Program;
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
/// Maximum length in bytes of the fixed part of an encoded write-ahead log batch. It excludes the
/// variable-length lists: process starts, state hashes, terms, boot ids, peers and log records.
const HEAD_LEN: usize = 74;

/// The contents of a journal record: a batch of changes to persist, and extra data for recovery in
/// case earlier batches are lost. [`crate::contents`] explains the extra data.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(super) struct Payload<'a> {
    pub(super) before: Position,
    pub(super) batch: Cow<'a, Persist>,
    /// The Raft term of every log entry. Present only in a summary record, which restates the
    /// store's whole state except the entries themselves.
    pub(super) log: Option<Terms>,
}

/// The position of a node's storage before a batch of writes: a revision number, and the end of the
/// log. Each batch increments the revision, unless it only appends entries with the same term as
/// the last entry.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(super) struct Position {
    pub(super) revision: u32,
    /// Index of the last entry of the log.
    pub(super) last: LogIndex,
}

/// Checksum of stored data. It detects accidental changes, not deliberate ones.
pub(crate) fn checksum(bytes: &[u8]) -> u64 {
    let mut hasher = SipHasher13::new();
    hasher.write(bytes);
    hasher.finish()
}

/// Encodes a batch of writes as the contents of a record in the write-ahead log, and appends the
/// bytes to `to`.
pub(super) fn put(Payload { before, batch, log }: &Payload<'_>, to: &mut Vec<u8>) {
    let records: usize = batch
        .records
        .iter()
        .map(|record| StoredRecord::HEAD_LEN + record.body.len())
        .sum();
    to.reserve(HEAD_LEN + 16 * batch.boot_ids.len() + 20 * batch.peers.len() + records);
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
        for Start { process, loaded } in batch.starts.iter() {
            to.put_u32(process);
            to.put_u64(loaded);
        }
    }
    if !batch.hashes.is_empty() {
        to.put_u16(batch.hashes.iter().len() as u16);
        for (
            StateHash {
                index,
                replies,
                state,
                is_of_tables,
                program,
            },
            outcome,
        ) in batch.hashes.iter()
        {
            to.put_u64(index);
            to.put_u64(replies);
            to.put_u32(program.version);
            to.put_u64(program.build);
            to.put_u8(
                u8::from(state.is_some())
                    | u8::from(outcome == Outcome::Held) << 1
                    | u8::from(is_of_tables) << 2,
            );
            to.put_u64(state.unwrap_or(0));
        }
    }
    if let Some(log) = log {
        [log.base().0, log.base().1, log.last()]
            .into_iter()
            .for_each(|number| to.put_u64(number));
        to.put_u32(log.runs().len() as u32);
        log.runs()
            .iter()
            .flat_map(|(first, term)| [first, term])
            .for_each(|number| to.put_u64(*number));
    }
    for (member, boot_id) in &batch.boot_ids {
        to.put_u64(member.raft());
        to.put_u64(*boot_id);
    }
    for PeerStorage {
        member,
        process,
        stored,
    } in &batch.peers
    {
        to.put_u64(member.raft());
        to.put_u32(*process);
        to.put_u64(*stored);
    }
    for record in &batch.records {
        to.put_slice(&record.head());
        to.put_slice(&record.body);
    }
}

/// Parses the batch at the start of `from`, and returns it with the remaining bytes. `number`
/// identifies the journal record in error messages. The request bodies in the batch share the
/// memory of `from`.
///
/// # Errors
/// [`StorageError::Damaged`] if the format is invalid.
pub(super) fn parse(
    number: u64,
    mut from: Bytes,
) -> Result<(Payload<'static>, Bytes), StorageError> {
    let damaged = || StorageError::Damaged(format!("record {number} has an invalid format"));
    let read = |_| damaged();
    let flags = from.try_get_u16().map_err(read)?;
    let before = Position {
        revision: from.try_get_u32().map_err(read)?,
        last: from.try_get_u64().map_err(read)?,
    };
    let number = from.try_get_u64().map_err(read)?;
    let boot_ids_len = from.try_get_u32().map_err(read)?;
    let peers_len = from.try_get_u32().map_err(read)?;
    let records_len = from.try_get_u32().map_err(read)?;
    let first = from.try_get_u64().map_err(read)?;
    let hard_state = if flags & FLAG_HARD_STATE != 0 {
        let term = from.try_get_u64().map_err(read)?;
        let vote = from.try_get_u64().map_err(read)?;
        Some(HardState {
            term,
            vote: (vote != 0).then(|| MemberId::from_raft(vote)),
        })
    } else {
        None
    };
    let compacted = if flags & FLAG_COMPACTED != 0 {
        Some((
            from.try_get_u64().map_err(read)?,
            from.try_get_u64().map_err(read)?,
        ))
    } else {
        None
    };
    let mut starts = Starts::default();
    if flags & FLAG_STARTS != 0 {
        for _ in 0..from.try_get_u8().map_err(read)? {
            starts.push(Start {
                process: from.try_get_u32().map_err(read)?,
                loaded: from.try_get_u64().map_err(read)?,
            });
        }
    }
    let mut hashes = ConfirmedHashes::default();
    if flags & FLAG_HASHES != 0 {
        for _ in 0..from.try_get_u16().map_err(read)? {
            let index = from.try_get_u64().map_err(read)?;
            let replies = from.try_get_u64().map_err(read)?;
            let program = Program {
                version: from.try_get_u32().map_err(read)?,
                build: from.try_get_u64().map_err(read)?,
            };
            let bits = from.try_get_u8().map_err(read)?;
            let state = from.try_get_u64().map_err(read)?;
            let outcome = if bits & 2 == 0 {
                Outcome::Confirmed
            } else {
                Outcome::Held
            };
            let state = (bits & 1 != 0).then_some(state);
            let is_of_tables = bits & 4 != 0;
            hashes.push(
                StateHash {
                    index,
                    replies,
                    state,
                    is_of_tables,
                    program,
                },
                outcome,
            );
        }
    }
    let log = if flags & FLAG_SUMMARY != 0 {
        Some(parse_terms(&mut from).ok_or_else(damaged)?)
    } else {
        None
    };
    let mut boot_ids = Vec::new();
    let mut peers = Vec::new();
    let mut records = Vec::new();
    for _ in 0..boot_ids_len {
        let member = MemberId::from_raft(from.try_get_u64().map_err(read)?);
        boot_ids.push((member, from.try_get_u64().map_err(read)?));
    }
    for _ in 0..peers_len {
        let member = MemberId::from_raft(from.try_get_u64().map_err(read)?);
        let process = from.try_get_u32().map_err(read)?;
        let stored = from.try_get_u64().map_err(read)?;
        peers.push(PeerStorage {
            member,
            process,
            stored,
        });
    }
    for _ in 0..records_len {
        records.push(StoredRecord::parse(&mut from).ok_or_else(damaged)?);
    }
    let highest = first
        .max(before.last)
        .max(compacted.map_or(0, |(index, _)| index));
    if flags >= 2 * FLAG_SUMMARY || first == 0 || highest > NUMBER_MAX {
        return Err(damaged());
    }
    let starts_afresh = false;
    let is_repair = flags & FLAG_REPAIR != 0;
    let batch = Persist {
        number,
        hard_state,
        boot_ids,
        peers,
        starts,
        hashes,
        compacted,
        starts_afresh,
        follows_checkpoint: false,
        is_repair,
        first,
        records,
    };
    Ok((
        Payload {
            before,
            batch: Cow::Owned(batch),
            log,
        },
        from,
    ))
}

fn parse_terms(from: &mut Bytes) -> Option<Terms> {
    let number = |from: &mut Bytes| {
        from.try_get_u64()
            .ok()
            .filter(|number| *number <= NUMBER_MAX)
    };
    let mut log = Terms::after((number(from)?, number(from)?));
    let last = number(from)?;
    for _ in 0..from.try_get_u32().ok()? {
        let first = number(from).filter(|first| *first > log.last())?;
        let term = number(from)?;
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
                let mut log = Terms::after((base, 1));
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
        let start = any::<(u32, u64)>().prop_map(|(process, loaded)| Start { process, loaded });
        let starts = proptest::collection::vec(start, 0..3).prop_map(Starts::from_iter);
        let hash = any::<(u64, u64, Option<u64>, u32, u64)>().prop_map(
            |(index, replies, state, version, build)| StateHash {
                index,
                replies,
                state,
                is_of_tables: build % 2 == 1,
                program: Program { version, build },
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
                    starts_afresh: false,
                    follows_checkpoint: false,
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
            put(&batch, &mut bytes);
            bytes.resize(bytes.len() + behind, 7);
            prop_assert_eq!(parse(1, bytes.into()), Ok((batch, vec![7; behind].into())));
        }

        #[test]
        fn a_truncated_batch_is_rejected(batch in batches(), at in any::<proptest::sample::Index>()) {
            let mut bytes = Vec::new();
            put(&batch, &mut bytes);
            bytes.truncate(at.index(bytes.len()));
            prop_assert!(parse(1, bytes.into()).is_err());
        }
    }
}
