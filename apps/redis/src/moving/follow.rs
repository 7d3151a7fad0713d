//! Replicates a running Redis, the *source*, into the cluster.
//!
//! The importer forwards the source's replication stream without parsing it, and acknowledges only
//! what the cluster has executed. The cluster stores the position in the stream, so another
//! importer can resume from there. A second connection samples the source's time and stream offset,
//! which we use to measure the lag and to advance the clock of the cluster's copy.
//!
//! Two checks guard against losing data. If the source has failed over to one of its replicas, it
//! doesn't know that it's missing writes, so we finish only if none of its replicas has been
//! promoted. We also never replace the copy with data that has a different replication id, as it
//! would if the source had restarted empty.

use std::collections::{BTreeSet, VecDeque};
use std::time::Duration;

use hovercraft::Instant;

use super::progress::{Error, ImportProgress, Observer};
use super::session::Session;
use super::source::{Connection, READ_TIMEOUT, Source};
use super::step::{ImportStep, Position};
use crate::resp::{Blob, write};

const RETRY_AFTER: Duration = Duration::from_secs(1);
/// Limits the samples that the copy hasn't reached. Beyond it, we overwrite the newest.
const SAMPLES_MAX: usize = 4096;
const REPLICAS_MAX: usize = 64;
const MARK_LEN: usize = 40;

struct Sample {
    taken_at: Instant,
    position: Position,
}

pub(super) struct Follower<'a> {
    session: &'a mut Session,
    source: &'a Source,
    observer: &'a mut dyn Observer,
    /// Whether both sides have answered. Until then we don't retry, because an address may be
    /// wrong.
    has_connected: bool,
    is_finishing: bool,
    /// Addresses of every replica that the source has had.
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
            has_connected: false,
            is_finishing: false,
            replicas: BTreeSet::new(),
        }
    }

    /// Follows the source until interrupted and then catches up with it, reconnecting after
    /// failures.
    pub(super) fn run(mut self) -> Result<(), Error> {
        loop {
            let result = self
                .synchronize()
                .and_then(|(link, position)| self.forward_stream(link, position));
            match result {
                Err(Error::Unavailable(why)) if self.has_connected && !self.is_finishing => {
                    self.observer.report(ImportProgress::Retrying(why));
                }
                result => return result,
            }

            let until = self.session.now() + RETRY_AFTER;
            while self.session.now() < until {
                self.session.pause(READ_TIMEOUT)?;
                self.check_interrupt()?;
            }
        }
    }

    /// Handles an interrupt from the user.
    ///
    /// Once there's a copy, the first interrupt finishes the import. Any other aborts it.
    fn check_interrupt(&mut self) -> Result<(), Error> {
        if !self.observer.take_interrupt() {
            return Ok(());
        }
        if !self.session.has_copy() || self.is_finishing {
            return Err(Error::Interrupted);
        }

        self.is_finishing = true;
        Ok(())
    }

    fn on_idle(&mut self) -> Result<(), Error> {
        self.session.pause(Duration::ZERO)?;
        self.check_interrupt()
    }

    fn sample(&mut self, connection: &mut Connection) -> Result<Position, Error> {
        let sample = connection.sample(&mut || self.on_idle())?;
        let new_replicas: Vec<_> = connection
            .replicas()
            .difference(&self.replicas)
            .cloned()
            .collect();
        self.replicas.extend(
            new_replicas
                .into_iter()
                .take(REPLICAS_MAX - self.replicas.len()),
        );
        Ok(sample)
    }

    /// Fails if a former replica of the source has been promoted. Unreachable ones count as dead.
    fn expect_no_failover(&mut self, current_replicas: &BTreeSet<String>) -> Result<(), Error> {
        for address in &self.replicas - current_replicas {
            let former = Source {
                address,
                ..self.source.clone()
            };
            let connection = Connection::open(&former, &mut || self.on_idle());
            match connection.and_then(|mut connection| connection.is_master(&mut || self.on_idle()))
            {
                Ok(false) | Err(Error::Unavailable(_)) => {}
                Ok(true) => {
                    let old = &self.source.address;
                    let new = &former.address;
                    return Err(Error::Failed(format!(
                        "{new} was a replica of {old}, and is a master now. It may have writes \
                         that {old} is missing"
                    )));
                }
                Err(error) => return Err(error),
            }
        }
        Ok(())
    }

    /// Performs the `PSYNC` handshake, importing an RDB file if needed.
    fn synchronize(&mut self) -> Result<(Connection, Position), Error> {
        let mut link = Connection::open(self.source, &mut || self.on_idle())?;
        let initial = self.sample(&mut link)?;
        link.call(
            &[b"REPLCONF", b"capa", b"eof", b"capa", b"psync2"],
            &mut || self.on_idle(),
        )?;

        let is_retry = self.has_connected;
        let step = if is_retry {
            ImportStep::Resume
        } else {
            ImportStep::Begin { follows: true }
        };
        let copy = self.session.step(step)?;
        self.has_connected = true;
        self.observer.report(ImportProgress::Waiting);

        let (history, next_offset) = match &copy {
            Some(copy) => (
                copy.history.as_str(),
                copy.offset.saturating_add(1).to_string(),
            ),
            None => ("?", "-1".to_owned()),
        };
        let reply = link.call(
            &[b"PSYNC", history.as_bytes(), next_offset.as_bytes()],
            &mut || self.on_idle(),
        )?;

        let words: Vec<_> = reply.split(' ').collect();
        let position = match (&words[..], copy) {
            (["+CONTINUE"], Some(copy)) => copy,
            // After a failover, the new master continues the stream under a new id.
            (&["+CONTINUE", history], Some(copy)) => Position {
                history: history.to_owned(),
                ..copy
            },
            (&["+FULLRESYNC", history, _], Some(copy)) if is_retry && history != copy.history => {
                let address = &self.source.address;
                return Err(Error::Failed(format!(
                    "the source {address} has a different replication id, so its data may be older \
                     than the copy"
                )));
            }
            (&["+FULLRESYNC", history, offset], _) => {
                let offset = offset.parse().map_err(|_| link.unexpected_reply(&reply))?;
                // If the source reuses a file that it started earlier for another replica, our
                // sample's time is too late.
                let micros = if initial.offset <= offset {
                    initial.micros
                } else {
                    0
                };
                let position = Position {
                    history: history.to_owned(),
                    offset,
                    micros,
                };

                self.upload_rdb(&mut link)?;
                // Empty lines keep the source from dropping us while the cluster loads.
                let mut keep_alive = || _ = link.send(b"\n");
                self.session
                    .load(Some(position.clone()), self.observer, &mut keep_alive)?;
                position
            }
            _ => return Err(link.unexpected_reply(&reply)),
        };
        Ok((link, position))
    }

    fn upload_rdb(&mut self, link: &mut Connection) -> Result<(), Error> {
        let header = link.read_line(&mut || self.on_idle())?;
        let piece_len = self.session.piece_len();
        let mut sent = 0;

        // Without a known length, the file ends in a random delimiter.
        if let Some(mark) = header.strip_prefix("$EOF:").map(str::as_bytes)
            && mark.len() == MARK_LEN
        {
            // The source sends nothing after the mark until our first acknowledgement.
            let is_enough =
                |input: &[u8]| input.len() >= piece_len + MARK_LEN || input.ends_with(mark);
            loop {
                let len = link.await_input(is_enough, &mut || self.on_idle())?.len() - MARK_LEN;
                if len == 0 {
                    break;
                }
                let piece = link.take(len.min(piece_len));
                self.session.upload(&mut sent, None, piece, self.observer)?;
            }
            link.take(MARK_LEN);
            return Ok(());
        }

        let len: u64 = header
            .strip_prefix('$')
            .and_then(|len| len.parse().ok())
            .ok_or_else(|| link.unexpected_reply(&header))?;
        while sent < len {
            let wanted = (len - sent).min(piece_len as u64) as usize;
            link.await_input(|input| input.len() >= wanted, &mut || self.on_idle())?;
            self.session
                .upload(&mut sent, Some(len), link.take(wanted), self.observer)?;
        }
        Ok(())
    }

    /// After an interrupt, returns once the cluster has caught up.
    fn forward_stream(
        &mut self,
        mut link: Connection,
        mut position: Position,
    ) -> Result<(), Error> {
        let mut probe = Connection::open(self.source, &mut || self.on_idle())?;
        let mut pending_samples = VecDeque::<Sample>::new();
        let mut next_sample_at = Instant::ZERO;
        let mut final_offset = None;

        loop {
            // This also answers the `REPLCONF GETACK` that the source sends for `WAIT`.
            link.send(&write::array(&[
                b"REPLCONF",
                b"ACK",
                position.offset.to_string().as_bytes(),
            ]))?;
            if final_offset.is_some_and(|offset| position.offset >= offset) {
                return self.expect_no_failover(probe.replicas());
            }

            self.check_interrupt()?;
            let needs_final_offset = self.is_finishing && final_offset.is_none();
            if needs_final_offset || self.session.now() >= next_sample_at {
                let sample = self.sample(&mut probe)?;
                if sample.history != position.history {
                    return Err(link.lost_error("its replication id changed"));
                }
                if needs_final_offset {
                    final_offset = Some(sample.offset);
                }
                next_sample_at = self.session.now() + READ_TIMEOUT;
                pending_samples.truncate(SAMPLES_MAX - 1);
                pending_samples.push_back(Sample {
                    taken_at: self.session.now(),
                    position: sample,
                });
            }

            let is_caught_up = pending_samples
                .back()
                .is_none_or(|newest| newest.position.offset <= position.offset);
            if is_caught_up {
                link.reset_silence();
            }

            let bytes = link.next_bytes(self.session.piece_len())?;
            position.offset = position.offset.saturating_add(bytes.len() as u64);
            // The copy's clock advances to the newest sample that the stream has reached.
            while let Some(oldest) = pending_samples.front()
                && oldest.position.offset <= position.offset
            {
                position.micros = oldest.position.micros;
                pending_samples.pop_front();
            }

            self.session.step(ImportStep::Stream {
                bytes: Blob(bytes),
                end: position.clone(),
            })?;
            self.report_lag(&pending_samples, position.offset);
        }
    }

    fn report_lag(&mut self, pending_samples: &VecDeque<Sample>, offset: u64) {
        let bytes = pending_samples
            .back()
            .map_or(0, |newest| newest.position.offset.saturating_sub(offset));
        let delay = pending_samples.front().map_or(Duration::ZERO, |oldest| {
            self.session.now().since(oldest.taken_at)
        });
        self.observer
            .report(ImportProgress::Following { bytes, delay });
    }
}
