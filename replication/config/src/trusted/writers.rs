//! Decides from its owner, group and permissions whether another user can write to a file.

use std::fs::{self, Metadata};
use std::os::unix::fs::MetadataExt;
use std::path::Path;

use hovercraft_platform::file::{is_read_only, may_have_posix_acl};
use hovercraft_platform::process::own_uid;

/// The permission with which new files in a directory get the group of that directory.
const SET_GROUP_ID: u32 = 0o2000;

/// Whether `uid` is this process's user or root. The owner of `/` also counts as root, because root
/// has a different id inside a user namespace.
pub(super) fn is_trusted_user(uid: u32) -> bool {
    uid == 0 || uid == own_uid() || fs::metadata("/").is_ok_and(|root| root.uid() == uid)
}

/// Whether the file's permissions give write access to an untrusted user other than its owner.
pub(super) fn is_open_to_others(path: &Path, found: &Metadata) -> bool {
    let by_all = found.mode() & 0o002 != 0;
    // With an access control list, the bits of the group stand for every user that the list names.
    let by_group =
        || found.mode() & 0o020 != 0 && (may_have_posix_acl(path) || !is_own_group(path, found));
    (by_all || by_group()) && !is_volume_of_container(path, found)
}

fn is_own_group(path: &Path, found: &Metadata) -> bool {
    let [users, groups] =
        ["/etc/passwd", "/etc/group"].map(|file| fs::read_to_string(file).unwrap_or_default());
    let gid = found.gid();
    // A group without a name is that of a container. Kubernetes gives a volume to the group of its
    // pod (`fsGroup`), and marks the directories so that new files inherit that group.
    let is_of_container = || {
        let directory = if found.is_dir() {
            path
        } else {
            hovercraft_storage::directory::parent(path)
        };
        let is_inherited =
            fs::metadata(directory).is_ok_and(|found| found.mode() & SET_GROUP_ID != 0);
        gid == 0 || is_member(gid) && (gid == own_uid() || is_inherited && is_in_pod())
    };
    is_private(gid, &users, &groups, is_trusted_user).unwrap_or_else(is_of_container)
}

/// Whether the Unix group `gid` is the private group of a user whose uid satisfies `is_trusted`. A
/// private group has the same name as its user, and only trusted members. The name matters because
/// other groups may have members that only a directory service knows.
///
/// `users` and `groups` are the contents of `/etc/passwd` and `/etc/group`. Returns `None` if
/// `groups` does not list the group.
pub(super) fn is_private(
    gid: u32,
    users: &str,
    groups: &str,
    is_trusted: impl Fn(u32) -> bool,
) -> Option<bool> {
    /// Returns name, id and fourth field of each line of `/etc/passwd` or `/etc/group`.
    fn rows(text: &str) -> impl Iterator<Item = (&str, u32, &str)> {
        text.lines().filter_map(|line| {
            let mut fields = line.split(':');
            Some((fields.next()?, fields.nth(1)?.parse().ok()?, fields.next()?))
        })
    }
    let (group, _, members) = rows(groups).find(|(_, id, _)| *id == gid)?;
    let is_trusted_name =
        |name: &str| rows(users).any(|(user, uid, _)| user == name && is_trusted(uid));
    let mut by_login = rows(users).filter(|(_, _, primary)| primary.parse() == Ok(gid));
    let mut listed = members.split(',').filter(|name| !name.is_empty());
    // Some systems have accounts such as `halt` in the group of root.
    Some(
        is_trusted_name(group)
            && listed.all(is_trusted_name)
            && (gid == 0 || by_login.all(|(_, uid, _)| is_trusted(uid))),
    )
}

/// Whether this process is a member of the Unix group `gid`.
fn is_member(gid: u32) -> bool {
    let mut groups = [0; 256];
    // SAFETY: the first call writes at most the stated number of ids, and the second has no
    // preconditions.
    let (count, own) = unsafe {
        (
            libc::getgroups(groups.len() as libc::c_int, groups.as_mut_ptr()),
            libc::getegid(),
        )
    };
    gid == own || groups[..usize::try_from(count).unwrap_or(0)].contains(&gid)
}

/// Whether a directory is a volume that root has mounted into a container. Such a directory often
/// has mode 777, although it is read-only or only the processes of one pod can reach it.
fn is_volume_of_container(path: &Path, found: &Metadata) -> bool {
    let is_mount_point =
        || fs::metadata(path.join("..")).is_ok_and(|above| above.dev() != found.dev());
    found.is_dir() && found.uid() == 0 && is_mount_point() && (is_in_pod() || is_read_only(path))
}

/// Whether this process runs in Kubernetes, which sets `KUBERNETES_SERVICE_HOST` in every
/// container.
fn is_in_pod() -> bool {
    std::env::var_os("KUBERNETES_SERVICE_HOST").is_some()
}
