use std::fmt;
use std::time::Duration;

use super::clients::ClientOptions;
use super::random::{Sampler, percent};
use super::sessions::SessionOptions;

/// The number, pace and mix of client operations.
#[derive(Clone, PartialEq, Debug)]
pub struct WorkloadOptions {
    /// Operations per client.
    pub operations: usize,
    /// Maximum operations in flight per client.
    pub pipeline: usize,
    /// Mean think time between a reply and the next operation.
    pub think: Duration,
    /// Number of registers.
    pub registers: u64,
    /// Weights of get, set, cas and add.
    pub mix: [u32; 4],
    /// Fraction of requests that span several packets.
    pub large: f64,
    /// Fraction of requests over the size limit.
    pub oversized: f64,
    /// Fraction of replies larger than 8 bytes.
    pub long_replies: f64,
    /// Fraction of reads labeled as writes, and vice versa.
    pub wrong_kinds: f64,
    /// Fraction of operations that are canceled.
    pub cancels: f64,
    /// Makes the clients impatient, in a run with `cancels`: they cancel bundles, and every
    /// second client has this timeout during the faults.
    pub timeout: Option<Duration>,
    /// Some of a client's requests arrive long after its later ones.
    pub late_requests: bool,
    /// Fraction of writes that set timers or send events.
    pub reminders: f64,
}

impl WorkloadOptions {
    pub(super) fn generate(sampler: Sampler, clients: &ClientOptions) -> Self {
        Self {
            operations: sampler.range("operations", 20..=200),
            // A single read goes through the log, so direct reads need several operations in
            // flight.
            pipeline: *sampler.pick(
                "pipeline",
                if clients.direct_reads {
                    &[2, 2, 4, 4, 16]
                } else {
                    &[1, 1, 2, 4, 16]
                },
            ),
            think: sampler.micros("think", 0..=5_000),
            registers: sampler.range("registers", 1..=5),
            mix: [
                sampler.range("get", 0..=4),
                sampler.range("set", 0..=3),
                sampler.range("cas", 0..=2),
                sampler.range("add", 1..=4),
            ],
            large: sampler.share("large", 0.2),
            oversized: sampler.share("oversized", 0.05),
            long_replies: sampler.share("long replies", 0.2),
            wrong_kinds: sampler.share("wrong kinds", 0.3),
            cancels: sampler.share("cancels", 0.1),
            timeout: sampler
                .chance("impatience", 0.5)
                .then(|| Duration::from_millis(*sampler.pick("timeout", &[1, 4, 25, 80]))),
            late_requests: sampler.chance("late requests", 0.25),
            reminders: if sampler.chance("reminders", 0.3) {
                0.3
            } else {
                0.0
            },
        }
    }

    /// Returns the timeout of impatient clients, if the run has any. A timeout abandons an
    /// operation, so whatever rules out cancellations rules it out too.
    pub fn impatience(&self) -> Option<Duration> {
        self.timeout.filter(|_| self.cancels > 0.0)
    }

    /// Writes the last line of the description, without a newline.
    pub(super) fn describe(
        &self,
        f: &mut fmt::Formatter<'_>,
        clients: &ClientOptions,
        sessions: &SessionOptions,
    ) -> fmt::Result {
        let ClientOptions {
            with_sessions,
            plain,
            policy,
            ..
        } = clients;
        let SessionOptions {
            seq_window, rests, ..
        } = *sessions;
        let Self {
            operations,
            pipeline,
            think,
            registers,
            mix,
            cancels,
            large,
            oversized,
            long_replies,
            wrong_kinds,
            ..
        } = *self;
        let [cancels, large, oversized, long_replies, wrong_kinds, rests] =
            [cancels, large, oversized, long_replies, wrong_kinds, rests].map(percent);

        write!(
            f,
            "workload   {with_sessions} clients with sessions, {plain} without, {operations} \
             operations each ({pipeline} in flight, mean pause {think:?}), {registers} registers, \
             get:set:cas:add {mix:?}, cancelled {cancels}, large requests {large}, oversized \
             requests {oversized}, long replies {long_replies}, wrong kinds {wrong_kinds}, policy \
             {policy:?}, window of {seq_window} seqs, rests until expiry {rests}"
        )
    }
}
