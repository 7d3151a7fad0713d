use std::io;

use libc::{c_int, c_ulong};

use crate::check;

const CAP_SETPCAP: u32 = 8;
const CAP_NET_ADMIN: u32 = 12;
const CAP_NET_RAW: u32 = 13;
const CAP_IPC_LOCK: u32 = 14;
const CAP_SYS_ADMIN: u32 = 21;
const CAP_BPF: u32 = 39;

/// `CAP_SYS_ADMIN` implies `CAP_BPF`, and `CAP_IPC_LOCK` lifts the limit on ring memory.
const BYPASS_CAPABILITIES: [u32; 5] = [
    CAP_NET_ADMIN,
    CAP_NET_RAW,
    CAP_IPC_LOCK,
    CAP_SYS_ADMIN,
    CAP_BPF,
];

/// `_LINUX_CAPABILITY_VERSION_3`, in which each set has two words.
const VERSION: u32 = 0x2008_0522;

#[repr(C)]
struct Header {
    version: u32,
    /// 0 means the calling thread.
    thread: c_int,
}

#[derive(Clone, Copy, PartialEq, Eq, Default)]
#[repr(C)]
struct Word {
    effective: u32,
    permitted: u32,
    inheritable: u32,
}

/// Removes [`BYPASS_CAPABILITIES`] from the calling thread, so that it can't regain them.
pub(crate) fn drop_for_bypass() -> io::Result<()> {
    let before = capget()?;
    let mut after = before;
    for capability in BYPASS_CAPABILITIES {
        let word = &mut after[capability as usize / 32];
        let keep_mask = !(1 << (capability % 32));
        word.effective &= keep_mask;
        word.permitted &= keep_mask;
        word.inheritable &= keep_mask;
    }
    if after == before {
        return Ok(());
    }

    // Otherwise `exec` would grant them again, to root or through file capabilities.
    prctl(libc::PR_SET_NO_NEW_PRIVS, 1)?;
    let can_change_bounding_set = before[0].effective & (1 << CAP_SETPCAP) != 0;
    if can_change_bounding_set {
        for capability in BYPASS_CAPABILITIES {
            match prctl(libc::PR_CAPBSET_DROP, capability.into()) {
                // Kernels before 5.8 don't have `CAP_BPF`.
                Err(error) if error.raw_os_error() == Some(libc::EINVAL) => {}
                result => result?,
            }
        }
    }

    // The kernel also clears them from the ambient set.
    capset(&after)
}

pub(crate) fn were_granted() -> bool {
    let words = capget().unwrap_or_default();
    let has =
        |capability: u32| words[capability as usize / 32].permitted & (1 << (capability % 32)) != 0;
    (has(CAP_BPF) || has(CAP_NET_RAW)) && crate::process::own_uid() != 0
}

fn capget() -> io::Result<[Word; 2]> {
    let mut header = Header {
        version: VERSION,
        thread: 0,
    };
    let mut words = [Word::default(); 2];
    // SAFETY: the kernel only writes to the header and this version's two words.
    let result = unsafe { libc::syscall(libc::SYS_capget, &raw mut header, words.as_mut_ptr()) };
    check(result as c_int)?;
    Ok(words)
}

fn capset(words: &[Word; 2]) -> io::Result<()> {
    let mut header = Header {
        version: VERSION,
        thread: 0,
    };
    // SAFETY: the kernel only writes to the header, and reads this version's two words.
    check(unsafe { libc::syscall(libc::SYS_capset, &raw mut header, words.as_ptr()) } as c_int)
}

fn prctl(option: c_int, value: c_ulong) -> io::Result<()> {
    const UNUSED: c_ulong = 0;
    // SAFETY: the options we use only take integers.
    check(unsafe { libc::prctl(option, value, UNUSED, UNUSED, UNUSED) })
}

#[cfg(test)]
mod tests {
    use std::process::Command;
    use std::{fs, thread};

    use super::*;

    /// The bits of [`BYPASS_CAPABILITIES`].
    const MASK: u64 = 0x80_0020_7000;
    const SETS: [&str; 5] = ["CapEff:", "CapPrm:", "CapInh:", "CapAmb:", "CapBnd:"];

    fn field(status: &str, name: &str) -> u64 {
        let value = status
            .lines()
            .find_map(|line| line.strip_prefix(name))
            .expect(name);
        u64::from_str_radix(value.trim(), 16).expect(name)
    }

    fn own_status() -> String {
        fs::read_to_string("/proc/thread-self/status").unwrap()
    }

    fn has_capabilities() -> Result<(), &'static str> {
        let needed = (1 << CAP_NET_RAW) | (1 << CAP_SETPCAP);
        let effective = field(&own_status(), "CapEff:");
        if effective & needed == needed {
            Ok(())
        } else {
            Err("the test needs CAP_NET_RAW and CAP_SETPCAP")
        }
    }

    fn assert_that_a_child_has_none() {
        let child = Command::new("cat")
            .arg("/proc/self/status")
            .output()
            .unwrap();
        let status = String::from_utf8(child.stdout).unwrap();
        for set in &SETS[..4] {
            assert_eq!(field(&status, set) & MASK, 0, "{set}");
        }
    }

    #[test]
    fn the_capabilities_leave_all_sets_and_the_others_stay() {
        prerequisites::require!("root", has_capabilities());
        let test = || {
            // As systemd does for `AmbientCapabilities=`.
            let mut words = capget().unwrap();
            words[0].inheritable |= 1 << CAP_NET_RAW;
            capset(&words).unwrap();
            let arguments = [libc::PR_CAP_AMBIENT_RAISE as c_ulong, CAP_NET_RAW.into(), 0];
            // SAFETY: the call only takes integers.
            check(unsafe {
                libc::prctl(
                    libc::PR_CAP_AMBIENT,
                    arguments[0],
                    arguments[1],
                    arguments[2],
                    arguments[2],
                )
            })
            .unwrap();
            let before = own_status();

            drop_for_bypass().unwrap();

            let after = own_status();
            for set in SETS {
                assert_ne!(field(&before, set) & MASK, 0, "{set}");
                assert_eq!(field(&after, set), field(&before, set) & !MASK, "{set}");
            }
            assert_that_a_child_has_none();
        };
        thread::spawn(test).join().unwrap();
    }

    #[test]
    fn no_child_regains_them_from_a_bounding_set_that_cannot_change() {
        prerequisites::require!("root", has_capabilities());
        let test = || {
            let mut words = capget().unwrap();
            words[0].effective &= !(1 << CAP_SETPCAP);
            capset(&words).unwrap();

            drop_for_bypass().unwrap();

            assert_ne!(field(&own_status(), "CapBnd:") & MASK, 0);
            assert_that_a_child_has_none();
        };
        thread::spawn(test).join().unwrap();
    }

    #[test]
    fn a_thread_without_them_is_left_alone() {
        let test = || {
            capset(&[Word::default(); 2]).unwrap();
            let before = field(&own_status(), "NoNewPrivs:");
            drop_for_bypass().unwrap();
            assert_eq!(field(&own_status(), "NoNewPrivs:"), before);
        };
        thread::spawn(test).join().unwrap();
    }
}
