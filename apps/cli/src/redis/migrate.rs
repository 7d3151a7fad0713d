//! `hovercraft redis import` and `hovercraft redis export`.

use std::fs::{self, File};
use std::io::{self, IsTerminal as _, Read as _};
use std::mem::{Discriminant, discriminant};
use std::net::ToSocketAddrs as _;
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::{Path, PathBuf};
use std::time::Duration;

use hovercraft::Instant;
use hovercraft::client::ClientOptions;
use hovercraft::command::{ClusterArgs, Failure, StopSignals, say, tell};
use hovercraft_commands::command::{EXIT_FAILED, tell_progress};
use hovercraft_commands::output::pluralize;
use hovercraft_commands::plaintext::PlaintextArgs;
use hovercraft_redis::moving::{
    Directory, Error, Export, ImportProgress, Importer, Observer, Source,
};
use hovercraft_redis::read_password;
use r2p2_udp::Clock;

/// Import an RDB file, or the data of a running Redis, into an empty cluster.
///
/// All databases, expiry times, streams and functions appear atomically. Clients can read in the
/// meantime, but writes fail with READONLY. Requires an operator key.
///
/// With --follow, the cluster replicates the source and the command shows the lag. To switch over,
/// stop writing to the source and press Ctrl-C: the cluster catches up, then accepts writes. If the
/// command dies instead, the cluster stays read-only until you run it again, or use --finish or
/// --abort.
#[derive(clap::Args, Debug)]
#[command(
    group = clap::ArgGroup::new("what").required(true).args(["file", "follow", "finish", "abort"]),
    after_help = "Examples:\n  \
        hovercraft redis import dump.rdb\n  \
        hovercraft redis import --follow 10.0.0.5:6379 --source-password redis.password \
        --trusted-network"
)]
pub(super) struct ImportArgs {
    /// An RDB file, from a Redis version no newer than the nodes'.
    file: Option<PathBuf>,
    /// Copy this master, and follow its writes until Ctrl-C or SIGTERM.
    #[arg(long, value_name = "HOST:PORT")]
    follow: Option<String>,
    /// File with the source's password on its first line. Other users must not have access to it.
    #[arg(long, value_name = "FILE", conflicts_with_all = ["file", "finish", "abort"])]
    source_password: Option<PathBuf>,
    /// User on the source, which needs +psync +replconf +info +time [default: the default user].
    #[arg(long, value_name = "NAME", requires = "source_password")]
    source_user: Option<String>,
    #[command(flatten)]
    plaintext: PlaintextArgs,
    /// Finish an import whose --follow process died: keep the data copied so far, without catching
    /// up, and let clients write.
    #[arg(long)]
    finish: bool,
    /// Discard the data of an unfinished import, and let clients write.
    #[arg(long)]
    abort: bool,
}

/// Export all databases and functions to an RDB file while the cluster keeps running.
///
/// The file holds the state at a single log index, including every write acknowledged before the
/// command started. It appears only once it's complete. Requires an operator key, and space for a
/// second copy in TMPDIR.
#[derive(clap::Args, Debug)]
#[command(after_help = "Examples:\n  hovercraft redis export dump.rdb")]
pub(super) struct ExportArgs {
    /// The file to write. An existing RDB file is replaced.
    file: PathBuf,
}

pub(super) fn import(args: &ImportArgs, cluster: &ClusterArgs) -> Result<(), Failure> {
    if let (Some(source), Some(_)) = (&args.follow, &args.source_password) {
        let remedy = "The importer has no TLS, so follow the source through a tunnel, such as \
                      `ssh -L`.";
        let addresses = source.to_socket_addrs().map_err(|error| {
            Failure::new(format!("cannot connect to the source {source}: {error}"))
        })?;
        for address in addresses {
            args.plaintext.check(address.ip(), "passwords", remedy)?;
        }
    }

    let mut importer = Importer::connect(&client_options(cluster)?).map_err(Failure::new)?;

    if let Some(path) = &args.file {
        import_file(&mut importer, path)
    } else if let Some(address) = &args.follow {
        let password = args
            .source_password
            .as_deref()
            .map(read_password)
            .transpose()
            .map_err(Failure::usage)?;
        let source = Source {
            address: address.clone(),
            user: args.source_user.clone(),
            password: password.map(String::into_bytes),
        };
        follow_source(&mut importer, &source)
    } else if args.finish {
        importer.finish().map_err(Failure::new)?;
        say("the import is finished: clients may write");
        Ok(())
    } else {
        importer.abort().map_err(Failure::new)?;
        say("the import was discarded: the cluster is empty");
        Ok(())
    }
}

fn import_file(importer: &mut Importer, path: &Path) -> Result<(), Failure> {
    let file = File::open(path)
        .map_err(|error| Failure::new(format!("cannot read {}: {error}", path.display())))?;
    let imported = importer.file(&file, &mut ImportObserver::new()?);
    let keys = imported.map_err(|error| match error {
        Error::Unavailable(_) => Failure::new(error)
            .means("The file was imported either completely or not at all.")
            .todo(
                "Run the command again once the cluster answers. It fails if the data has \
                 already arrived.",
            ),
        _ => Failure::new(error).means("Nothing was imported."),
    })?;

    say(format_args!(
        "imported {} from {}",
        pluralize(keys, "key"),
        path.display()
    ));
    Ok(())
}

fn follow_source(importer: &mut Importer, source: &Source) -> Result<(), Failure> {
    if let Err(error) = importer.follow(source, &mut ImportObserver::new()?) {
        let failure = Failure::new(error);
        if !importer.has_copy() {
            return Err(failure);
        }
        return Err(failure
    .means("The cluster has a read-only copy, which may be missing the source's latest writes.")
    .todo("Run this command again with the current master's address. `import \
                 --finish` keeps the copy, and `import --abort` discards it."));
    }

    say(format_args!(
        "the cluster has caught up with {} and no longer follows it: clients may write",
        source.address
    ));
    Ok(())
}

/// Exports to a temporary file, which is renamed once it's complete and removed otherwise.
pub(super) fn export(
    ExportArgs { file }: &ExportArgs,
    cluster: &ClusterArgs,
) -> Result<(), Failure> {
    let cannot_write = |error| Failure::new(format!("cannot write {}: {error}", file.display()));
    if fs::metadata(file).is_ok_and(|metadata| !metadata.is_file()) {
        return Err(cannot_write(io::Error::other("not a regular file")));
    }

    let mut start = Vec::new();
    match File::open(file).and_then(|existing| existing.take(6).read_to_end(&mut start)) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(cannot_write(error)),
        _ => {}
    }
    let is_replacing = !start.is_empty();
    if is_replacing && !start.starts_with(b"REDIS") && start != b"VALKEY" {
        return Err(Failure::usage(format!(
            "{} exists and is not an RDB file, so it was not replaced",
            file.display()
        ))
        .todo("Choose another name, or delete the file first."));
    }

    let options = client_options(cluster)?;
    let signals = StopSignals::listen()?;
    let directory = Directory::temporary().map_err(Failure::new)?;
    let partial_file = file.with_extension(format!("{}.part", std::process::id()));
    let mut output = File::options()
        .write(true)
        .create_new(true)
        .mode(0o600)
        .open(&partial_file)
        .map_err(cannot_write)?;

    let leftover_directory = directory.path().to_owned();
    let leftover_file = partial_file.clone();
    let mut line = ProgressLine::new();
    let write = || -> Result<Export, Failure> {
        signals.forward(move || {
            _ = fs::remove_dir_all(&leftover_directory);
            _ = fs::remove_file(&leftover_file);
            std::process::exit(EXIT_FAILED.into());
        })?;

        line.show(true, || "waiting for a snapshot".to_owned());
        let progress = &mut |received, total| {
            line.show(received == total, || {
                format!("received {}", format_progress(received, Some(total)))
            })
        };
        let mut export =
            Export::take(&options, directory.path(), progress).map_err(Failure::new)?;

        io::copy(&mut export, &mut output).map_err(cannot_write)?;
        output.sync_all().map_err(cannot_write)?;
        fs::rename(&partial_file, file).map_err(cannot_write)?;
        Ok(export)
    };

    let export = write().inspect_err(|_| _ = fs::remove_file(&partial_file))?;
    drop(line);
    say(format_args!(
        "exported the state at log entry {} to {}{}: {} bytes",
        export.index(),
        file.display(),
        if is_replacing {
            ", replacing the earlier file"
        } else {
            ""
        },
        export.size()
    ));
    Ok(())
}

fn client_options(cluster: &ClusterArgs) -> Result<ClientOptions, Failure> {
    let mut config = cluster.load()?;
    hovercraft_redis::configure(&mut config);
    Ok(ClientOptions {
        service: Some(hovercraft_bundled::REDIS.to_owned()),
        ..config.client_options().without_bypass()
    })
}

fn format_progress(bytes: u64, total: Option<u64>) -> String {
    let megabytes = |bytes| bytes as f64 / 1e6;
    match total {
        Some(total) => format!("{:.1} of {:.1} MB", megabytes(bytes), megabytes(total)),
        None => format!("{:.1} MB", megabytes(bytes)),
    }
}

struct ProgressLine {
    clock: Clock,
    is_terminal: bool,
    text: String,
    shown_at: Instant,
}

impl ProgressLine {
    fn new() -> Self {
        Self {
            clock: Clock::new(),
            is_terminal: io::stderr().is_terminal(),
            text: String::new(),
            shown_at: Instant::ZERO,
        }
    }

    /// Updates the text. Updates are rate limited unless `is_urgent`.
    fn show(&mut self, is_urgent: bool, text: impl FnOnce() -> String) {
        let interval = Duration::from_millis(if self.is_terminal { 200 } else { 1000 });
        if !is_urgent && self.clock.now().since(self.shown_at) < interval {
            return;
        }

        self.shown_at = self.clock.now();
        let previous = std::mem::replace(&mut self.text, text());
        if previous == self.text {
            return;
        }

        if self.is_terminal {
            // Overwrite the line, and erase what is left of the old text.
            tell_progress(format_args!("\r{}\x1b[K", self.text))
        } else {
            tell(&self.text)
        }
    }

    fn end(&mut self) {
        if self.is_terminal && !std::mem::take(&mut self.text).is_empty() {
            tell("");
        }
    }
}

impl Drop for ProgressLine {
    fn drop(&mut self) {
        self.end();
    }
}

struct ImportObserver {
    signals: StopSignals,
    line: ProgressLine,
    activity: Option<Discriminant<ImportProgress>>,
}

impl ImportObserver {
    fn new() -> Result<Self, Failure> {
        Ok(Self {
            signals: StopSignals::listen()?,
            line: ProgressLine::new(),
            activity: None,
        })
    }
}

impl Observer for ImportObserver {
    fn report(&mut self, progress: ImportProgress) {
        let activity = Some(discriminant(&progress));
        let is_new_activity = self.activity != activity;
        self.activity = activity;
        if is_new_activity {
            self.line.end();
        }

        let is_complete =
            matches!(progress, ImportProgress::Uploading { sent, len } if len == Some(sent));
        self.line
            .show(is_new_activity || is_complete, || match progress {
                ImportProgress::Waiting => "waiting for the source".to_owned(),
                ImportProgress::Uploading { sent, len } => {
                    format!("sent {}", format_progress(sent, len))
                }
                ImportProgress::Checking => "checking the file on one node".to_owned(),
                ImportProgress::Loading { keys } => {
                    format!("loading {} on all nodes", pluralize(keys, "key"))
                }
                ImportProgress::Following { bytes, delay } => {
                    format!(
                        "following: lag {bytes} bytes, {:.1} s; Ctrl-C finishes the move",
                        delay.as_secs_f64()
                    )
                }
                ImportProgress::Retrying(why) => format!("{why}; trying again"),
            });
    }

    fn take_interrupt(&mut self) -> bool {
        self.signals.take_pending()
    }
}
