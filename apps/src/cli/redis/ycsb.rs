//! The workloads of `hovercraft redis bench` as Redis commands.

use std::io::Write as _;

use measure::keys::Popularity;
use measure::tcp::RequestProtocol;
use measure::workload::{Mix, Operation, Operations, Ycsb};

pub(super) const RECORDS: u64 = 10_000;
pub(super) const RECORD_LEN: usize = 1000;
/// Maximum number of records in a scan.
const SCAN_MAX: u64 = 10;

/// Creates the records: as hashes, and for scans as the members of a sorted set.
pub(super) const FILL: &str = "
    for n = 0, ARGV[1] - 1 do
        local record = n .. string.rep('x', ARGV[2])
        redis.call('hset', 'user' .. n, 'field', record)
        redis.call('zadd', 'records', n, record)
    end
    return 'filled'";

pub(super) struct Load {
    /// `None` for `SET` with values of 24 bytes.
    ycsb: Option<Ycsb>,
    operations: Operations,
    /// Whether `WAIT 1` follows each write.
    waits: bool,
}

impl Load {
    pub(super) fn new(ycsb: Option<Ycsb>, waits: bool) -> Self {
        let mix = ycsb.map_or(Mix { update: 1.0, ..Mix::default() }, Ycsb::mix);
        let popularity = ycsb.map_or(Popularity::Uniform, Ycsb::popularity);
        Self { ycsb, operations: Operations::new(mix, popularity, RECORDS, 1, 0, 1), waits }
    }
}

impl RequestProtocol for Load {
    fn request(&mut self, to: &mut Vec<u8>) {
        let mut send = |command: String| {
            _ = write!(to, "*{}\r\n", command.split(' ').count());
            command.split(' ').for_each(|word| _ = write!(to, "${}\r\n{word}\r\n", word.len()));
        };
        let number = match self.operations.draw() {
            Operation::Read(number) => return send(format!("HGET user{number} field")),
            Operation::Scan(first, count) => {
                return send(format!("ZRANGE records {first} {}", first + count % SCAN_MAX));
            }
            Operation::Write(number) => number,
            Operation::ReadModifyWrite(number) => {
                send(format!("HMGET user{number} field"));
                number
            }
        };
        send(match self.ycsb {
            None => format!("SET key{number} {number:024}"),
            Some(Ycsb::E) => format!("ZADD records {number} {number}{}", "y".repeat(RECORD_LEN)),
            Some(_) => format!("HSET user{number} field {}", "y".repeat(RECORD_LEN)),
        });
        if self.waits {
            send("WAIT 1 0".to_owned());
        }
    }

    /// Counts lines, because no record contains a line break.
    fn answered(&self, bytes: &[u8]) -> Result<bool, String> {
        let text = str::from_utf8(bytes).map_err(|error| error.to_string())?;
        let Some((first, _)) = text.split_once('\r') else { return Ok(false) };
        let write = 1 + usize::from(self.waits);
        let lines = match first.split_at_checked(1) {
            Some(("+" | ":", _)) => write,
            Some(("$", len)) => 1 + usize::from(len != "-1"),
            Some(("*", _)) if self.ycsb == Some(Ycsb::F) => 3 + write,
            Some(("*", count)) => 1 + 2 * count.parse().unwrap_or(0),
            _ => return Err(format!("the server has answered {first}")),
        };
        Ok(text.matches('\n').count() >= lines)
    }
}
