//! Tests on Linux don't cover this module.

use std::ffi::{CStr, CString};
use std::io;
use std::os::fd::{AsRawFd, BorrowedFd};
use std::os::unix::ffi::OsStrExt;
use std::path::Path;
use std::time::Duration;

use exacl::Perm;

use crate::access::Access;
use crate::check;

// From netinet/tcp.h. Timeouts in seconds for a peer that stops reading, and for one that goes
// silent.
const PERSIST_TIMEOUT: libc::c_int = 0x40;
const TCP_RXT_CONNDROPTIME: libc::c_int = 0x80;

pub(crate) fn limit_write_stalls(socket: BorrowedFd<'_>, limit: Duration) -> io::Result<()> {
    let fd = socket.as_raw_fd();
    let seconds = limit.as_secs() as libc::c_int;
    let len = size_of_val(&seconds) as libc::socklen_t;

    for option in [PERSIST_TIMEOUT, TCP_RXT_CONNDROPTIME] {
        // SAFETY: the kernel reads `len` bytes, the size of `seconds`.
        check(unsafe {
            libc::setsockopt(
                fd,
                libc::IPPROTO_TCP,
                option,
                (&raw const seconds).cast(),
                len,
            )
        })?;
    }
    Ok(())
}

pub(crate) fn kernel_boot_id() -> Option<String> {
    let mut id = [0_u8; 64];
    let mut len = id.len();
    // SAFETY: the name is NUL-terminated, and the kernel writes at most `len` bytes to `id`.
    let result = unsafe {
        libc::sysctlbyname(
            c"kern.bootsessionuuid".as_ptr(),
            id.as_mut_ptr().cast(),
            &raw mut len,
            std::ptr::null_mut(),
            0,
        )
    };
    check(result).ok()?;
    let id = CStr::from_bytes_until_nul(&id).ok()?;
    Some(id.to_string_lossy().into_owned())
}

pub(crate) fn hidden_access(path: &Path, access: Access) -> Option<&'static str> {
    let name = CString::new(path.as_os_str().as_bytes()).ok()?;
    // SAFETY: `name` is NUL-terminated, and `statfs` only writes to `volume`, which only contains
    // integers.
    let ignores_owners = unsafe {
        let mut volume: libc::statfs = std::mem::zeroed();
        libc::statfs(name.as_ptr(), &raw mut volume);
        volume.f_flags & libc::MNT_IGNORE_OWNERSHIP as u32 != 0
    };
    // SAFETY: `name` is NUL-terminated.
    let supports_acls =
        unsafe { libc::pathconf(name.as_ptr(), libc::_PC_EXTENDED_SECURITY_NP) } > 0;
    if ignores_owners {
        return Some(
            "its volume treats every user as the owner; run `diskutil enableOwnership` for the \
             volume",
        );
    }
    if !supports_acls {
        return None;
    }

    let permissions = match access {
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
    let grants_access =
        |entry: &exacl::AclEntry| entry.allow && entry.perms.intersects(permissions);
    match exacl::getfacl(path, None) {
        Ok(entries) if entries.iter().any(grants_access) => Some(
            "its access control list permits that; see `ls -led`, and remove the list with \
             `chmod -N`",
        ),
        Ok(_) => None,
        // A running node may have just removed the file.
        Err(error) if error.kind() == io::ErrorKind::NotFound => None,
        Err(_) => Some("its access control list cannot be read; see `ls -led`"),
    }
}
