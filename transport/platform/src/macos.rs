//! The macOS calls beyond POSIX: timeouts for stalled TCP writes, and checks of file access. No
//! test on Linux reaches this code.

use std::ffi::CString;
use std::io;
use std::os::fd::{AsRawFd, BorrowedFd};
use std::os::unix::ffi::OsStrExt;
use std::path::Path;
use std::time::Duration;

use exacl::Perm;

use crate::access::Access;
use crate::check;

// Options in netinet/tcp.h, in seconds: for a peer that does not read, and for a silent one.
const PERSIST_TIMEOUT: libc::c_int = 0x40;
const TCP_RXT_CONNDROPTIME: libc::c_int = 0x80;

pub(crate) fn limit_write_stalls(socket: BorrowedFd<'_>, limit: Duration) -> io::Result<()> {
    let fd = socket.as_raw_fd();
    let seconds = limit.as_secs() as libc::c_int;
    let len = size_of_val(&seconds) as libc::socklen_t;
    [PERSIST_TIMEOUT, TCP_RXT_CONNDROPTIME]
        .into_iter()
        .try_for_each(|option| {
            // SAFETY: the kernel reads `len` bytes from `seconds`, which has this size.
            check(unsafe {
                libc::setsockopt(
                    fd,
                    libc::IPPROTO_TCP,
                    option,
                    (&raw const seconds).cast(),
                    len,
                )
            })
        })
}

pub(crate) fn hidden_access(path: &Path, access: Access) -> Option<&'static str> {
    let name = CString::new(path.as_os_str().as_bytes()).ok()?;
    // SAFETY: the name ends with a zero, the structure consists of integers, and the calls write
    // only to it.
    let (ignores_owners, has_lists) = unsafe {
        let mut volume: libc::statfs = std::mem::zeroed();
        libc::statfs(name.as_ptr(), &raw mut volume);
        let has_lists = libc::pathconf(name.as_ptr(), libc::_PC_EXTENDED_SECURITY_NP) > 0;
        (
            volume.f_flags & libc::MNT_IGNORE_OWNERSHIP as u32 != 0,
            has_lists,
        )
    };
    if ignores_owners {
        return Some(
            "its volume treats every user as the owner; run `diskutil enableOwnership` for the \
             volume",
        );
    }
    let rights = match access {
        Access::Read => Perm::READ,
        Access::Write => {
            Perm::WRITE
                | Perm::APPEND
                | Perm::DELETE
                | Perm::DELETE_CHILD
                | Perm::WRITESECURITY
                | Perm::CHOWN
        }
    };
    match has_lists.then(|| exacl::getfacl(path, None))? {
        Ok(entries) => entries
            .iter()
            .any(|entry| entry.allow && entry.perms.intersects(rights))
            .then_some(
                "its access control list permits that; see `ls -led`, and remove the list with \
                 `chmod -N`",
            ),
        // A running node removes files.
        Err(error) if error.kind() == io::ErrorKind::NotFound => None,
        Err(_) => Some("its access control list cannot be read; see `ls -led`"),
    }
}
