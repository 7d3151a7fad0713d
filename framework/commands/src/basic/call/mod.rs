//! `hovercraft call`: sends one request to the service.

mod backup;

use std::process::ExitCode;

use self::backup::{BackupArgs, Source};
use crate::args::ServiceArgs;
use crate::catalog::catalog;
use crate::command::ClientArgs;
use crate::output::{Failure, read_stdin, say_value};

/// Send one request to the cluster, and print the reply.
///
/// Requests and replies are JSON if the service has that form, and otherwise bytes. An enum variant
/// without fields and a string may be written without quotes.
///
/// The request is executed at most once, even if it has to be retransmitted. If there is no reply
/// in time, the outcome is unknown, and the command says so.
///
/// With --backup, a read is answered from a backup, and no cluster is needed.
///
/// The examples assume `enum Request { Show, Add { item: String, count: u32 } }`.
#[derive(clap::Args, Debug)]
#[command(
    after_help = "Examples:\n  hovercraft call Show\n  hovercraft call '{\"Add\": {\"item\": \
                  \"bolt\", \"count\": 3}}'\n  hovercraft call - < request.json\n  hovercraft \
                  call --backup ./monday Show"
)]
pub(crate) struct Args {
    /// The request; `-` reads it from standard input.
    #[arg(allow_hyphen_values = true)]
    request: String,
    #[command(flatten)]
    client: ClientArgs,
    #[command(flatten)]
    service: ServiceArgs,
    #[command(flatten)]
    backup: BackupArgs,
}

pub(crate) fn run(args: Args) -> Result<ExitCode, Failure> {
    let source = Source::find(&args.backup, &args.client)?;
    let backed_up = source
        .as_ref()
        .and_then(Source::service)
        .and_then(|name| catalog().apps_named(Some(name)).next());
    let app = backed_up.map_or_else(|| args.service.app(), Ok)?;

    let request = if args.request == "-" {
        read_stdin()?
    } else {
        args.request.into_bytes()
    };
    let codec = app.codec_for(&request);
    let request = (codec.parse)(&request).map_err(|why| {
        Failure::usage(format!("this is no request of {}: {why}", app.name))
            .means("Nothing was sent.")
    })?;

    let reply = match &source {
        Some(source) => source.read(app, request)?,
        None => args
            .client
            .connect_as(app)?
            .call_as((codec.class)(&request), &request)?,
    };
    let reply = (codec.show_reply)(&reply).map_err(|why| {
        Failure::new(format!(
            "this program cannot decode the reply of {}: {why}",
            app.name
        ))
        .means("The request was executed.")
        .todo("Use a program with the version of the service that `hovercraft status` shows.")
    })?;
    say_value(&reply);
    Ok(ExitCode::SUCCESS)
}
