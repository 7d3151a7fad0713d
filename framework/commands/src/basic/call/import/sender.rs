//! Sends a batch until its outcome is known, or can no longer be found out safely.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use bytes::Bytes;
use hovercraft_config::keys::KeySource;
use hovercraft_config::{ClientOptions, Frontend};
use hovercraft_control::admin::Operator;
use hovercraft_core::reasons::KEYS_FULL;
use hovercraft_core::service::KEY_LIFETIME_MIN;
use hovercraft_core::{Class, ClusterId};
use hovercraft_runtime::client::{CallError, CallErrorKind, Client, Executed};
use r2p2_udp::wall_time;

use super::batch::Batch;
use super::record::{InDoubt, Record, RecordFile};
use crate::any_app::Codec;
use crate::output::{Failure, tell};
use crate::signals::StopSignals;

/// A repeat must end while its key is still known, so a longer timeout would rule it out.
const TIMEOUT_MAX: Duration = Duration::from_secs(60);
/// Allows for a request that is executed after its timeout, and for clocks that drift.
const KEY_MARGIN: Duration = Duration::from_secs(5);
/// How long to wait for a cluster that doesn't answer at all.
const OUTAGE_MAX: Duration = KEY_LIFETIME_MIN;
const RETRY_PAUSE: Duration = Duration::from_millis(200);

/// The outcome of a batch.
pub(super) enum Sent {
    Replied(Bytes),
    /// The call failed, and [`CallError::executed`] holds for all tries.
    Failed(CallError),
    /// It may have been executed, and isn't sent again for this reason.
    Unknown(String),
    /// It went to a cluster that doesn't have to contain the earlier batches.
    ToOtherCluster,
}

pub(super) struct Sender<'a> {
    client: Client,
    codec: &'a Codec,
    /// Unknown behind a router, whose servers have no common log.
    cluster: ClusterId,
    key_file: KeySource,
    /// The client key at the start.
    owner: Option<u64>,
    has_keys: bool,
    timeout: Duration,
    stop: Arc<AtomicBool>,
}

impl<'a> Sender<'a> {
    pub(super) fn connect(mut options: ClientOptions, codec: &'a Codec) -> Result<Self, Failure> {
        let has_router = options.frontend == Frontend::Router;
        let cluster = if has_router {
            ClusterId::UNKNOWN
        } else {
            // Without a leader, a restored cluster doesn't have its whole id yet.
            let mut operator = Operator::connect(&options)?;
            operator.members_by_leader(options.timeout)?.cluster
        };

        options.timeout = options.timeout.min(TIMEOUT_MAX);
        Ok(Self {
            client: Client::connect(&options)?,
            codec,
            cluster,
            owner: owner_in(&options.keys),
            key_file: options.keys.clone(),
            // Behind a router, each server has its own idempotency keys.
            has_keys: !has_router && (codec.with_key)(&[], "key").is_some(),
            timeout: options.timeout,
            stop: StopSignals::listen()?.into_flag()?,
        })
    }

    pub(super) fn cluster(&self) -> ClusterId {
        self.cluster
    }

    /// Sends the batch that follows `record.done`, or repeats it if it's in doubt.
    ///
    /// The batch is in doubt in `file` whenever it may have been executed. Once this returns, it's
    /// up to the caller to record the outcome.
    pub(super) fn send(
        &mut self,
        batch: &Batch,
        record: &mut Record,
        file: &RecordFile,
    ) -> Result<Sent, Failure> {
        let keyed = (self.codec.with_key)(&batch.request, &record.next_key());
        let request = keyed.filter(|_| self.has_keys);
        let request = request.as_ref().unwrap_or(&batch.request);

        let mut last_error: Option<CallError> = None;
        let mut heard_at = self.client.now();
        loop {
            let is_repeat = record.in_doubt.is_some();
            if let Some(in_doubt) = record.in_doubt
                && let Err(why) = self.time_to_repeat(in_doubt)
            {
                return Ok(Sent::Unknown(match last_error {
                    Some(error) => format!("{}, and {why}", error.reason()),
                    None => why.to_owned(),
                }));
            }
            if self.stop.load(Ordering::Relaxed) {
                return if is_repeat {
                    Ok(Sent::Unknown("the import was interrupted".to_owned()))
                } else {
                    Err(Failure::interrupted().todo("Run the command again to resume."))
                };
            }

            let this_try = InDoubt {
                end: batch.end.prefix,
                sent_us: wall_time(),
                owner: self.owner,
            };
            if !is_repeat {
                record.in_doubt = Some(this_try);
                file.save(record)?;
            }

            let result = self.client.call_as(Class::Write, request);
            if self.has_other_cluster(&result) {
                return Ok(Sent::ToOtherCluster);
            }
            let error = match result {
                Ok(reply) => return Ok(Sent::Replied(reply)),
                Err(error) => error,
            };

            match error.executed() {
                Executed::Yes => return Ok(Sent::Failed(error)),
                Executed::No if !is_repeat => record.in_doubt = None,
                // The cluster has looked for the key in vain, so its lifetime hasn't begun. Space
                // for keys can take longer to become free than that lifetime.
                Executed::No if error.reason() == KEYS_FULL => record.in_doubt = Some(this_try),
                // This "no" says nothing about the earlier tries.
                Executed::No | Executed::Maybe => {}
            }
            file.save(record)?;

            if error.kind() == CallErrorKind::Overloaded {
                heard_at = self.client.now();
            }
            if !error.is_transient() || self.client.now().since(heard_at) > OUTAGE_MAX {
                return Ok(match record.in_doubt {
                    Some(_) => Sent::Unknown(error.reason().to_owned()),
                    None => Sent::Failed(error),
                });
            }
            let will_retry = self.has_keys || record.in_doubt.is_none();
            if will_retry && last_error.is_none_or(|last| last.kind() != error.kind()) {
                tell(format_args!("note: retrying {batch}: {}", error.reason()));
            }
            last_error = Some(error);
            self.pause();
        }
    }

    /// Returns for how much longer a batch in doubt can be sent again, or why it can't.
    pub(super) fn time_to_repeat(&self, in_doubt: InDoubt) -> Result<Duration, &'static str> {
        if !self.has_keys {
            return Err(
                "no idempotency key protects a repeat, because the service takes none or \
                        is behind a router",
            );
        }
        // The client switches to another key if its file is replaced.
        if in_doubt.owner != self.owner || owner_in(&self.key_file) != self.owner {
            return Err(
                "the idempotency key belongs to the client key that the import used before",
            );
        }

        // Log time, in which keys age, never runs faster than a clock. If ours was set back, the
        // age is unknown.
        let age = wall_time().checked_sub(in_doubt.sent_us);
        age.map(|age| Duration::from_micros(age) + self.timeout + KEY_MARGIN)
            .and_then(|age_at_end| KEY_LIFETIME_MIN.checked_sub(age_at_end))
            .ok_or("the cluster may have forgotten the idempotency key by now")
    }

    /// The client moves on to a cluster that has replaced its own.
    fn has_other_cluster(&self, result: &Result<Bytes, CallError>) -> bool {
        let replier = self.client.position().cluster();
        let is_replaced = |error: &CallError| error.kind() == CallErrorKind::ClusterReplaced;
        !replier.agrees_with(self.cluster) || result.as_ref().is_err_and(is_replaced)
    }

    #[expect(
        clippy::disallowed_methods,
        reason = "nothing announces the end of an overload"
    )]
    fn pause(&self) {
        std::thread::sleep(RETRY_PAUSE);
    }
}

fn owner_in(key_file: &KeySource) -> Option<u64> {
    key_file.peek().ok()??.client_key_id()
}
