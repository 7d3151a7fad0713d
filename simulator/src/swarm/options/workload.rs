//! Options of the operations that clients submit.

use std::fmt;
use std::time::Duration;

use super::clients::ClientOptions;
use super::random::{Draw, percent};
use super::sessions::SessionOptions;

/// The number, pace and kinds of the clients' operations.
#[derive(Clone, PartialEq, Debug)]
pub struct WorkloadOptions {
    /// Number of operations of each client.
    pub operations: usize,
    /// Maximum number of a client's operations in flight.
    pub pipeline: usize,
    /// Mean time between a reply and the client's next operation.
    pub think: Duration,
    /// Number of registers.
    pub registers: u64,
    /// Weights of the operations get, set, cas and add.
    pub mix: [u32; 4],
    /// Share of requests with several packets.
    pub large: f64,
    /// Share of requests that are longer than the nodes accept.
    pub oversized: f64,
    /// Share of operations whose reply is longer than 8 bytes.
    pub long_replies: f64,
    /// Share of operations that the client labels wrongly: a write as a read, or a read as a write.
    pub wrong_kinds: f64,
    /// Share of operations that are cancelled.
    pub cancels: f64,
    /// Share of writes that set timers or send messages to clients.
    pub reminders: f64,
}

impl WorkloadOptions {
    pub(super) fn draw(draw: Draw, clients: &ClientOptions) -> Self {
        Self {
            operations: draw.range("operations", 20..=200),
            // A lone read goes through the log, so direct reads need several operations in flight.
            pipeline: *draw.pick(
                "pipeline",
                if clients.direct_reads {
                    &[2, 2, 4, 4, 16]
                } else {
                    &[1, 1, 2, 4, 16]
                },
            ),
            think: draw.micros("think", 0..=5_000),
            registers: draw.range("registers", 1..=5),
            mix: [
                draw.range("get", 0..=4),
                draw.range("set", 0..=3),
                draw.range("cas", 0..=2),
                draw.range("add", 1..=4),
            ],
            large: draw.share("large", 0.2),
            oversized: draw.share("oversized", 0.05),
            long_replies: draw.share("long replies", 0.2),
            wrong_kinds: draw.share("wrong kinds", 0.3),
            cancels: draw.share("cancels", 0.1),
            reminders: if draw.chance("reminders", 0.3) {
                0.3
            } else {
                0.0
            },
        }
    }

    /// Writes the last line of the description, without a line break.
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
            ..
        } = self;
        let Self {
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
