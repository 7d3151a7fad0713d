//! `hovercraft redis import` and `hovercraft redis export`.

use std::fs::{self, File};
use std::io::{self, IsTerminal as _};
use std::mem::{Discriminant, discriminant};
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::{Path, PathBuf};
use std::time::Duration;

use hovercraft::Instant;
use hovercraft::client::ClientOptions;
use hovercraft::command::{ClusterArgs, Failure, StopSignals, say, tell};
use hovercraft_commands::command::{EXIT_FAILED, tell_progress};
use hovercraft_commands::output::counted;
use hovercraft_redis::moving::{Directory, Error, Export, Importer, Observer, Progress, Source};
use hovercraft_redis::read_password;
use r2p2_udp::Clock;

/// Bring an RDB file, or the data of a running Redis, into an empty cluster.
///
/// All databases, expiry times, streams and functions appear at once, or not at all. Clients can
/// read meanwhile, and their writes get a READONLY error. The command needs the operator's right.
///
/// With --follow it stays a replica of the source, and shows the lag. To move, stop the writes at
/// the source and press Ctrl-C: the cluster catches up, and then takes writes. If the command dies
/// instead, the cluster stays read-only until it runs again, or until --finish or --abort.
#[derive(clap::Args, Debug)]
#[command(
    group = clap::ArgGroup::new("what").required(true).args(["file", "follow", "finish", "abort"]),
    after_help = "Examples:\n  \
        hovercraft redis import dump.rdb\n  \
        hovercraft redis import --follow 10.0.0.5:6379 --source-password redis.password"
)]
pub(super) struct ImportArgs {
    /// An RDB file, from a Redis that is not newer than that of the nodes.
    file: Option<PathBuf>,
    /// Copy this master, and follow its writes until Ctrl-C or SIGTERM.
    #[arg(long, value_name = "HOST:PORT")]
    follow: Option<String>,
    /// File with the password of the source in its first line. No other user may have access to it.
    #[arg(long, value_name = "FILE", conflicts_with_all = ["file", "finish", "abort"])]
    source_password: Option<PathBuf>,
    /// User at the source, who needs +psync +replconf +info +time [default: its default user].
    #[arg(long, value_name = "NAME", requires = "source_password")]
    source_user: Option<String>,
    /// End an import whose --follow process has died: keep the data copied so far, without catching
    /// up with the source Redis, and let clients write.
    #[arg(long)]
    finish: bool,
    /// Discard the data of an unfinished import, and let clients write.
    #[arg(long)]
    abort: bool,
}

/// Write all databases and functions into an RDB file, while the cluster keeps running.
///
/// The file has the state at one log index, with every write that was acknowledged before this
/// command. It appears when it is complete. The command needs the operator's right, and room for a
/// second copy in TMPDIR.
#[derive(clap::Args, Debug)]
#[command(after_help = "Examples:\n  hovercraft redis export dump.rdb")]
pub(super) struct ExportArgs {
    /// The file to write. An existing one is replaced.
    file: PathBuf,
}

pub(super) fn import(args: &ImportArgs, cluster: &ClusterArgs) -> Result<(), Failure> {
    let mut importer = Importer::connect(&options(cluster)?).map_err(Failure::new)?;
    if let Some(path) = &args.file {
        import_file(&mut importer, path)
    } else if let Some(address) = &args.follow {
        let password = args
            .source_password
            .as_deref()
            .map(read_password)
            .transpose()
            .map_err(Failure::usage)?;
        let password = password.map(String::into_bytes);
        follow(
            &mut importer,
            &Source {
                address: address.clone(),
                user: args.source_user.clone(),
                password,
            },
        )
    } else if args.finish {
        importer
            .finish()
            .map_err(Failure::new)
            .map(|()| say("the import is finished: clients may write"))
    } else {
        importer
            .abort()
            .map_err(Failure::new)
            .map(|()| say("the import is discarded: the cluster is empty"))
    }
}

fn import_file(importer: &mut Importer, path: &Path) -> Result<(), Failure> {
    let file = File::open(path)
        .map_err(|error| Failure::new(format!("cannot read {}: {error}", path.display())))?;
    let imported = importer.file(&file, &mut Terminal::new()?);
    let keys = imported.map_err(|error| match error {
        Error::Unavailable(_) => Failure::new(error)
            .means("The cluster has either all of the file or nothing.")
            .todo(
                "Run the command again when the cluster answers. It refuses if the data has \
                 arrived.",
            ),
        _ => Failure::new(error).means("Nothing was imported."),
    })?;
    say(format_args!(
        "imported {} from {}",
        counted(keys, "key"),
        path.display()
    ));
    Ok(())
}

fn follow(importer: &mut Importer, source: &Source) -> Result<(), Failure> {
    let followed = importer.follow(source, &mut Terminal::new()?);
    followed.map_err(|error| match importer.has_copy() {
        true => Failure::new(error)
            .means(
                "The cluster has a read-only copy, which may lack the newest writes of the source.",
            )
            .todo(
                "Run this command again, with the address of the present master. `import \
                 --finish` keeps the copy, and `import --abort` discards it.",
            ),
        false => Failure::new(error),
    })?;
    say(format_args!(
        "the cluster has caught up with {} and no longer follows it: clients may write",
        source.address
    ));
    Ok(())
}

pub(super) fn export(
    ExportArgs { file }: &ExportArgs,
    cluster: &ClusterArgs,
) -> Result<(), Failure> {
    let cannot_write = |error| Failure::new(format!("cannot write {}: {error}", file.display()));
    if fs::metadata(file).is_ok_and(|metadata| !metadata.is_file()) {
        return Err(cannot_write(io::Error::other("it is no regular file")));
    }
    let options = options(cluster)?;
    let signals = StopSignals::listen()?;
    let directory = Directory::temporary().map_err(Failure::new)?;
    let part = file.with_extension(format!("{}.part", std::process::id()));
    let mut to = File::options()
        .write(true)
        .create_new(true)
        .mode(0o600)
        .open(&part)
        .map_err(cannot_write)?;
    let leftovers = (directory.path().to_owned(), part.clone());
    let mut line = Line::new();
    let write = || {
        signals.forward(move || {
            _ = (
                fs::remove_dir_all(&leftovers.0),
                fs::remove_file(&leftovers.1),
            );
            std::process::exit(EXIT_FAILED.into());
        })?;
        line.show(true, || "waiting for a snapshot".to_owned());
        let progress = &mut |there, all| {
            line.show(there == all, || {
                format!("received {}", share(there, Some(all)))
            })
        };
        let mut export =
            Export::take(&options, directory.path(), progress).map_err(Failure::new)?;
        let written = io::copy(&mut export, &mut to).and_then(|_| to.sync_all());
        written
            .and_then(|()| fs::rename(&part, file))
            .map_err(cannot_write)
            .map(|()| export)
    };
    let export = write().inspect_err(|_| _ = fs::remove_file(&part))?;
    drop(line);
    say(format_args!(
        "exported the state at log entry {} to {}: {} bytes",
        export.index(),
        file.display(),
        export.size()
    ));
    Ok(())
}

fn options(cluster: &ClusterArgs) -> Result<ClientOptions, Failure> {
    let mut config = cluster.load()?;
    hovercraft_redis::configure(&mut config);
    Ok(ClientOptions {
        service: Some(hovercraft_bundled::REDIS.to_owned()),
        ..config.client_options().without_bypass()
    })
}

fn share(bytes: u64, all: Option<u64>) -> String {
    let megabytes = |bytes| bytes as f64 / 1e6;
    match all {
        Some(all) => format!("{:.1} of {:.1} MB", megabytes(bytes), megabytes(all)),
        None => format!("{:.1} MB", megabytes(bytes)),
    }
}

/// Progress on stderr: one line that changes on a terminal, and otherwise a line for each change.
struct Line {
    clock: Clock,
    is_terminal: bool,
    text: String,
    shown_at: Instant,
}

impl Line {
    fn new() -> Self {
        Self {
            clock: Clock::new(),
            is_terminal: io::stderr().is_terminal(),
            text: String::new(),
            shown_at: Instant::ZERO,
        }
    }

    /// Shows `text` if `is_urgent` is set, or if the previous text has been visible for long
    /// enough.
    fn show(&mut self, is_urgent: bool, text: impl FnOnce() -> String) {
        let pace = Duration::from_millis(if self.is_terminal { 200 } else { 1000 });
        if !is_urgent && self.clock.now().since(self.shown_at) < pace {
            return;
        }
        self.shown_at = self.clock.now();
        if std::mem::replace(&mut self.text, text()) == self.text {
            return;
        }
        if self.is_terminal {
            tell_progress(format_args!("\r{}\x1b[K", self.text))
        } else {
            tell(&self.text)
        }
    }

    /// Ends the progress line, so that its current text stays on the terminal.
    fn end(&mut self) {
        if self.is_terminal && !std::mem::take(&mut self.text).is_empty() {
            tell("");
        }
    }
}

impl Drop for Line {
    fn drop(&mut self) {
        self.end();
    }
}

/// The `Observer` of an import on the command line. It shows the progress, and turns stop signals
/// into interrupts.
struct Terminal {
    signals: StopSignals,
    line: Line,
    activity: Option<Discriminant<Progress>>,
}

impl Terminal {
    fn new() -> Result<Self, Failure> {
        Ok(Self {
            signals: StopSignals::listen()?,
            line: Line::new(),
            activity: None,
        })
    }
}

impl Observer for Terminal {
    fn report(&mut self, progress: Progress) {
        let is_new = self.activity.replace(discriminant(&progress)) != self.activity;
        if is_new {
            self.line.end();
        }
        let is_complete =
            matches!(progress, Progress::Uploading { sent, len } if len == Some(sent));
        self.line.show(is_new || is_complete, || match progress {
            Progress::Waiting => "waiting for the source".to_owned(),
            Progress::Uploading { sent, len } => format!("sent {}", share(sent, len)),
            Progress::Checking => "one node checks the file".to_owned(),
            Progress::Loading { keys } => format!("all nodes load {}", counted(keys, "key")),
            Progress::Following { bytes, delay } => {
                format!(
                    "following: lag {bytes} bytes, {:.1} s; Ctrl-C finishes the move",
                    delay.as_secs_f64()
                )
            }
            Progress::Retrying(why) => format!("{why}; trying again"),
        });
    }

    fn take_interrupt(&mut self) -> bool {
        self.signals.take_pending()
    }
}
