//! Snapshots of an applier's state.
//!
//! A snapshot consists of three parts. Numbers are in network byte order.
//!
//! 1. Head: format version u16, applied index u64, whether there is a state hash u8, the state hash
//!    u64.
//! 2. Sections: kind u16, length u64, and as many bytes. Kind 1 is [`Settings::emit`], and kind 2
//!    is [`SessionTable::snapshot`]. Kind 3 has the agreed time of day, the timers and the
//!    unacknowledged messages. Kind 4 has the hash of all replies to writes u64, and the service
//!    version of the program u32 with its complement. Kind 0 ends the sections, without a length.
//! 3. Service: blocks of length u32 and as many bytes. The last block is empty.
//!
//! The empty block marks the end of the service's part. So a service may read until the end, and a
//! truncated part is never taken for a complete one.

use std::fmt;
use std::io::{self, Read, Write};

use bytes::{Buf, BufMut};
use r2p2::Instant;

use super::failure::{RestoreError, catch};
use super::{Applier, Unacknowledged};
use crate::blocks::{BlockReader, BlockWriter};
use crate::id::LogIndex;
use crate::service::{AgreedClock, SnapshotView, Timers, UnixTime};
use crate::session::{SessionTable, SnapshotError};
use crate::settings::Settings;

/// Version of this layout.
const VERSION: u16 = 5;

const SECTION_END: u16 = 0;
const SECTION_SETTINGS: u16 = 1;
const SECTION_SESSIONS: u16 = 2;
const SECTION_UPKEEP: u16 = 3;
const SECTION_HASHES: u16 = 4;

/// The state of an applier at one index of the log.
///
/// It shares memory with the applier as far as the service supports that ([`crate::StateMachine::view`]).
/// Another thread writes it while the applier continues.
pub struct Frozen {
    applied: LogIndex,
    settings: Settings,
    hash: Option<u64>,
    replies_hash: u64,
    /// Version of the service that has computed `hash`. Other versions may compute other hashes.
    program: u32,
    sessions: SessionTable,
    upkeep: (AgreedClock, Timers, Unacknowledged),
    service: Box<dyn SnapshotView>,
}

impl Frozen {
    /// Index of the last entry that the state contains.
    pub fn applied(&self) -> LogIndex {
        self.applied
    }
}

impl SnapshotView for Frozen {
    /// Writes the state in the format that [`Applier::restore`] reads under the same configuration.
    /// A panic of the service becomes an error.
    fn write(self: Box<Self>, to: &mut dyn Write) -> io::Result<()> {
        to.write_all(&VERSION.to_be_bytes())?;
        to.write_all(&self.applied.to_be_bytes())?;
        to.write_all(&[u8::from(self.hash.is_some())])?;
        to.write_all(&self.hash.unwrap_or(0).to_be_bytes())?;
        write_section(to, SECTION_SETTINGS, &self.settings.emit())?;
        write_section(to, SECTION_SESSIONS, &self.sessions.snapshot())?;
        write_section(to, SECTION_UPKEEP, &emit_upkeep(&self.upkeep))?;
        write_section(
            to,
            SECTION_HASHES,
            &[&self.replies_hash.to_be_bytes()[..], &self.program.to_be_bytes(), &(!self.program).to_be_bytes()]
                .concat(),
        )?;
        to.write_all(&SECTION_END.to_be_bytes())?;
        let mut blocks = BlockWriter::new(to);
        let service = self.service;
        let written = catch(|| service.write(&mut blocks));
        written.unwrap_or_else(|panic| Err(io::Error::other(format!("the service panicked: {panic}"))))?;
        blocks.finish()
    }
}

impl fmt::Debug for Frozen {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Frozen").field("applied", &self.applied).finish_non_exhaustive()
    }
}

impl Applier {
    /// Returns the present state, which another thread can write.
    ///
    /// # Panics
    /// After an error of this applier, or if the service panics.
    pub fn freeze(&self) -> Frozen {
        assert!(!self.broken, "there is no state to snapshot after an error");
        assert!(self.scheduler.is_settled(), "a snapshot waits for all scheduled work");
        Frozen {
            applied: self.applied,
            settings: self.settings.clone(),
            hash: self.state_hash(),
            replies_hash: self.replies_hash,
            program: self.program,
            sessions: if mutated!(SnapshotWithoutSessions) {
                SessionTable::new(*self.sessions.limits())
            } else {
                self.sessions.clone()
            },
            upkeep: if mutated!(SnapshotWithoutTimers) {
                Default::default()
            } else {
                (self.clock, self.effects.timers.clone(), self.unacknowledged.clone())
            },
            service: self.service.view(),
        }
    }

    /// Returns the present state as bytes, as [`Applier::freeze`] would write it.
    ///
    /// # Panics
    /// After an error of this applier, or if the service panics.
    pub fn snapshot(&self) -> Vec<u8> {
        let mut to = Vec::new();
        Box::new(self.freeze()).write(&mut to).expect("writing to a vector cannot fail");
        to
    }

    /// Replaces the state of the service, the session table and the applied index by those of a
    /// snapshot. `from` must end where the snapshot ends.
    ///
    /// # Errors
    /// See [`RestoreError`], which says after which errors the state is unspecified. The node must
    /// then stop.
    ///
    /// # Panics
    /// After an earlier error that left the state unspecified.
    pub fn restore(&mut self, from: &mut dyn Read) -> Result<(), RestoreError> {
        use SnapshotError as Bad;
        assert!(!self.broken || self.halted.is_some(), "an applier cannot go on after an error");
        let version = u16::from_be_bytes(array(from)?);
        if version != VERSION {
            return Err(Bad::Version { found: version, expected: VERSION }.into());
        }
        let applied = u64::from_be_bytes(array(from)?);
        let [has_hash] = array(from)?;
        let expected = u64::from_be_bytes(array(from)?);
        if has_hash > 1 {
            return Err(Bad::Damaged("the flag for the state hash is neither 0 nor 1").into());
        }
        if applied < self.applied {
            return Err(RestoreError::Stale { found: applied, applied: self.applied });
        }
        let settings = Settings::parse(&read_section(from, SECTION_SETTINGS)?);
        let settings = settings.ok_or(Bad::Damaged("the settings cannot be read"))?;
        if settings.service_version > self.program {
            return Err(RestoreError::TooOld { needed: settings.service_version, has: self.program });
        }
        let sessions = SessionTable::restore(settings.sessions, &read_section(from, SECTION_SESSIONS)?)?;
        let upkeep = parse_upkeep(&read_section(from, SECTION_UPKEEP)?)?;
        let mut hashes = io::Cursor::new(read_section(from, SECTION_HASHES)?);
        let replies_hash = u64::from_be_bytes(array(&mut hashes)?);
        let [program, complement] = [array(&mut hashes)?, array(&mut hashes)?].map(u32::from_be_bytes);
        // Damage here must not turn the check of the state hash off.
        if program != !complement {
            return Err(Bad::Damaged("the version of the program cannot be read").into());
        }
        let is_comparable = program == self.program && has_hash == 1;
        if u16::from_be_bytes(array(from)?) != SECTION_END {
            return Err(Bad::Damaged("it has a section that this program does not know").into());
        }
        // From here on an error leaves the state unspecified.
        (self.broken, self.halted, self.has_timer_panicked) = (true, None, false);
        let mut blocks = BlockReader::new(from);
        let restored = catch(|| self.service.restore_from(&mut blocks));
        let restored = restored.unwrap_or_else(|panic| Err(format!("it panicked: {panic}")));
        if let Some(error) = blocks.error {
            return Err(read_error(&error));
        }
        restored.map_err(RestoreError::Service)?;
        let mut after = [0];
        if blocks.read(&mut after).map_err(|error| read_error(&error))? != 0 {
            return Err(RestoreError::Service("it did not read all bytes".to_owned()));
        }
        if from.read(&mut after).map_err(|error| read_error(&error))? != 0 {
            return Err(Bad::Damaged("there are bytes after the end").into());
        }
        self.sessions = sessions;
        self.replies_hash = replies_hash;
        (self.clock, self.effects.timers, self.unacknowledged) = upkeep;
        self.effects.messages.clear();
        self.applied = applied;
        self.adopt(settings);
        match self.state_hash() {
            Some(found) if is_comparable && found != expected => Err(RestoreError::StateHash { found, expected }),
            _ => {
                self.broken = false;
                Ok(())
            }
        }
    }
}

fn write_section(to: &mut dyn Write, kind: u16, bytes: &[u8]) -> io::Result<()> {
    to.write_all(&kind.to_be_bytes())?;
    to.write_all(&(bytes.len() as u64).to_be_bytes())?;
    to.write_all(bytes)
}

fn emit_upkeep((clock, timers, unacknowledged): &(AgreedClock, Timers, Unacknowledged)) -> Vec<u8> {
    let mut to = Vec::new();
    to.put_u64(clock.zero.as_nanos());
    to.put_u64(clock.floor.as_nanos());
    to.put_u64(timers.len() as u64);
    for (at, id) in timers.iter() {
        to.put_u64(at.as_nanos());
        to.put_u64(id);
    }
    unacknowledged.emit(&mut to);
    to
}

fn parse_upkeep(mut from: &[u8]) -> Result<(AgreedClock, Timers, Unacknowledged), SnapshotError> {
    let [zero, floor] = [from.try_get_u64()?, from.try_get_u64()?].map(UnixTime::from_nanos);
    let mut timers = Timers::default();
    for _ in 0..from.try_get_u64()? {
        let at = Instant::from_nanos(from.try_get_u64()?);
        let id = from.try_get_u64()?;
        timers.set(id, at).map_err(|_| SnapshotError::Damaged("there are too many timers"))?;
    }
    let unacknowledged = Unacknowledged::parse(&mut from)?;
    let is_complete = from.is_empty();
    is_complete.then_some((AgreedClock { zero, floor }, timers, unacknowledged)).ok_or(SnapshotError::Truncated)
}

/// Reads a section, which must be of this kind.
fn read_section(from: &mut dyn Read, kind: u16) -> Result<Vec<u8>, RestoreError> {
    if u16::from_be_bytes(array(from)?) != kind {
        return Err(SnapshotError::Damaged("a section is missing").into());
    }
    let len = u64::from_be_bytes(array(from)?);
    let mut bytes = Vec::new();
    from.take(len).read_to_end(&mut bytes).map_err(|error| read_error(&error))?;
    if bytes.len() as u64 == len { Ok(bytes) } else { Err(SnapshotError::Truncated.into()) }
}

fn array<const LEN: usize>(from: &mut dyn Read) -> Result<[u8; LEN], RestoreError> {
    let mut bytes = [0; LEN];
    from.read_exact(&mut bytes).map_err(|error| read_error(&error))?;
    Ok(bytes)
}

fn read_error(error: &io::Error) -> RestoreError {
    if error.kind() == io::ErrorKind::UnexpectedEof {
        SnapshotError::Truncated.into()
    } else {
        RestoreError::Read(error.to_string())
    }
}

#[cfg(test)]
mod tests {
    use std::net::Ipv4Addr;

    use bytes::Bytes;
    use r2p2::{Address, Digest, Instant};

    use super::super::{ApplierConfig, Committed, Work};
    use super::*;
    use crate::entry::{Entry, EntryKind, RequestHead};
    use crate::id::NodeId;
    use crate::service::{Class, Context, QueryContext, Reply, StateMachine};

    #[test]
    fn a_frozen_state_does_not_change_and_any_reader_can_restore_it() {
        let len = 200_000_u32;
        let request = |body: Vec<u8>| {
            let request = RequestHead {
                client: Address::v4(Ipv4Addr::LOCALHOST, 9),
                rid: 1,
                session: None,
                identity: Digest(1),
                body_len: u32::try_from(body.len()).unwrap(),
                ..RequestHead::NONE
            };
            let kind = EntryKind::Request;
            let entry = Entry { kind, read_only: false, replier: NodeId(9), request, time: Instant::ZERO };
            (entry, Bytes::from(body))
        };
        let mut applier = Applier::new(Piecewise::default(), ApplierConfig::new(NodeId(1)));
        let apply = |applier: &mut Applier, body: Vec<u8>| {
            let (entry, body) = request(body);
            let index = applier.applied() + 1;
            let work = Work::Apply(Committed { index, entry, body, replayed: false });
            applier.handle(work, &mut |_, _| ()).unwrap();
        };
        let state: Vec<u8> = (0..len).map(|at| (at / 7) as u8).collect();
        apply(&mut applier, state.clone());
        let frozen = applier.freeze();
        apply(&mut applier, vec![1]);
        let mut bytes = Vec::new();
        assert_eq!(frozen.applied(), 1);
        Box::new(frozen).write(&mut bytes).unwrap();

        let restore = |bytes, fails, reads| {
            let mut restored = Applier::new(Piecewise { reads, ..Piecewise::default() }, ApplierConfig::new(NodeId(1)));
            let result = restored.restore(&mut Slow { bytes, fails });
            (result, restored)
        };
        let (result, restored) = restore(&bytes, false, 1000);
        assert_eq!((result, restored.applied()), (Ok(()), 1));
        assert_eq!(restored.service().downcast::<Piecewise>().state, state);
        // The error of the reader is reported, whatever the service returns.
        assert_eq!(restore(&bytes[..bytes.len() - 5], false, 1000).0, Err(SnapshotError::Truncated.into()));
        let read_error = RestoreError::Read("the disk has failed".into());
        assert_eq!(restore(&bytes[..100_000], true, 1000).0, Err(read_error.clone()));
        assert_eq!(restore(&bytes[..9], true, 1000).0, Err(read_error));
        assert_eq!(restore(&bytes, false, 10).0, Err(RestoreError::Service("it did not read all bytes".into())));
        let longer = [&bytes[..], &[0]].concat();
        assert!(matches!(restore(&longer, false, 1000).0, Err(RestoreError::Snapshot(SnapshotError::Damaged(_)))));
    }

    /// Writes and reads its state in pieces. `reads` limits how many pieces it reads.
    #[derive(Default)]
    struct Piecewise {
        state: Vec<u8>,
        reads: usize,
    }

    impl StateMachine for Piecewise {
        fn classify(_: &[u8]) -> Class {
            Class::Write
        }

        fn apply(&mut self, _: &mut Context<'_>, request: &Bytes, _: &mut Reply) {
            self.state.extend_from_slice(request);
        }

        fn query(&self, _: &QueryContext, _: &Bytes, _: &mut Reply) {}

        fn snapshot(&self) -> Vec<u8> {
            panic!("this service has a view")
        }

        fn restore(&mut self, _: &[u8]) -> Result<(), String> {
            panic!("this service reads from a reader")
        }

        fn view(&self) -> Box<dyn SnapshotView> {
            Box::new(Pieces(self.state.clone()))
        }

        fn restore_from(&mut self, from: &mut dyn Read) -> Result<(), String> {
            self.state.clear();
            let mut piece = [0; 999];
            for _ in 0..self.reads {
                // This service treats an error like the end.
                let len = from.read(&mut piece).unwrap_or(0);
                self.state.extend_from_slice(&piece[..len]);
            }
            Ok(())
        }
    }

    struct Pieces(Vec<u8>);

    impl SnapshotView for Pieces {
        fn write(self: Box<Self>, to: &mut dyn Write) -> io::Result<()> {
            for piece in self.0.chunks(333) {
                to.write_all(piece)?;
                to.flush()?;
            }
            Ok(())
        }
    }

    /// Returns a few bytes at a time, and then fails or ends.
    struct Slow<'a> {
        bytes: &'a [u8],
        fails: bool,
    }

    impl Read for Slow<'_> {
        fn read(&mut self, to: &mut [u8]) -> io::Result<usize> {
            if self.bytes.is_empty() && self.fails {
                return Err(io::Error::other("the disk has failed"));
            }
            let len = to.len().min(777);
            self.bytes.read(&mut to[..len])
        }
    }
}
