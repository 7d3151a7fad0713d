//! An importer's session with the cluster.

use std::hash::{BuildHasher as _, RandomState};
use std::io;
use std::time::Duration;

use bytes::Bytes;
use hovercraft::Class;
use hovercraft::Instant;
use hovercraft::client::{CallErrorKind, ClientOptions, LastError, PipelinedClient};
use hovercraft::service::{decode, encode};

use super::progress::{Error, ImportProgress, Observer};
use super::step::{CHECK, ImportStep, Position, STEP};
use crate::notice::{MAGIC, Notice};
use crate::request::{OVERHEAD_MAX, PIECE_LEN};
use crate::resp::Blob;

/// Silence after which the nodes discard an upload.
const SESSION_EXPIRY: Duration = Duration::from_secs(10);
/// How long a step waits while no leader is reachable.
const UNREACHABLE_TIMEOUT: Duration = Duration::from_secs(30);
/// How long a step waits otherwise. Redis needs minutes to load a large file.
const CALL_TIMEOUT: Duration = Duration::from_secs(3600);
/// Longest gap between calls to an `on_wait` callback.
pub(super) const TICK: Duration = Duration::from_secs(1);

/// Closed on drop, which discards an unfinished upload.
#[derive(Debug)]
pub(super) struct Session {
    client: PipelinedClient,
    token: u64,
    piece_len: usize,
    has_copy: bool,
}

impl Session {
    pub(super) fn connect(options: &ClientOptions) -> Result<Self, Error> {
        let options = ClientOptions {
            session_expiry: Some(SESSION_EXPIRY),
            timeout: CALL_TIMEOUT,
            direct_reads: false,
            ordered: false,
            ..options.clone()
        };
        Ok(Self {
            client: PipelinedClient::connect(&options)
                .map_err(|error| Error::Failed(error.to_string()))?,
            token: RandomState::new().hash_one(0),
            piece_len: options
                .request_max
                .saturating_sub(OVERHEAD_MAX)
                .clamp(256, PIECE_LEN),
            has_copy: false,
        })
    }

    pub(super) fn has_copy(&self) -> bool {
        self.has_copy
    }

    pub(super) fn piece_len(&self) -> usize {
        self.piece_len
    }

    pub(super) fn now(&self) -> Instant {
        self.client.now()
    }

    /// Waits for up to `timeout` while keeping the session alive.
    pub(super) fn pause(&mut self, timeout: Duration) -> Result<(), Error> {
        self.client.wait(timeout).map_err(socket_failed)?;
        while self.client.poll_event().is_some() {}
        Ok(())
    }

    /// Uploads `piece` at offset `sent`, and advances `sent`.
    pub(super) fn upload(
        &mut self,
        sent: &mut u64,
        file_len: Option<u64>,
        piece: Vec<u8>,
        observer: &mut dyn Observer,
    ) -> Result<(), Error> {
        let offset = *sent;
        *sent += piece.len() as u64;
        self.step(ImportStep::Upload {
            offset,
            bytes: Blob(piece),
        })?;

        observer.report(ImportProgress::Uploading {
            sent: *sent,
            len: file_len,
        });
        if observer.take_interrupt() {
            return Err(Error::Interrupted);
        }
        Ok(())
    }

    /// Validates and loads the uploaded file, and returns its number of keys.
    pub(super) fn load(
        &mut self,
        position: Option<Position>,
        observer: &mut dyn Observer,
        on_wait: &mut dyn FnMut(),
    ) -> Result<u64, Error> {
        observer.report(ImportProgress::Checking);
        let reply = self.call(Class::Read, &encode(&(CHECK, self.token)), on_wait)?;
        let keys = decode(&reply).map_err(|_| decode_error())?;
        if observer.take_interrupt() {
            return Err(Error::Interrupted);
        }

        observer.report(ImportProgress::Loading { keys });
        self.step_with_callback(ImportStep::Load(position), on_wait)?;
        Ok(keys)
    }

    /// Executes a step, and returns the position of the cluster's copy if it has one.
    pub(super) fn step(&mut self, step: ImportStep) -> Result<Option<Position>, Error> {
        self.step_with_callback(step, &mut || {})
    }

    fn step_with_callback(
        &mut self,
        step: ImportStep,
        on_wait: &mut dyn FnMut(),
    ) -> Result<Option<Position>, Error> {
        let reply = self.call(Class::Write, &encode(&(STEP, self.token, step)), on_wait)?;
        let mut notices = Notice::parse_all(reply.strip_prefix(MAGIC).ok_or_else(decode_error)?);
        let (_, payload) = notices
            .find(|(notice, _)| matches!(notice, Notice::Done { .. }))
            .ok_or_else(decode_error)?;

        let position: Option<Position> = decode(payload).map_err(|_| decode_error())?;
        self.has_copy = position.is_some();
        Ok(position)
    }

    fn call(
        &mut self,
        class: Class,
        request: &Bytes,
        on_wait: &mut dyn FnMut(),
    ) -> Result<Bytes, Error> {
        let ticket = self
            .client
            .submit_as(class, request)
            .map_err(|error| Error::Failed(error.to_string()))?;

        let mut last_reachable_at = self.now();
        let result = loop {
            let completed = self.client.wait(TICK).map_err(socket_failed)?;
            if let Some(completion) = completed
                .into_iter()
                .find(|completion| completion.ticket == ticket)
            {
                break completion.result;
            }

            on_wait();
            if self.client.last_error() == LastError::NoReply {
                last_reachable_at = self.now();
            } else if self.now().since(last_reachable_at) >= UNREACHABLE_TIMEOUT {
                self.client.cancel(ticket);
            }
        };

        result.map_err(|error| match error.kind() {
            CallErrorKind::Service => {
                // A failed step discards the import.
                if class != Class::Read {
                    self.has_copy = false;
                }
                Error::Failed(error.reason().to_owned())
            }
            CallErrorKind::RequestTooLarge => Error::Failed(format!(
                "{}. The importer and the nodes must use the same limit",
                error.reason()
            )),
            CallErrorKind::SessionExpired => {
                Error::Unavailable("the session with the cluster has expired".to_owned())
            }
            CallErrorKind::Unavailable
            | CallErrorKind::Overloaded
            | CallErrorKind::Timeout
            | CallErrorKind::Cancelled
            | CallErrorKind::ReplyLost => Error::Unavailable(format!(
                "the cluster did not respond: {}",
                self.client.last_error()
            )),
            _ => Error::Failed(error.reason().to_owned()),
        })
    }
}

impl Drop for Session {
    fn drop(&mut self) {
        // Without a confirmation, the session just expires.
        _ = self.client.close(SESSION_EXPIRY / 2);
    }
}

fn socket_failed(error: io::Error) -> Error {
    Error::Failed(format!("the socket to the cluster failed: {error}"))
}

fn decode_error() -> Error {
    Error::Failed("cannot decode the cluster's reply; use the same build as the nodes".to_owned())
}
