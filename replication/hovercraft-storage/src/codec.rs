//! Stored form of a batch. All numbers are big-endian. The caller adds a checksum and a version.
//!
//! | bytes | contents |
//! |---|---|
//! | 2 | flags: 1 = has a hard state, 2 = has a compaction, 4 = has starts, 8 = has hashes |
//! | 8 | number of the batch, which the node core has given it |
//! | 4, 4, 4 | number of boot ids, of peers and of records |
//! | 8 | index of the first record |
//! | 16 | term and vote (0 for none), if there is a hard state |
//! | 16 | index and term of the last compacted entry, if there is a compaction |
//! | 1, 12 each | number of starts, and process and loaded batch of each, if there are starts |
//! | 2, 37 each | number of hashes, and of each: index, replies, version, build, has a state, state |
//! | 16 each | boot ids: member, boot id |
//! | 20 each | peers: member, process, number of its last batch |
//! | 8, 80, 4, n each | records: term, entry, length of the body, body |

use std::hash::Hasher;

use bytes::{Buf, BufMut, Bytes};
use hovercraft_core::config::Program;
use hovercraft_core::id::MemberId;
use hovercraft_core::log::entry::ENTRY_LEN;
use hovercraft_core::message::StateHash;
use hovercraft_core::storage::hashes::ConfirmedHashes;
use hovercraft_core::storage::starts::{Start, Starts};
use hovercraft_core::storage::{HardState, PeerStorage, Persist, StorageError, StoredRecord};
use siphasher::sip::SipHasher13;

const FLAG_HARD_STATE: u16 = 1;
const FLAG_COMPACTED: u16 = 2;
const FLAG_STARTS: u16 = 4;
const FLAG_HASHES: u16 = 8;
/// Maximum length of a batch without starts, hashes, boot ids, peers and records.
const HEAD_LEN: usize = 62;
/// Length of a record without its body.
const RECORD_LEN: usize = 8 + ENTRY_LEN + 4;

/// Checksum of stored data. It detects accidental changes, not deliberate ones.
pub(crate) fn checksum(bytes: &[u8]) -> u64 {
    let mut hasher = SipHasher13::new();
    hasher.write(bytes);
    hasher.finish()
}

/// Appends the stored form of a batch.
pub(super) fn put(batch: &Persist, to: &mut Vec<u8>) {
    let records: usize = batch.records.iter().map(|record| RECORD_LEN + record.body.len()).sum();
    to.reserve(HEAD_LEN + 16 * batch.boot_ids.len() + 20 * batch.peers.len() + records);
    let flag = |is_set, flag| if is_set { flag } else { 0 };
    to.put_u16(
        flag(batch.hard_state.is_some(), FLAG_HARD_STATE)
            | flag(batch.compacted.is_some(), FLAG_COMPACTED)
            | flag(!batch.starts.is_empty(), FLAG_STARTS)
            | flag(!batch.hashes.is_empty(), FLAG_HASHES),
    );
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
        for StateHash { index, replies, state, program } in batch.hashes.iter() {
            to.put_u64(index);
            to.put_u64(replies);
            to.put_u32(program.version);
            to.put_u64(program.build);
            to.put_u8(state.is_some().into());
            to.put_u64(state.unwrap_or(0));
        }
    }
    for (member, boot_id) in &batch.boot_ids {
        to.put_u64(member.raft());
        to.put_u64(*boot_id);
    }
    for PeerStorage { member, process, stored } in &batch.peers {
        to.put_u64(member.raft());
        to.put_u32(*process);
        to.put_u64(*stored);
    }
    for StoredRecord { term, entry, body } in &batch.records {
        to.put_u64(*term);
        to.put_slice(entry);
        to.put_u32(body.len() as u32);
        to.put_slice(body);
    }
}

/// Parses the batch at the start of `from`, which is in the record `number`. Returns it with the
/// remaining bytes. Its bodies share the memory of `from`.
///
/// # Errors
/// [`StorageError::Damaged`] if the format is invalid.
pub(super) fn parse(number: u64, mut from: Bytes) -> Result<(Persist, Bytes), StorageError> {
    let damaged = || StorageError::Damaged(format!("record {number} has an invalid format"));
    let read = |_| damaged();
    let flags = from.try_get_u16().map_err(read)?;
    let number = from.try_get_u64().map_err(read)?;
    let boot_ids_len = from.try_get_u32().map_err(read)?;
    let peers_len = from.try_get_u32().map_err(read)?;
    let records_len = from.try_get_u32().map_err(read)?;
    let first = from.try_get_u64().map_err(read)?;
    let hard_state = if flags & FLAG_HARD_STATE != 0 {
        let term = from.try_get_u64().map_err(read)?;
        let vote = from.try_get_u64().map_err(read)?;
        Some(HardState { term, vote: (vote != 0).then(|| MemberId::from_raft(vote)) })
    } else {
        None
    };
    let compacted = if flags & FLAG_COMPACTED != 0 {
        Some((from.try_get_u64().map_err(read)?, from.try_get_u64().map_err(read)?))
    } else {
        None
    };
    let mut starts = Starts::default();
    if flags & FLAG_STARTS != 0 {
        for _ in 0..from.try_get_u8().map_err(read)? {
            starts
                .push(Start { process: from.try_get_u32().map_err(read)?, loaded: from.try_get_u64().map_err(read)? });
        }
    }
    let mut hashes = ConfirmedHashes::default();
    if flags & FLAG_HASHES != 0 {
        for _ in 0..from.try_get_u16().map_err(read)? {
            let (index, replies) = (from.try_get_u64().map_err(read)?, from.try_get_u64().map_err(read)?);
            let program =
                Program { version: from.try_get_u32().map_err(read)?, build: from.try_get_u64().map_err(read)? };
            let (has_state, state) = (from.try_get_u8().map_err(read)? != 0, from.try_get_u64().map_err(read)?);
            hashes.push(StateHash { index, replies, state: has_state.then_some(state), program });
        }
    }
    let (mut boot_ids, mut peers, mut records) = (Vec::new(), Vec::new(), Vec::new());
    for _ in 0..boot_ids_len {
        let member = MemberId::from_raft(from.try_get_u64().map_err(read)?);
        boot_ids.push((member, from.try_get_u64().map_err(read)?));
    }
    for _ in 0..peers_len {
        let member = MemberId::from_raft(from.try_get_u64().map_err(read)?);
        let (process, stored) = (from.try_get_u32().map_err(read)?, from.try_get_u64().map_err(read)?);
        peers.push(PeerStorage { member, process, stored });
    }
    for _ in 0..records_len {
        let term = from.try_get_u64().map_err(read)?;
        let mut entry = [0; ENTRY_LEN];
        from.try_copy_to_slice(&mut entry).map_err(read)?;
        let len = from.try_get_u32().map_err(read)?;
        let body = take(&mut from, len as usize).ok_or_else(damaged)?;
        records.push(StoredRecord { term, entry, body });
    }
    if flags & !(FLAG_HARD_STATE | FLAG_COMPACTED | FLAG_STARTS | FLAG_HASHES) != 0 || first == 0 {
        return Err(damaged());
    }
    Ok((
        Persist {
            number,
            hard_state,
            boot_ids,
            peers,
            starts,
            hashes,
            compacted,
            starts_afresh: false,
            first,
            records,
        },
        from,
    ))
}

fn take(from: &mut Bytes, len: usize) -> Option<Bytes> {
    (from.len() >= len).then(|| from.split_to(len))
}

#[cfg(test)]
pub(super) mod tests {
    use proptest::prelude::*;

    use super::*;

    pub(in super::super) fn batches() -> impl Strategy<Value = Persist> {
        let hard_state = proptest::option::of((0..9u64, 0..3u64)).prop_map(|hard_state| {
            hard_state.map(|(term, vote)| HardState { term, vote: (vote > 0).then(|| MemberId::from_raft(vote)) })
        });
        let boot_ids = proptest::collection::vec((1..9u64, any::<u64>()), 0..3).prop_map(|boot_ids| {
            boot_ids.into_iter().map(|(member, boot_id)| (MemberId::from_raft(member), boot_id)).collect()
        });
        let peers = proptest::collection::vec((1..9u64, any::<u32>(), any::<u64>()), 0..3).prop_map(|peers| {
            let peer = |(member, process, stored)| PeerStorage { member: MemberId::from_raft(member), process, stored };
            peers.into_iter().map(peer).collect()
        });
        let record = (0..9u64, any::<[u8; ENTRY_LEN]>(), proptest::collection::vec(any::<u8>(), 0..99))
            .prop_map(|(term, entry, body)| StoredRecord { term, entry, body: body.into() });
        let records = proptest::collection::vec(record, 0..9);
        let compacted = proptest::option::of((1..99u64, 1..9u64));
        let start = any::<(u32, u64)>().prop_map(|(process, loaded)| Start { process, loaded });
        let starts = proptest::collection::vec(start, 0..3).prop_map(Starts::from_iter);
        let hash = any::<(u64, u64, Option<u64>, u32, u64)>().prop_map(|(index, replies, state, version, build)| {
            StateHash { index, replies, state, program: Program { version, build } }
        });
        let hashes = proptest::collection::vec(hash, 0..3).prop_map(ConfirmedHashes::from_iter);
        (1..99u64, hard_state, boot_ids, peers, starts, hashes, compacted, 1..99u64, records).prop_map(
            |(number, hard_state, boot_ids, peers, starts, hashes, compacted, first, records)| Persist {
                number,
                hard_state,
                boot_ids,
                peers,
                starts,
                hashes,
                compacted,
                starts_afresh: false,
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
