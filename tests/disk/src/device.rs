//! The block device: queues each I/O until it's due, and counts it.

use std::collections::VecDeque;
use std::io;
use std::sync::{Condvar, Mutex, MutexGuard};
use std::time::{Duration, Instant};

use rustix::io::Errno;

use crate::fuse::{self, Connection, Request, RequestId};
use crate::medium::Medium;
use crate::speed::Throttle;
use crate::{Counters, Speed, WriteCache};

/// An I/O may complete this much early, which offsets the kernel's timer slack and saves wakeups.
const TOLERANCE: Duration = Duration::from_micros(50);
const POISONED: &str = "a thread of the emulated disk panicked";

/// A disk from one boot until it loses power, which is final.
pub(crate) struct Device {
    /// Replies are sent under this lock, so none can succeed once a power cut has returned.
    state: Mutex<State>,
    /// Signals that the queue is no longer empty, or that the power is off.
    changed: Condvar,
    booted: Instant,
}

struct State {
    medium: Medium,
    throttle: Throttle,
    /// I/Os complete in order. The kernel limits their number to `fuse::MAX_IN_FLIGHT`.
    queue: VecDeque<Pending>,
    counters: Counters,
    last_read_completed: Duration,
    has_power: bool,
}

struct Pending {
    id: RequestId,
    io: Io,
    started: Duration,
    due: Duration,
}

enum Io {
    Read { offset: u64, len: u32 },
    Write { len: u32 },
    Flush { mark: u64 },
}

impl Device {
    pub(crate) fn new(medium: Medium) -> Self {
        Self::boot(medium, Speed::UNLIMITED, Counters::default())
    }

    /// Turns this device off without losing any more writes, and returns the next boot's.
    pub(crate) fn successor(&self) -> Self {
        let state = self.turn_off();
        let speed = state.throttle.speed();
        Self::boot(state.medium.reopen(), speed, state.counters)
    }

    #[expect(clippy::disallowed_methods, reason = "the delays are in real time")]
    fn boot(medium: Medium, speed: Speed, counters: Counters) -> Self {
        Self {
            state: Mutex::new(State {
                medium,
                throttle: Throttle::new(speed),
                queue: VecDeque::new(),
                counters,
                last_read_completed: Duration::ZERO,
                has_power: true,
            }),
            changed: Condvar::new(),
            booted: Instant::now(),
        }
    }

    pub(crate) fn capacity(&self) -> u64 {
        self.state().medium.capacity()
    }

    pub(crate) fn counters(&self) -> Counters {
        self.state().counters
    }

    pub(crate) fn has_power(&self) -> bool {
        self.state().has_power
    }

    pub(crate) fn set_speed(&self, speed: Speed) {
        self.state().throttle = Throttle::new(speed);
    }

    pub(crate) fn cut_power(&self, seed: u64) -> io::Result<()> {
        self.turn_off().medium.lose_unflushed(seed)
    }

    /// Serves I/O until the connection ends.
    pub(crate) fn serve(&self, connection: &Connection) {
        std::thread::scope(|scope| {
            scope.spawn(|| self.complete_when_due(connection));
            let mut buffer = vec![0; fuse::BUFFER_LEN];
            while let Ok(received) = connection.receive(&mut buffer) {
                if let Some((id, request)) = received
                    && self.start(connection, id, request).is_err()
                {
                    connection.fail(id, Errno::IO);
                }
            }
            drop(self.turn_off());
        });
    }

    fn start(
        &self,
        connection: &Connection,
        id: RequestId,
        request: Request<'_>,
    ) -> io::Result<()> {
        let started = self.booted.elapsed();
        let mut state = self.state();
        if !state.has_power {
            return Err(Errno::IO.into());
        }

        let (io, len) = match request {
            Request::Read { offset, len } => (Io::Read { offset, len }, len),
            Request::Write { offset, data } => {
                state.medium.write(offset, data)?;
                let len = data.len() as u32;
                (Io::Write { len }, len)
            }
            Request::Flush => {
                let mark = state.medium.mark();
                (Io::Flush { mark }, 0)
            }
            Request::Discard { offset, len } => {
                state.medium.discard(offset, len)?;
                connection.reply(id, &[]);
                return Ok(());
            }
        };
        let is_free = matches!(io, Io::Flush { .. }) && state.medium.cache() == WriteCache::Durable;
        let due = if is_free {
            started
        } else {
            state.throttle.admit(started, len)
        };

        let pending = Pending {
            id,
            io,
            started,
            due,
        };
        if due <= started + TOLERANCE {
            state.complete(connection, &pending, self.booted.elapsed());
        } else {
            state.queue.push_back(pending);
            if state.queue.len() == 1 {
                self.changed.notify_one();
            }
        }
        Ok(())
    }

    fn complete_when_due(&self, connection: &Connection) {
        let mut state = self.state();
        while state.has_power {
            let now = self.booted.elapsed();
            match state.queue.front().map(|next| next.due.saturating_sub(now)) {
                None => state = self.changed.wait(state).expect(POISONED),
                Some(left) if left > TOLERANCE => {
                    let woken = self.changed.wait_timeout(state, left - TOLERANCE);
                    state = woken.expect(POISONED).0;
                }
                Some(_) => {
                    let pending = state.queue.pop_front().expect("it has a front");
                    state.complete(connection, &pending, now);
                }
            }
        }
        for pending in state.queue.drain(..) {
            connection.fail(pending.id, Errno::IO);
        }
    }

    fn turn_off(&self) -> MutexGuard<'_, State> {
        let mut state = self.state();
        state.has_power = false;
        self.changed.notify_one();
        state
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().expect(POISONED)
    }
}

impl State {
    fn complete(&mut self, connection: &Connection, pending: &Pending, now: Duration) {
        let counters = &mut self.counters;
        match pending.io {
            Io::Read { offset, len } => {
                counters.reads += 1;
                counters.bytes_read += u64::from(len);
                counters.read_time += now - pending.started;
                counters.time_reading += now - pending.started.max(self.last_read_completed);
                self.last_read_completed = now;
                match self.medium.read(offset, len as usize) {
                    Ok(data) => connection.reply(pending.id, &data),
                    Err(_) => connection.fail(pending.id, Errno::IO),
                }
            }
            Io::Write { len } => {
                counters.writes += 1;
                counters.bytes_written += u64::from(len);
                connection.reply(pending.id, &fuse::write_out(len));
            }
            Io::Flush { mark } => {
                counters.flushes += 1;
                self.medium.flush(mark);
                connection.reply(pending.id, &[]);
            }
        }
    }
}
