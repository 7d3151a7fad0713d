//! Faults for the commands that turn a backup into new files: `cluster restore` and
//! `cluster replay`.

use std::io::{self, Read};

use hovercraft_core::snapshot::Opened;
use hovercraft_simulated_disk::{SimulatedDisk, Trap};
use rand::RngExt;
use rand::rngs::SmallRng;

/// The states of most simulated services are smaller than 2 to this power.
const STATE_LEN_BITS: u32 = 14;

/// A fault that strikes at most once, in the middle of a command.
#[derive(Clone, Copy, Debug)]
pub(crate) enum CommandFault {
    /// Strikes after this many changes to the files.
    Disk(Trap, u32),
    /// The backup fails its checksum after this many bytes of the state, or else at its end.
    DamagedBackup(u64),
}

impl CommandFault {
    /// Picks a fault for a command that makes up to `changes_max` changes.
    pub(crate) fn random(rng: &mut SmallRng, changes_max: u32) -> Self {
        let trap = match rng.random_range(0..6) {
            0 => {
                let bits = rng.random_range(0..=STATE_LEN_BITS);
                return Self::DamagedBackup(rng.random_range(0..1 << bits));
            }
            1 => Trap::NoSpace,
            2 => Trap::FailedSync,
            _ => Trap::Crash,
        };
        Self::Disk(trap, rng.random_range(0..changes_max))
    }

    /// Prepares the fault for a command that reads `backup` and writes to `disk`. Afterwards, the
    /// fault has struck unless the disk still has a trap.
    pub(crate) fn arm(self, disk: &SimulatedDisk, backup: &mut Opened) {
        match self {
            Self::Disk(trap, changes) => disk.set_trap(Some((trap, changes))),
            Self::DamagedBackup(len) => {
                let state = std::mem::replace(&mut backup.state, Box::new(io::empty()));
                backup.state = Box::new(state.take(len).chain(Damage));
            }
        }
    }
}

struct Damage;

impl Read for Damage {
    fn read(&mut self, _: &mut [u8]) -> io::Result<usize> {
        Err(io::ErrorKind::InvalidData.into())
    }
}
