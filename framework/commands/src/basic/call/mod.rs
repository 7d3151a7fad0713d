mod backup;

use std::process::ExitCode;

use self::backup::{BackupArgs, VerifiedBackup};
use crate::args::ServiceArgs;
use crate::catalog::catalog;
use crate::command::ClientArgs;
use crate::output::{Failure, read_stdin, say_value};

/// Send one request to the cluster and print the reply.
///
/// Requests and replies are JSON if the service supports it, and raw bytes otherwise. You can omit
/// the quotes around a string or an enum variant without fields.
///
/// The request is executed at most once, even if it has to be retransmitted. If no reply arrives in
/// time, the command reports that the outcome is unknown.
///
/// With --backup, a read is answered from a backup instead of a running cluster.
///
/// The examples assume `enum Request { Show, Add { item: String, count: u32 } }`.
#[derive(clap::Args, Debug)]
#[command(after_help = "Examples:\n  \
    hovercraft call Show\n  \
    hovercraft call '{\"Add\": {\"item\": \"bolt\", \"count\": 3}}'\n  \
    hovercraft call - < request.json\n  \
    hovercraft call --backup ./monday Show")]
pub(crate) struct Args {
    /// The request, or `-` to read it from standard input.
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
    let source = VerifiedBackup::find(&args.backup, &args.client)?;
    let backup_app = source
        .as_ref()
        .and_then(VerifiedBackup::service)
        .and_then(|name| catalog().apps_named(Some(name)).next());
    let app = match backup_app {
        Some(app) => app,
        None => args.service.app()?,
    };

    let request = if args.request == "-" {
        read_stdin()?
    } else {
        args.request.into_bytes()
    };
    let codec = app.codec_for(&request);
    let request = (codec.parse)(&request).map_err(|why| {
        Failure::usage(format!("invalid request for {}: {why}", app.name))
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
            "this binary cannot decode the reply from {}: {why}",
            app.name
        ))
        .means("The request was executed.")
        .todo("Use a binary built with the service version shown by `hovercraft status`.")
    })?;

    say_value(&reply);
    Ok(ExitCode::SUCCESS)
}
