use std::fs::{self, Metadata};
use std::os::unix::fs::MetadataExt;
use std::path::Path;

use hovercraft_platform::file::{is_read_only, may_have_posix_acl};
use hovercraft_platform::process::own_uid;

const SET_GROUP_ID: u32 = 0o2000;

/// Whether `uid` is this user or root. The owner of `/` counts as root, whose uid differs in a user
/// namespace.
pub(super) fn is_trusted_user(uid: u32) -> bool {
    uid == 0 || uid == own_uid() || fs::metadata("/").is_ok_and(|root| root.uid() == uid)
}

/// Whether the permission bits let an untrusted user other than the owner write.
pub(super) fn is_open_to_others(path: &Path, metadata: &Metadata) -> bool {
    let is_world_writable = metadata.mode() & 0o002 != 0;
    // With an ACL, the group bits cover every user that it lists.
    let is_group_writable = || {
        metadata.mode() & 0o020 != 0
            && (may_have_posix_acl(path) || !is_trusted_group(path, metadata))
    };
    (is_world_writable || is_group_writable()) && !is_container_volume(path, metadata)
}

/// Whether only trusted users belong to the group that owns `path`.
fn is_trusted_group(path: &Path, metadata: &Metadata) -> bool {
    let users = fs::read_to_string("/etc/passwd").unwrap_or_default();
    let groups = fs::read_to_string("/etc/group").unwrap_or_default();
    let gid = metadata.gid();
    if let Some(is_private) = is_private_group(gid, &users, &groups, is_trusted_user) {
        return is_private;
    }

    // An unnamed group means we're in a container. Kubernetes assigns volumes to the pod's
    // `fsGroup`, and makes their directories setgid.
    let directory = if metadata.is_dir() {
        path
    } else {
        hovercraft_storage::directory::parent(path)
    };
    let is_setgid = fs::metadata(directory).is_ok_and(|dir| dir.mode() & SET_GROUP_ID != 0);
    let is_pod_group = || is_setgid && is_in_pod();

    gid == 0 || (is_process_in_group(gid) && (gid == own_uid() || is_pod_group()))
}

/// Whether `gid` is named after a trusted user and has only trusted members. The name matters
/// because other groups may get members from a directory service.
///
/// `users` and `groups` are the contents of `/etc/passwd` and `/etc/group`. Returns `None` for an
/// unlisted group.
pub(super) fn is_private_group(
    gid: u32,
    users: &str,
    groups: &str,
    is_trusted: impl Fn(u32) -> bool,
) -> Option<bool> {
    struct Row<'a> {
        name: &'a str,
        id: u32,
        /// A user's primary group id, or a group's comma-separated members.
        membership: &'a str,
    }

    fn rows(text: &str) -> impl Iterator<Item = Row<'_>> {
        text.lines().filter_map(|line| {
            let mut fields = line.split(':');
            let name = fields.next()?;
            let _password = fields.next()?;
            let id = fields.next()?.parse().ok()?;
            Some(Row {
                name,
                id,
                membership: fields.next()?,
            })
        })
    }

    let group = rows(groups).find(|group| group.id == gid)?;
    let is_trusted_name =
        |name: &str| rows(users).any(|user| user.name == name && is_trusted(user.id));
    let mut primary_members = rows(users).filter(|user| user.membership.parse() == Ok(gid));
    let mut listed_members = group.membership.split(',').filter(|name| !name.is_empty());

    // Some systems put accounts such as `halt` in root's group.
    Some(
        is_trusted_name(group.name)
            && listed_members.all(is_trusted_name)
            && (gid == 0 || primary_members.all(|user| is_trusted(user.id))),
    )
}

fn is_process_in_group(gid: u32) -> bool {
    let mut groups = [0; 256];
    // SAFETY: `getgroups` writes at most `groups.len()` ids.
    let count = unsafe { libc::getgroups(groups.len() as libc::c_int, groups.as_mut_ptr()) };
    // SAFETY: `getegid` has no preconditions.
    let effective_gid = unsafe { libc::getegid() };
    gid == effective_gid || groups[..usize::try_from(count).unwrap_or(0)].contains(&gid)
}

/// Whether `path` is a container volume. These often have mode 777 even though they are read-only
/// or private to one pod.
fn is_container_volume(path: &Path, metadata: &Metadata) -> bool {
    let is_mount_point =
        || fs::metadata(path.join("..")).is_ok_and(|parent| parent.dev() != metadata.dev());
    metadata.is_dir()
        && metadata.uid() == 0
        && is_mount_point()
        && (is_in_pod() || is_read_only(path))
}

/// Kubernetes sets this variable in every container.
fn is_in_pod() -> bool {
    std::env::var_os("KUBERNETES_SERVICE_HOST").is_some()
}
