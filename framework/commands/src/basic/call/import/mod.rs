//! `call --lines`, which passes each line of a file to a write exactly once.
//!
//! One batch is sent at a time, so the lines keep their order and at most one batch is *in doubt*:
//! sent, but without a known outcome. The progress file names that batch before it's sent. A later
//! run skips what was acknowledged, and repeats the batch in doubt under the same idempotency key,
//! but only while the cluster is certain to remember that key. Whenever the import can't tell what
//! the service has, it stops and leaves the decision to the user.

mod batch;
mod lines;
mod record;
mod sender;

use std::io::{self, IsTerminal};
use std::panic::resume_unwind;
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::thread;

use bytes::Bytes;
use hovercraft_core::{Class, ClusterId};
use hovercraft_platform::entropy::random_u64;
use hovercraft_runtime::client::{CallError, CallErrorKind, Executed};
use r2p2::{DigestKey, digest};

use self::batch::{Batch, Batcher};
use self::lines::Lines;
use self::record::{Record, RecordFile, how_to_restart};
use self::sender::{Sender, Sent};
use super::{Args, unknown_method};
use crate::any_app::{AnyApp, Codec};
use crate::methods::{JsonMethod, Outcome};
use crate::output::{Failure, say_value, tell};
use crate::progress::ProgressBar;

/// Options for importing a file.
#[derive(clap::Args, Debug)]
#[command(next_help_heading = "Importing a file")]
pub(super) struct ImportArgs {
    /// Pass each line of this JSON Lines file to the method, and keep the progress in
    /// FILE.progress. If the method's only argument is a list, a line is one of its items.
    /// Otherwise it is an object with the arguments by name, or a whole request if the service has
    /// no methods.
    #[arg(long, value_name = "FILE", conflicts_with_all = ["arguments", "backup"])]
    pub(super) lines: Option<PathBuf>,
    /// Begin a new import at this line, because the service already has the earlier ones.
    #[arg(long, value_name = "NUMBER", requires = "lines")]
    from_line: Option<u64>,
}

struct Import<'a> {
    codec: &'a Codec,
    method: Option<&'a JsonMethod>,
    lines: Lines,
    batcher: Batcher<'a>,
    sender: Sender<'a>,
    record: Record,
    record_file: RecordFile,
}

pub(super) fn run(args: &Args, app: &AnyApp, path: &Path) -> Result<ExitCode, Failure> {
    let codec = app.codec();
    let method = find_write(app, args.request.as_deref())?;
    let lines = Lines::open(path)?;
    let options = args.client.options_as(app)?;
    let batcher = Batcher::new(codec, method, options.request_max);
    let sender = Sender::connect(options, codec)?;
    let (record_file, record) = RecordFile::lock(path)?;

    let mut import = Import {
        codec,
        method,
        lines,
        batcher,
        sender,
        record: record.unwrap_or_else(|| Record {
            id: random_u64(),
            ..Record::default()
        }),
        record_file,
    };
    if import.record.has_begun() {
        import.resume(app, args.import.from_line)?;
    } else {
        import.begin(args.import.from_line, args.idempotency_key.as_deref())?;
    }

    let earlier = import.record.done.lines;
    import.send_all()?;
    tell(match (earlier, import.record.done.lines - earlier) {
        (0, new) => format!("imported {}", count_lines(new)),
        (_, 0) => format!(
            "nothing to import: the service already has the file's {}. To import the file again, \
             delete {}",
            count_lines(earlier),
            import.record_file.path().display()
        ),
        (_, new) => format!("imported {}, after the first {earlier}", count_lines(new)),
    });
    Ok(ExitCode::SUCCESS)
}

/// Returns `None` for a service without methods.
fn find_write<'a>(app: &'a AnyApp, name: Option<&str>) -> Result<Option<&'a JsonMethod>, Failure> {
    let methods = app.codec().methods();
    match (name, methods.all()) {
        (None, []) => Ok(None),
        (Some(_), []) => Err(Failure::usage(format!("{} has no methods", app.name))
            .todo("Leave out the method, and put a whole request on each line.")),
        (None, _) => Err(Failure::usage("--lines needs a method")
            .todo(format!("The methods are:\n{}", methods.listing()))),
        (Some(name), _) => match methods.find(name) {
            Some(method) if method.class() == Class::Write => Ok(Some(method)),
            Some(_) => Err(Failure::usage(format!(
                "--lines needs a write, but `{name}` is a read"
            ))),
            None => Err(unknown_method(app, name)),
        },
    }
}

fn count_lines(count: u64) -> String {
    format!("{count} line{}", if count == 1 { "" } else { "s" })
}

impl Import<'_> {
    fn method_name(&self) -> &'static str {
        self.method.map_or("", JsonMethod::name)
    }

    fn begin(&mut self, from_line: Option<u64>, key: Option<&str>) -> Result<(), Failure> {
        let first = from_line.unwrap_or(1);
        self.lines.skip_while(|end| end.number < first)?;

        self.record.method = self.method_name().to_owned();
        self.record.cluster = self.sender.cluster().0;
        self.record.from_line = from_line;
        self.record.done = self.lines.consumed().prefix;
        if let Some(key) = key {
            self.record.id = digest(&DigestKey::default(), None, key.as_bytes()).0 as u64;
        }
        self.record_file.save(&self.record)
    }

    /// Skips the lines that are done, after checking that the record is about this import.
    fn resume(&mut self, app: &AnyApp, from_line: Option<u64>) -> Result<(), Failure> {
        let Record { done, method, .. } = &self.record;
        let record = self.record_file.path();
        let refuse = |what: String| {
            Err(Failure::new(what)
                .means("Nothing was sent.")
                .todo(how_to_restart(record)))
        };

        let (then, now) = (ClusterId(self.record.cluster), self.sender.cluster());
        if then != now {
            return refuse(format!(
                "the file was being imported into cluster {then}, but this is cluster {now}. A \
                 cluster also gets a new id from a restore, a recovery or an empty start"
            ));
        }
        // The method may have been renamed since.
        let methods = app.codec().methods();
        if methods.find(method).map_or(&**method, |it| it.name()) != self.method_name() {
            return refuse(format!("the file was being imported with `{method}`"));
        }
        // The same number doesn't go back, so that repeating a command always resumes.
        if from_line.is_some() && from_line != self.record.from_line {
            return refuse("--from-line cannot move an import that has begun".to_owned());
        }

        self.lines
            .skip_while(|end| end.prefix.lines <= done.lines)?;
        if self.lines.consumed().prefix != *done {
            return refuse(format!(
                "the file no longer starts with the {} already imported from it",
                count_lines(done.lines)
            ))
            .map_err(|failure| failure.or_else("To resume instead, undo the change."));
        }
        Ok(())
    }

    fn send_all(&mut self) -> Result<(), Failure> {
        let sent = self.send_batches();
        // Unlike the earlier outcomes, the last one has no next batch to sync it.
        self.record_file.save(&self.record)?;

        let last = self.lines.consumed().number;
        sent.map_err(|failure| match (self.record.in_doubt, last) {
            (Some(_), _) => failure,
            (None, 0) => failure.means("Nothing was imported."),
            (None, _) => failure.means(format!(
                "The file is imported up to line {last}, and no further."
            )),
        })
    }

    fn send_batches(&mut self) -> Result<(), Failure> {
        let file_len = self.lines.file_len();
        let new_bar = || ProgressBar::new("importing", file_len);
        let mut bar = new_bar();

        let mut next = self.first_batch();
        while let Some(batch) = next? {
            bar.set_position(self.lines.consumed().offset);
            // Encoding a batch takes about half as long as executing it, so we do both at once.
            let sent;
            (sent, next) = thread::scope(|scope| {
                let send = || {
                    self.sender
                        .send(&batch, &mut self.record, &self.record_file)
                };
                let sending = scope.spawn(send);
                let next = self.batcher.next(&mut self.lines, batch.lines);
                (sending.join(), next)
            });

            let result = match sent.unwrap_or_else(|panic| resume_unwind(panic))? {
                Sent::Replied(reply) => self.result_of(&batch, &reply)?,
                Sent::Failed(error)
                    if error.kind() == CallErrorKind::RequestTooLarge && batch.lines > 1 =>
                {
                    self.batcher.shrink(&batch);
                    next = self.batcher.next(&mut self.lines, 0);
                    continue;
                }
                Sent::Failed(error) if error.executed() == Executed::No => {
                    return Err(refusal(&batch, error));
                }
                Sent::Failed(error) if error.kind() == CallErrorKind::Service => {
                    return Err(self.returned_error(&batch, error.reason()));
                }
                Sent::Failed(error) => self.without_result(&batch, error.reason())?,
                Sent::Unknown(why) => return Err(self.unknown_outcome(&batch, &why)),
                Sent::ToOtherCluster => return Err(self.other_cluster(&batch)),
            };

            self.lines.consume(batch.lines);
            self.record.done = batch.end.prefix;
            self.record.errors = 0;
            self.record.in_doubt = None;
            self.record_file.write(&self.record)?;
            if let Some(result) = result {
                if io::stdout().is_terminal() {
                    bar = new_bar();
                }
                say_value(&[&result[..], b"\n"].concat());
            }
        }
        Ok(())
    }

    /// A batch in doubt has to be sent exactly as before.
    fn first_batch(&mut self) -> Result<Option<Batch>, Failure> {
        let Some(in_doubt) = self.record.in_doubt else {
            return self.batcher.next(&mut self.lines, 0);
        };

        let first = self.lines.consumed().number + 1;
        let count = in_doubt.end.lines.saturating_sub(self.record.done.lines);
        let lines = self.lines.peek_many(0, count as usize)?;
        if lines.last().map(|last| last.end.prefix) != Some(in_doubt.end) {
            return Err(Failure::new(format!(
                "the file has changed within the {} from line {first} on, which may or may not \
                 have been imported",
                count_lines(count)
            ))
            .means("Nothing was sent.")
            .todo("Undo the change, and run the command again.")
            .or_else(how_to_restart(self.record_file.path())));
        }
        self.batcher.encode(lines)
    }

    /// Returns what there is to print, or fails if the method has returned an error.
    fn result_of(&mut self, batch: &Batch, reply: &Bytes) -> Result<Option<Bytes>, Failure> {
        let reply = match (self.codec.show_reply)(reply) {
            Ok(reply) => reply,
            Err(why) => return self.without_result(batch, &why),
        };
        let Some(method) = self.method else {
            return Ok(Some(reply));
        };
        match method.outcome(&reply) {
            Ok(Outcome::Value(b"null")) => Ok(None),
            Ok(Outcome::Value(value)) => Ok(Some(reply.slice_ref(value))),
            Ok(Outcome::Error(error)) => {
                Err(self.returned_error(batch, &String::from_utf8_lossy(error)))
            }
            Err(why) => self.without_result(batch, &why),
        }
    }

    /// Handles a batch that was executed without a usable reply, which may have been an `Err`.
    fn without_result(&self, batch: &Batch, why: &str) -> Result<Option<Bytes>, Failure> {
        if self.method.is_some_and(|it| it.error_shape().is_some()) {
            let why = format!("the method has run, but its result is unknown: {why}");
            return Err(in_doubt(batch, &why).todo(self.how_to_settle(batch)));
        }
        tell(format_args!("warning: no result for {batch}: {why}"));
        Ok(None)
    }

    fn returned_error(&mut self, batch: &Batch, error: &str) -> Failure {
        self.record.errors += 1;
        self.record.in_doubt = None;
        Failure::new(format!("{batch}: the service returned the error {error}"))
            .quoting()
            .todo("Correct the file or the service's data, and run the command again.")
    }

    fn unknown_outcome(&self, batch: &Batch, why: &str) -> Failure {
        let time_left = self
            .record
            .in_doubt
            .map(|it| self.sender.time_to_repeat(it));
        let settle = self.how_to_settle(batch);
        in_doubt(batch, why).todo(match time_left {
            Some(Ok(left)) => format!(
                "If you run the command again within {} s, it safely repeats the call.\n{settle}",
                left.as_secs()
            ),
            _ => settle,
        })
    }

    fn how_to_settle(&self, batch: &Batch) -> String {
        format!(
            "To settle it yourself, check whether the service has line {first}, and delete {}. \
             Then run the command with --from-line {} if it does, or --from-line {first} if not.",
            self.record_file.path().display(),
            batch.end.number + 1,
            first = batch.first_number,
        )
    }

    fn other_cluster(&self, batch: &Batch) -> Failure {
        Failure::new("another cluster has replaced the one that the import began with")
            .means(format!(
                "It may be missing earlier lines, and may or may not have {batch}."
            ))
            .todo(how_to_restart(self.record_file.path()))
    }
}

fn in_doubt(batch: &Batch, why: &str) -> Failure {
    Failure::new(format!("{batch} may or may not have been imported: {why}"))
        .quoting()
        .means("All earlier lines were imported, and no later ones.")
}

fn refusal(batch: &Batch, error: CallError) -> Failure {
    Failure::from(error)
        .about(batch)
        .or_else("Once that is resolved, run the command again to resume.")
}
