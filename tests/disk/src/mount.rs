//! Stacks ext4 on a loop device on a FUSE file, and takes them down again.

use std::fs::{self, File};
use std::io::{Read, Write};
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::sync::{Arc, mpsc};

use crate::DiskError;
use crate::device::Device;
use crate::fuse::{Connection, MAX_IO_LEN};
use crate::medium::BLOCK;
use crate::tools::run;

/// Waits for a line, the end of its input or a signal. Then it removes the FUSE file `$1` and the
/// file system at `$2`.
///
/// `--force` aborts the FUSE connection, so that unmounting ext4 never waits for a dead server.
/// Removing the mount points also detaches any copies of the mounts in other namespaces.
const JANITOR: &str = r#"
trap : HUP INT TERM
echo
read -r _
trap '' HUP INT TERM
umount --no-canonicalize --lazy --force "$1"
umount --no-canonicalize --lazy "$2"
rm -f "$1"
rmdir "$2"
"#;

/// A mounted device. A separate process, the janitor, unmounts it even if this one is killed.
pub(crate) struct Mount {
    janitor: Child,
}

impl Mount {
    pub(crate) fn new(device: &Arc<Device>, directory: &Path) -> Result<Self, DiskError> {
        let (mount, file) = Self::start_server(Arc::clone(device), directory.to_owned())?;

        // Without direct I/O, a loop device handles only one request at a time.
        let loop_device = run(Command::new("losetup")
            .args(["--find", "--show", "--direct-io=on"])
            .args(["--sector-size", &BLOCK.to_string()])
            .arg(file))?;
        // Detaching a device that is open only marks it, so that its last user frees it.
        let held = File::open(&loop_device);
        run(Command::new("losetup").args(["--detach", &loop_device]))?;
        let _held = held.map_err(DiskError::io(format!("open {loop_device}")))?;
        restore_defaults(&loop_device)?;

        fs::create_dir_all(directory)
            .map_err(DiskError::io(format!("create {}", directory.display())))?;
        run(Command::new("mount")
            .args(["-t", "ext4", "-o"])
            .arg("noatime,discard,noinit_itable,errors=remount-ro")
            .arg(&loop_device)
            .arg(directory))?;
        Ok(mount)
    }

    /// Serves the device as a FUSE file on a new thread, and returns the file's path.
    fn start_server(device: Arc<Device>, directory: PathBuf) -> Result<(Self, PathBuf), DiskError> {
        let (sender, receiver) = mpsc::channel();
        let server = move || match Self::mount_file(&directory) {
            Ok((mount, file, fuse)) => {
                _ = sender.send(Ok((mount, file)));
                device.serve(&Connection::new(fuse, device.capacity()));
            }
            Err(error) => _ = sender.send(Err(error)),
        };
        std::thread::Builder::new()
            .name("emulated-disk".to_owned())
            .spawn(server)
            .map_err(DiskError::io("start a thread"))?;
        receiver.recv().expect("the server reports its start")
    }

    fn mount_file(directory: &Path) -> Result<(Self, PathBuf, File), DiskError> {
        let (_, file) = tempfile::NamedTempFile::with_prefix("emulated-disk-")
            .and_then(|file| Ok(file.keep()?))
            .map_err(DiskError::io("create a file in $TMPDIR"))?;
        let mount = Self::start_janitor(&file, directory)?;

        let (for_mount, fuse) = File::options()
            .read(true)
            .write(true)
            .open("/dev/fuse")
            .and_then(|fuse| Ok((fuse.try_clone()?, fuse)))
            .map_err(DiskError::io("open /dev/fuse"))?;
        run(Command::new("mount")
            .args(["--internal-only", "--no-canonicalize", "-t", "fuse", "-o"])
            .arg(format!(
                "fd=0,rootmode=100000,user_id=0,group_id=0,max_read={MAX_IO_LEN}"
            ))
            .arg("emulated-disk")
            .arg(&file)
            .stdin(for_mount))?;
        Ok((mount, file, fuse))
    }

    /// Must be called on the server's thread, whose exit signals the janitor.
    ///
    /// Closing the pipe isn't enough. If this process is killed while one of its threads waits for
    /// the disk, that thread can't exit, and it keeps all file descriptors open.
    fn start_janitor(file: &Path, directory: &Path) -> Result<Self, DiskError> {
        let mut janitor = Command::new("setpriv")
            .args(["--pdeathsig", "TERM", "sh", "-c", JANITOR, "janitor"])
            .args([file, directory])
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .stderr(Stdio::null())
            // It must survive a signal to our process group.
            .process_group(0)
            .spawn()
            .map_err(DiskError::io("start `setpriv`"))?;
        let mut ready = janitor.stdout.take().expect("it is piped");
        let mount = Self { janitor };
        ready
            .read_exact(&mut [0])
            .map_err(DiskError::io("run `sh` with `setpriv --pdeathsig`"))?;
        Ok(mount)
    }
}

impl Drop for Mount {
    fn drop(&mut self) {
        if let Some(input) = &mut self.janitor.stdin {
            _ = input.write_all(b"\n");
        }
        _ = self.janitor.wait();
    }
}

/// A loop device keeps the settings of its previous user. As "write through" it would drop flushes.
fn restore_defaults(loop_device: &str) -> Result<(), DiskError> {
    let name = loop_device.trim_start_matches("/dev/");
    for (setting, value) in [("write_cache", "write back"), ("read_ahead_kb", "128")] {
        let path = format!("/sys/block/{name}/queue/{setting}");
        // Containers often mount /sys read-only, so only write if necessary.
        if !fs::read_to_string(&path).is_ok_and(|current| current.trim() == value) {
            fs::write(&path, value).map_err(DiskError::io(format!("write to {path}")))?;
        }
    }
    Ok(())
}
