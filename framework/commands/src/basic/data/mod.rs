//! The `data` command, which shows a service's state without one of its methods.

mod export;

use std::path::PathBuf;
use std::process::ExitCode;

use hovercraft_control::admin::Operator;
use hovercraft_core::service::data::{DataQuery, DataReport};
use serde_json::json;

use super::verified_backup::{BackupArgs, VerifiedBackup};
use crate::command::ClientArgs;
use crate::output::{
    Failure, Table, format_size, group_digits, has_stdout_failed, say, say_verbatim, tell,
    tell_verbatim,
};

/// List the service's tables and fields, show rows, or export everything.
///
/// This needs an operator's key, but no method of the service. Values look as they do in `call`,
/// and each row is a line of JSON. Give a key as JSON too; a string needs no quotes.
///
/// Rows come from the leader, which may not have executed the very latest writes yet. With
/// --backup, they come from a backup instead, and no cluster is needed.
#[derive(clap::Args, Debug)]
#[command(
    mut_args(|argument| argument.global(true)),
    after_help = "Examples:\n  \
    hovercraft data\n  \
    hovercraft data get accounts ada\n  \
    hovercraft data scan orders --from '[\"ada\", 0]' --limit 20\n  \
    hovercraft data export ./out\n  \
    hovercraft data export ./out --backup ./monday"
)]
pub(crate) struct Args {
    #[command(subcommand)]
    action: Option<Action>,
    /// Print the list or the summary of an export as one JSON object.
    #[arg(long)]
    json: bool,
    #[command(flatten)]
    client: ClientArgs,
    #[command(flatten)]
    backup: BackupArgs,
}

#[derive(clap::Subcommand, Debug)]
enum Action {
    /// Print the row with a key. The exit code is 1 if there is none.
    Get {
        /// The table's name.
        table: String,
        /// The row's key.
        #[arg(value_name = "KEY", allow_negative_numbers = true)]
        row_key: String,
    },
    /// Print rows in key order.
    ///
    /// On a running cluster, each 1,000 rows are read at another moment. Use `export` for one
    /// consistent state.
    Scan {
        /// The table's name.
        table: String,
        /// Start at this key.
        #[arg(long, value_name = "KEY", allow_negative_numbers = true)]
        from: Option<String>,
        /// Stop before this key.
        #[arg(long, value_name = "KEY", allow_negative_numbers = true)]
        to: Option<String>,
        /// Stop after this many rows.
        #[arg(
            long,
            value_name = "ROWS",
            default_value_t = 100,
            value_parser = clap::value_parser!(u64).range(1..)
        )]
        limit: u64,
    },
    /// Write one consistent state to a new directory, as JSON Lines.
    ///
    /// Each table becomes TABLE.jsonl, and the other fields are in state.json. Without --backup,
    /// this takes a temporary backup first, so the export has every write acknowledged before the
    /// command started. Only you can read the files, because they are as secret as a backup.
    Export {
        /// The directory to create. It appears only once it is complete.
        directory: PathBuf,
    },
}

/// Sends a query to a cluster or a backup.
type Ask<'a> = dyn FnMut(&DataQuery) -> Result<DataReport, Failure> + 'a;

pub(crate) fn run(args: &Args) -> Result<ExitCode, Failure> {
    let backup = VerifiedBackup::find(&args.backup, &args.client)?;
    let (query, limit) = match &args.action {
        Some(Action::Export { directory }) => return export::run(args, backup.as_ref(), directory),
        Some(Action::Get { table, row_key }) => {
            let query = DataQuery {
                table: Some(table.clone()),
                from: Some(row_key.clone()),
                is_exact: true,
                ..DataQuery::default()
            };
            (query, 1)
        }
        Some(Action::Scan {
            table,
            from,
            to,
            limit,
        }) => {
            let query = DataQuery {
                table: Some(table.clone()),
                from: from.clone(),
                to: to.clone(),
                ..DataQuery::default()
            };
            (query, *limit)
        }
        None => (DataQuery::default(), 0),
    };

    let show = |ask: &mut Ask<'_>| {
        let mut ask = |query: &DataQuery| match ask(query)? {
            DataReport {
                error: Some(why), ..
            } => Err(Failure::new(why).quoting()),
            report => Ok(report),
        };
        match query.table {
            Some(_) => print_rows(query, limit, &mut ask),
            None => ask(&query).map(|report| print_list(&report, args.json)),
        }
    };
    match backup {
        Some(backup) => backup.with_state(|applier, _| {
            show(&mut |query| Ok(applier.query_data(query, usize::MAX)))
        })?,
        None => {
            let options = args.client.options()?;
            let mut operator = Operator::connect(&options).map_err(Failure::new)?;
            show(&mut |query| Ok(operator.data(query, options.timeout)?))?;
        }
    }
    Ok(ExitCode::SUCCESS)
}

fn print_rows(mut query: DataQuery, limit: u64, ask: &mut Ask<'_>) -> Result<(), Failure> {
    let mut printed = 0;
    loop {
        query.limit = (limit - printed).try_into().unwrap_or(u32::MAX);
        let DataReport {
            index, rows, next, ..
        } = ask(&query)?;
        if rows.is_empty() && query.is_exact {
            let what = format!("there is no row with this key, as of log entry {index}");
            return Err(Failure::new(what));
        }
        if !rows.is_empty() {
            say_verbatim(rows.join("\n"));
        }
        printed += rows.len() as u64;

        match next {
            Some(next) if printed < limit && !has_stdout_failed() => query.from = Some(next),
            Some(next) => {
                tell_verbatim(format_args!(
                    "as of log entry {index}; more rows follow, from the key {next}"
                ));
                return Ok(());
            }
            None => {
                tell(format_args!("as of log entry {index}"));
                return Ok(());
            }
        }
    }
}

fn print_list(report: &DataReport, as_json: bool) {
    if as_json {
        let tables = report.tables.iter().map(|table| {
            json!({
                "name": table.name,
                "key_type": table.key_type,
                "row_type": table.row_type,
                "rows": table.rows,
                "bytes": table.bytes,
            })
        });
        let fields = report.fields.iter();
        let fields = fields.map(|field| json!({ "name": field.name, "type": field.rust_type }));
        say(json!({
            "index": report.index,
            "tables": Vec::from_iter(tables),
            "fields": Vec::from_iter(fields),
        }));
        return;
    }

    let mut list = Table::new(&["name", "type", "rows", "size"]);
    for table in &report.tables {
        list.row([
            table.name.clone(),
            format!("table from {} to {}", table.key_type, table.row_type),
            group_digits(table.rows),
            format_size(table.bytes),
        ]);
    }
    for field in &report.fields {
        list.row([field.name.clone(), field.rust_type.clone()]);
    }
    say(list);
    tell(format_args!("as of log entry {}", report.index));
}
