use std::os::fd::AsRawFd;
use std::os::unix::fs::{PermissionsExt, lchown, symlink};

use super::*;

const OTHER_USER: u32 = 65_534;

/// A sticky directory that is removed on drop.
struct Shared(PathBuf);

impl Shared {
    fn new() -> Self {
        let shared = Self(std::env::temp_dir().join(format!(
            "hovercraft-trusted-{:016x}",
            hovercraft_platform::entropy::random_u64()
        )));
        create_directory(&shared.0.join("own/inner")).unwrap();
        write(&shared.0.join("own/inner/file"), "text").unwrap();
        shared.chmod("", 0o1777);
        shared
    }

    fn chmod(&self, name: &str, mode: u32) {
        fs::set_permissions(self.0.join(name), fs::Permissions::from_mode(mode)).unwrap();
    }

    /// The path component that `action` rejects.
    fn culprit<T>(&self, action: impl Fn(&Path) -> io::Result<T>, name: &str) -> Option<String> {
        let (Untrusted::Owner { path, .. }
        | Untrusted::Link { path, .. }
        | Untrusted::Writable { path, .. }
        | Untrusted::Hidden { path, .. }) = action(&self.0.join(name)).err()?.downcast().unwrap();
        Some(path.strip_prefix(&self.0).unwrap().display().to_string())
    }
}

impl Drop for Shared {
    fn drop(&mut self) {
        _ = fs::remove_dir_all(&self.0);
    }
}

#[test]
fn each_component_counts_also_behind_a_link() {
    let shared = Shared::new();
    symlink("own/../own/inner", shared.0.join("relative")).unwrap();
    symlink(shared.0.join("own/inner"), shared.0.join("absolute")).unwrap();
    for path in ["own/inner/file", "relative/file", "absolute/file"] {
        assert_eq!(read_to_string(&shared.0.join(path)).unwrap(), "text");
        for (name, mode) in [
            ("own", 0o700),
            ("own/inner", 0o700),
            ("own/inner/file", 0o600),
        ] {
            shared.chmod(name, mode | 0o002);
            assert!(
                shared
                    .culprit(open, path)
                    .is_some_and(|culprit| culprit.ends_with(name)),
                "{name} in {path}"
            );
            shared.chmod(name, mode);
        }
    }

    symlink("loop", shared.0.join("loop")).unwrap();
    assert_eq!(
        check(&shared.0.join("loop")).unwrap_err().raw_os_error(),
        Some(libc::ELOOP)
    );
    assert_eq!(
        open(&shared.0.join("missing/file")).unwrap_err().kind(),
        ErrorKind::NotFound
    );
}

#[test]
fn nothing_of_another_user_is_read_or_written() {
    let shared = Shared::new();
    symlink("own", shared.0.join("link")).unwrap();
    let is_root = own_uid() == 0 && lchown(shared.0.join("link"), Some(OTHER_USER), None).is_ok();
    prerequisites::require!(
        "root",
        prerequisites::holds(is_root, "only root can give a file to another user")
    );

    assert_eq!(
        shared.culprit(create_directory, "link/new/newer").unwrap(),
        "link"
    );
    assert_eq!(
        shared.culprit(|path| write(path, ""), "link/new").unwrap(),
        "link"
    );
    assert!(!shared.0.join("own/new").exists());

    lchown(shared.0.join("own/inner"), None, Some(OTHER_USER)).unwrap();
    assert_eq!(shared.culprit(open, "own/inner/file"), None);
    shared.chmod("own/inner", 0o770);
    assert_eq!(shared.culprit(open, "own/inner/file").unwrap(), "own/inner");
    lchown(shared.0.join("own"), Some(OTHER_USER), None).unwrap();
    assert_eq!(shared.culprit(open, "own/inner/file").unwrap(), "own");
}

#[test]
fn the_contents_of_a_tree_count_if_other_users_can_reach_them() {
    let shared = Shared::new();
    assert_eq!(
        shared.culprit(check_tree, "").unwrap(),
        "",
        "other users can add files to a sticky directory"
    );
    shared.chmod("own/inner/file", 0o666);
    shared.chmod("own", 0o755);
    assert_eq!(shared.culprit(check_tree, "own"), None);
    shared.chmod("own/inner", 0o755);
    assert_eq!(shared.culprit(check_tree, "own").unwrap(), "own/inner/file");
}

#[test]
fn pipes_and_devices_are_trusted() {
    let (reader, _writer) = io::pipe().unwrap();
    assert!(check(format!("/dev/fd/{}", reader.as_raw_fd()).as_ref()).unwrap());
    assert_eq!(read_to_string("/dev/null".as_ref()).unwrap(), "");
}

#[test]
fn only_the_private_group_of_a_trusted_user_may_write() {
    let users = "ann:x:1000:1000::/:\nbob:x:1001:100::/:\n";
    let is_private = |gid, groups| writers::is_private_group(gid, users, groups, |uid| uid == 1000);
    assert_eq!(is_private(1000, "ann:x:1000:\n"), Some(true));
    assert_eq!(is_private(1000, "ann:x:1000:ann,bob\n"), Some(false));
    assert_eq!(
        is_private(100, "ann:x:100:\n"),
        Some(false),
        "it is the login group of bob"
    );
    assert_eq!(is_private(1000, "staff:x:1000:\n"), Some(false));
    assert_eq!(is_private(2000, "ann:x:1000:\n"), None);
}
