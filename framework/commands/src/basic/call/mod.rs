mod import;

use std::process::ExitCode;

use bytes::Bytes;
use hovercraft_config::text::escape;
use hovercraft_core::service::check_key;

use self::import::ImportArgs;
use super::verified_backup::{BackupArgs, VerifiedBackup};
use crate::any_app::{AnyApp, Codec};
use crate::args::ServiceArgs;
use crate::catalog::catalog;
use crate::command::ClientArgs;
use crate::methods::{JsonMethod, Outcome};
use crate::output::{Failure, read_stdin, say, say_value};

/// The client refuses a request that is too large, and only the user pays for building it.
const SIZE_MAX: usize = usize::MAX;

/// Call a method of the service and print its result.
///
/// Without a method, this lists them all. Give the arguments in order, or as NAME=VALUE. Strings
/// and enum variants without fields need no quotes, and other values are JSON. The result is
/// printed as JSON. If the method returns an error, that goes to standard error, and the exit code
/// is 1.
///
/// You can also send a whole request, which is the only way if the service implements the trait by
/// hand. Requests and replies are JSON if the service supports it, and raw bytes otherwise.
///
/// The request is executed at most once, even if it has to be retransmitted. If no reply arrives in
/// time, the command reports that the outcome is unknown.
///
/// With --backup, a read is answered from a backup instead of a running cluster. The service sees
/// the configuration's client key, as it would in the cluster.
///
/// With --lines, each line of a file is passed to a write exactly once. If the import stops, run
/// the same command again to resume it.
///
/// The examples assume the methods `show()` and `add(item: String, count: u32)`.
#[derive(clap::Args, Debug)]
#[command(after_help = "Examples:\n  \
    hovercraft call\n  \
    hovercraft call add bolt 3\n  \
    hovercraft call add item=bolt count=3 --idempotency-key 'order 17'\n  \
    hovercraft call add --lines items.jsonl\n  \
    hovercraft call --backup ./monday show\n  \
    hovercraft call '{\"Add\": {\"item\": \"bolt\", \"count\": 3}}'\n  \
    hovercraft call - < request.json")]
pub(crate) struct Args {
    /// The name of a method, a whole request, or `-` to read a request from standard input.
    #[arg(value_name = "METHOD", allow_hyphen_values = true)]
    request: Option<String>,
    /// The method's arguments, each as VALUE or NAME=VALUE.
    #[arg(allow_negative_numbers = true)]
    arguments: Vec<String>,
    /// Execute a write only once, however often the command is repeated with this key.
    #[arg(long, value_name = "KEY", conflicts_with = "backup")]
    idempotency_key: Option<String>,
    #[command(flatten)]
    client: ClientArgs,
    #[command(flatten)]
    service: ServiceArgs,
    #[command(flatten)]
    import: ImportArgs,
    #[command(flatten)]
    backup: BackupArgs,
}

/// An encoded request, and what is needed to print its reply.
struct Call<'a> {
    codec: &'a Codec,
    /// `None` if the user gave a whole request, and so gets the whole reply.
    method: Option<&'a JsonMethod>,
    request: Bytes,
}

pub(crate) fn run(args: Args) -> Result<ExitCode, Failure> {
    let source = VerifiedBackup::find(&args.backup, &args.client)?;
    let backup_app = source
        .as_ref()
        .and_then(VerifiedBackup::service)
        .and_then(|name| catalog().apps_named(Some(name)).next());
    let app = match backup_app {
        Some(app) => app,
        None => args.service.app()?,
    };

    if let Some(file) = &args.import.lines {
        return import::run(&args, app, file);
    }
    let Some(text) = &args.request else {
        return list_methods(app);
    };
    let call = Call::parse(app, text, &args.arguments)
        .map_err(|failure| failure.means("Nothing was sent."))?;

    let request = match &args.idempotency_key {
        Some(key) => call.with_key(app, key)?,
        None => call.request.clone(),
    };
    let reply = match &source {
        Some(source) => source.read(app, request)?,
        None => args
            .client
            .connect_as(app)?
            .call_as((call.codec.class)(&call.request), &request)?,
    };

    call.print_reply(app, &reply)?;
    Ok(ExitCode::SUCCESS)
}

fn list_methods(app: &AnyApp) -> Result<ExitCode, Failure> {
    let methods = app.codec().methods();
    if methods.all().is_empty() {
        return Err(no_methods(app));
    }
    say(methods.listing());
    Ok(ExitCode::SUCCESS)
}

fn no_methods(app: &AnyApp) -> Failure {
    Failure::usage(format!("{} takes whole requests, not methods", app.name))
        .todo("Pass the request as one argument. `hovercraft help call` has examples.")
}

fn unknown_method(app: &AnyApp, name: &str) -> Failure {
    let methods = app.codec().methods();
    if methods.all().is_empty() {
        return no_methods(app);
    }
    Failure::usage(format!("{} has no method `{}`", app.name, escape(name)))
        .todo(format!("Its methods are:\n{}", methods.listing()))
}

impl<'a> Call<'a> {
    fn parse(app: &'a AnyApp, text: &str, words: &[String]) -> Result<Self, Failure> {
        let methods = app.codec().methods();
        if let Some(method) = methods.find(text) {
            return Self::of_method(app.codec(), method, words).map_err(Failure::usage);
        }
        if !words.is_empty() {
            return Err(unknown_method(app, text));
        }

        let request = if text == "-" {
            read_stdin()?
        } else {
            text.as_bytes().to_vec()
        };
        let codec = app.codec_for(&request);
        let request = codec.parse(&request, SIZE_MAX).map_err(|why| {
            if text.starts_with(char::is_alphabetic) && !methods.all().is_empty() {
                unknown_method(app, text)
            } else {
                Failure::usage(format!("invalid request for {}: {why}", app.name))
            }
        })?;
        Ok(Self {
            codec,
            method: None,
            request,
        })
    }

    fn of_method(
        codec: &'a Codec,
        method: &'a JsonMethod,
        words: &[String],
    ) -> Result<Self, String> {
        let text = method.request(method.parse_words(words)?.as_bytes())?;
        Ok(Self {
            codec,
            method: Some(method),
            request: codec
                .parse(&text, SIZE_MAX)
                .map_err(|why| method.explain(why))?,
        })
    }

    fn with_key(&self, app: &AnyApp, key: &str) -> Result<Bytes, Failure> {
        check_key(key).map_err(Failure::usage)?;
        (self.codec.with_key)(&self.request, key).ok_or_else(|| {
            Failure::usage(format!("{} does not support idempotency keys", app.name))
                .todo("Remove --idempotency-key.")
        })
    }

    fn print_reply(&self, app: &AnyApp, reply: &Bytes) -> Result<(), Failure> {
        let undecodable = |why: String| {
            Failure::new(format!(
                "this binary cannot show the reply from {}: {}",
                app.name,
                escape(why)
            ))
            .means("The request was executed.")
        };

        let reply = (self.codec.show_reply)(reply).map_err(undecodable)?;
        let Some(method) = self.method else {
            say_value(&reply);
            return Ok(());
        };

        match method.outcome(&reply).map_err(undecodable)? {
            Outcome::Value(value) => {
                say_value(value);
                Ok(())
            }
            Outcome::Error(error) => {
                let error = String::from_utf8_lossy(error);
                let what = format!("`{}` returned the error {error}", method.name());
                Err(Failure::new(what))
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use clap::{Args as _, FromArgMatches as _};

    use super::*;

    #[test]
    fn options_may_follow_the_arguments_of_a_method() {
        let line = "call add bolt -3 --timeout 5 note=x --idempotency-key one";
        let command = Args::augment_args(clap::Command::new("call"));
        let args = Args::from_arg_matches(&command.get_matches_from(line.split(' '))).unwrap();
        assert_eq!(args.request.as_deref(), Some("add"));
        assert_eq!(args.arguments, ["bolt", "-3", "note=x"]);
        assert_eq!(args.idempotency_key.as_deref(), Some("one"));
    }
}
