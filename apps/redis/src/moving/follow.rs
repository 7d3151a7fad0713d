//! [`Follower`]: acts as a replica of a running Redis (the source), and stores the data in the
//! cluster.
//!
//! The follower forwards the replication stream without parsing it. It acknowledges bytes to the
//! source only when the cluster has executed them. The cluster stores the stream position, so any
//! later importer can continue from there.
//!
//! A second connection samples the time and the offset of the source. The samples give the lag, and
//! they advance the clock of the cluster's copy.
//!
//! After a failover, the old master does not know that it lacks writes. So an importer finishes
//! only if none of the source's replicas has become a master. It also never replaces its copy with
//! data of another replication id, such as that of a master that has restarted empty.

use std::collections::{BTreeSet, VecDeque};
use std::time::Duration;

use hovercraft::Instant;

use super::progress::{Error, Observer, Progress};
use super::session::Session;
use super::source::{Connection, Source, TICK};
use super::step::{Position, Step};
use crate::resp::{Blob, write};

/// Time between two attempts to resume after the source or the cluster became unavailable.
const RETRY_AFTER: Duration = Duration::from_secs(1);
/// Maximum number of sampled replication offsets of the source Redis that the cluster's copy has
/// not reached yet. At the limit, a new sample replaces the newest sample.
const SAMPLES_MAX: usize = 4096;
/// Maximum number of the source's replicas that are remembered.
const REPLICAS_MAX: usize = 64;
/// Length of the mark that ends an RDB file of unknown length, in bytes.
const MARK_LEN: usize = 40;

pub(super) struct Follower<'a> {
    session: &'a mut Session,
    source: &'a Source,
    observer: &'a mut dyn Observer,
    /// Whether source and cluster have both answered. Before that, a failure is not retried,
    /// because an address may be wrong.
    has_begun: bool,
    /// Whether the user has asked to finish the import.
    is_finishing: bool,
    /// Addresses of the replicas that the source has had, up to `REPLICAS_MAX`.
    replicas: BTreeSet<String>,
}

impl<'a> Follower<'a> {
    pub(super) fn new(
        session: &'a mut Session,
        source: &'a Source,
        observer: &'a mut dyn Observer,
    ) -> Self {
        Self {
            session,
            source,
            observer,
            has_begun: false,
            is_finishing: false,
            replicas: BTreeSet::new(),
        }
    }

    /// Follows the source until the user interrupts. Returns once the cluster has all writes that
    /// the source had at the interrupt.
    pub(super) fn run(mut self) -> Result<(), Error> {
        loop {
            match self
                .synchronize()
                .and_then(|(link, position)| self.stream(link, position))
            {
                Err(Error::Unavailable(why)) if self.has_begun && !self.is_finishing => {
                    self.observer.report(Progress::Retrying(why));
                }
                result => return result,
            }
            let until = self.session.now() + RETRY_AFTER;
            while self.session.now() < until {
                self.session.pause(TICK)?;
                self.note_interrupt()?;
            }
        }
    }

    /// Checks whether the user has interrupted the import. If the cluster already has a copy of the
    /// source Redis, the first interrupt only tells the import to finish. An interrupt before that
    /// point, or a second interrupt, fails with `Error::Interrupted`.
    fn note_interrupt(&mut self) -> Result<(), Error> {
        if self.observer.take_interrupt()
            && (!self.session.has_copy() || std::mem::replace(&mut self.is_finishing, true))
        {
            return Err(Error::Interrupted);
        }
        Ok(())
    }

    fn idle(&mut self) -> Result<(), Error> {
        self.session.pause(Duration::ZERO)?;
        self.note_interrupt()
    }

    /// Returns the current end position of the source's replication stream, and records the
    /// addresses of the source's replicas.
    fn sample(&mut self, connection: &mut Connection) -> Result<Position, Error> {
        let sample = connection.sample(&mut || self.idle())?;
        let new: Vec<_> = connection
            .replicas()
            .difference(&self.replicas)
            .cloned()
            .collect();
        self.replicas
            .extend(new.into_iter().take(REPLICAS_MAX - self.replicas.len()));
        Ok(sample)
    }

    /// Fails if a former replica of the source has become a master. An unreachable replica counts
    /// as dead.
    fn expect_no_failover(&mut self, present: &BTreeSet<String>) -> Result<(), Error> {
        for address in &self.replicas - present {
            let former = Source {
                address,
                ..self.source.clone()
            };
            let connection = Connection::open(&former, &mut || self.idle());
            match connection.and_then(|mut it| it.is_master(&mut || self.idle())) {
                Ok(false) | Err(Error::Unavailable(_)) => {}
                Ok(true) => {
                    let old = &self.source.address;
                    let new = &former.address;
                    return Err(Error::Failed(format!(
                        "{new} was a replica of {old}, and is a master now. It may have writes \
                         that {old} lacks"
                    )));
                }
                Err(error) => return Err(error),
            }
        }
        Ok(())
    }

    /// Performs the `PSYNC` handshake with the source, and imports its RDB file if necessary.
    /// Returns the connection that carries the replication stream, and the cluster's position in
    /// that stream.
    fn synchronize(&mut self) -> Result<(Connection, Position), Error> {
        let mut link = Connection::open(self.source, &mut || self.idle())?;
        let before = self.sample(&mut link)?;
        link.ask(
            &[b"REPLCONF", b"capa", b"eof", b"capa", b"psync2"],
            &mut || self.idle(),
        )?;
        let copy = self.session.step(if self.has_begun {
            Step::Resume
        } else {
            Step::Begin { follows: true }
        })?;
        let is_retry = std::mem::replace(&mut self.has_begun, true);
        self.observer.report(Progress::Waiting);
        let (history, next) = copy.as_ref().map_or(("?", "-1".to_owned()), |at| {
            (at.history.as_str(), at.offset.saturating_add(1).to_string())
        });
        let reply = link.ask(
            &[b"PSYNC", history.as_bytes(), next.as_bytes()],
            &mut || self.idle(),
        )?;
        let position = match (&reply.split(' ').collect::<Vec<_>>()[..], copy) {
            (["+CONTINUE"], Some(copy)) => copy,
            // After a failover, the new master continues the stream under another id.
            (&["+CONTINUE", history], Some(copy)) => Position {
                history: history.to_owned(),
                ..copy
            },
            (&["+FULLRESYNC", history, _], Some(copy)) if is_retry && history != copy.history => {
                let address = &self.source.address;
                return Err(Error::Failed(format!(
                    "the source {address} has another replication id, so its data may be older \
                     than the copy"
                )));
            }
            (&["+FULLRESYNC", history, offset], _) => {
                let offset = offset.parse().map_err(|_| link.unexpected(&reply))?;
                // The source may share a file that it has begun earlier for another replica.
                let micros = if before.offset <= offset {
                    before.micros
                } else {
                    0
                };
                let position = Position {
                    history: history.to_owned(),
                    offset,
                    micros,
                };
                self.upload(&mut link)?;
                // An empty line keeps the source from dropping a replica that loads.
                self.session
                    .load(Some(position.clone()), self.observer, &mut || {
                        _ = link.send(b"\n")
                    })?;
                position
            }
            _ => return Err(link.unexpected(&reply)),
        };
        Ok((link, position))
    }

    /// Passes the source's RDB file to the cluster.
    fn upload(&mut self, link: &mut Connection) -> Result<(), Error> {
        let header = link.line(&mut || self.idle())?;
        let piece_len = self.session.piece_len();
        let mut sent = 0;
        if let Some(mark) = header
            .strip_prefix("$EOF:")
            .map(str::as_bytes)
            .filter(|mark| mark.len() == MARK_LEN)
        {
            // The source sends nothing behind the mark until the first acknowledgement.
            let is_enough =
                |input: &[u8]| input.len() >= piece_len + MARK_LEN || input.ends_with(mark);
            while let len @ 1.. = link.await_input(is_enough, &mut || self.idle())?.len() - MARK_LEN
            {
                self.session.upload(
                    &mut sent,
                    None,
                    link.take(len.min(piece_len)),
                    self.observer,
                )?;
            }
            link.take(MARK_LEN);
            return Ok(());
        }
        let len: u64 = header
            .strip_prefix('$')
            .and_then(|len| len.parse().ok())
            .ok_or_else(|| link.unexpected(&header))?;
        while sent < len {
            let wanted = (len - sent).min(piece_len as u64) as usize;
            link.await_input(|input| input.len() >= wanted, &mut || self.idle())?;
            self.session
                .upload(&mut sent, Some(len), link.take(wanted), self.observer)?;
        }
        Ok(())
    }

    /// Forwards the source's replication stream to the cluster. After an interrupt from the user,
    /// samples the source's offset and returns once the cluster has reached it.
    fn stream(&mut self, mut link: Connection, mut position: Position) -> Result<(), Error> {
        let mut probe = Connection::open(self.source, &mut || self.idle())?;
        // The samples that the cluster has not reached, each with the time at which it was taken.
        let mut ahead = VecDeque::<(Instant, Position)>::new();
        let mut next_sample = Instant::ZERO;
        let mut goal = None;
        loop {
            // This also answers `REPLCONF GETACK`, with which the source serves `WAIT`.
            link.send(&write::array(&[
                b"REPLCONF",
                b"ACK",
                position.offset.to_string().as_bytes(),
            ]))?;
            if goal.is_some_and(|goal| position.offset >= goal) {
                return self.expect_no_failover(probe.replicas());
            }
            self.note_interrupt()?;
            let sets_goal = self.is_finishing && goal.is_none();
            if sets_goal || self.session.now() >= next_sample {
                let sample = self.sample(&mut probe)?;
                if sample.history != position.history {
                    return Err(link.lost("its replication id has changed"));
                }
                goal = goal.or(sets_goal.then_some(sample.offset));
                next_sample = self.session.now() + TICK;
                ahead.truncate(SAMPLES_MAX - 1);
                ahead.push_back((self.session.now(), sample));
            }
            if ahead
                .back()
                .is_none_or(|(_, newest)| newest.offset <= position.offset)
            {
                link.exempt_silence();
            }

            let bytes = link.next_bytes(self.session.piece_len())?;
            position.offset = position.offset.saturating_add(bytes.len() as u64);
            while ahead
                .front()
                .is_some_and(|(_, oldest)| oldest.offset <= position.offset)
            {
                position.micros = ahead.pop_front().map_or(0, |(_, reached)| reached.micros);
            }
            self.session.step(Step::Stream {
                bytes: Blob(bytes),
                end: position.clone(),
            })?;
            self.observer.report(Progress::Following {
                bytes: ahead.back().map_or(0, |(_, newest)| {
                    newest.offset.saturating_sub(position.offset)
                }),
                delay: ahead.front().map_or(Duration::ZERO, |(taken, _)| {
                    self.session.now().since(*taken)
                }),
            });
        }
    }
}
