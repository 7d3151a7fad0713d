mod deduplication;
mod limits;
mod model;
mod snapshots;

use std::net::Ipv4Addr;

use bytes::Bytes;

use super::*;

/// A table with two sessions, executed writes and cached replies.
fn sample() -> SessionTable {
    let mut log = Log::new(limits());
    let clients = [log.open(), log.open()];
    for (client, seq, first_unacked) in [(0, 3, 2), (1, 1, 1), (0, 2, 2), (1, 4, 1)] {
        assert_eq!(
            log.write(clients[client], seq, first_unacked),
            Admission::Execute
        );
        log.record(clients[client], seq, &[7; 5][..seq as usize]);
    }
    assert_eq!(log.write(clients[0], 5, 2), Admission::Execute);
    log.table
}

/// A table and its position in the log.
struct Log {
    table: SessionTable,
    index: LogIndex,
    time: Instant,
}

const CLIENT: Address = Address::v4(Ipv4Addr::LOCALHOST, 4000);

/// The client key used throughout.
const OWNER: u64 = 7;
const SENDER: Sender = Sender::new(CLIENT, OWNER, 1);

const TICK: Duration = Duration::from_millis(1);

const EXPIRY: Duration = Duration::from_secs(60);

const WINDOW: u64 = 8;

fn limits() -> SessionLimits {
    SessionLimits {
        sessions_max: 100,
        session_expiry: EXPIRY,
        seq_window: WINDOW,
        cache_bytes_max: 1 << 20,
    }
}

impl Log {
    fn new(limits: SessionLimits) -> Self {
        Self {
            table: SessionTable::new(limits),
            index: 0,
            time: Instant::ZERO,
        }
    }

    fn pass(&mut self, duration: Duration) {
        self.time += duration;
    }

    /// Advances to the next entry, one tick later.
    fn next(&mut self) -> (LogIndex, Instant) {
        self.index += 1;
        self.time += TICK;
        (self.index, self.time)
    }

    fn open(&mut self) -> u64 {
        let (index, time) = self.next();
        self.table.open(index, time, SENDER)
    }

    fn write(&mut self, client: u64, seq: u64, first_unacked: u64) -> Admission {
        let (index, time) = self.next();
        let request = Session {
            client,
            seq,
            first_unacked,
        };
        self.table.admit(request, index, time, false, SENDER)
    }

    fn read(&mut self, client: u64, seq: u64, first_unacked: u64) -> Admission {
        let (index, time) = self.next();
        let request = Session {
            client,
            seq,
            first_unacked,
        };
        self.table.admit(request, index, time, true, SENDER)
    }

    fn record(&mut self, client: u64, seq: u64, body: &[u8]) {
        self.table.record(client, seq, self.index, None, body);
    }
}

fn body(admission: Admission) -> Bytes {
    match admission {
        Admission::Duplicate(Remembered::Reply(reply)) => reply.body,
        other => panic!("{other:?}"),
    }
}
