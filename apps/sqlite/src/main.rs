//! The replicated SQLite binary, which adds `sql` to the standard commands.

use std::process::ExitCode;

use hovercraft::Class;
use hovercraft::command::{ClientArgs, Failure, say_bytes, to_hex};
use hovercraft::rand::Rng;
use hovercraft::service::{decode, encode};
use hovercraft::{App, Program};
use hovercraft_sqlite::{Database, Request, Rows, Value, name};

/// Run SQL statements as one transaction, and print the rows of the last one.
#[derive(clap::Args)]
struct Sql {
    /// The statements, separated by `;`.
    sql: String,
    /// Run a read-only transaction, which only one node executes.
    #[arg(long)]
    read: bool,
    #[command(flatten)]
    client: ClientArgs,
}

fn run_sql(Sql { sql, read, client }: Sql) -> Result<ExitCode, Failure> {
    let (class, request) = if read {
        (Class::Read, Request::Read(sql, Vec::new()))
    } else {
        (Class::Write, Request::Write(sql, Vec::new()))
    };

    let reply = client
        .connect_with(|options| options.service = Some(name()))?
        .call_as(class, &encode(&request))?;
    let result: Result<Rows, String> = decode(&reply).map_err(Failure::new)?;
    let result = result.map_err(|error| Failure::new(error).means("Nothing was changed."))?;

    for row in result.rows {
        let cells: Vec<_> = row.into_iter().map(format_value).collect();
        let line = cells.join("|") + "\n";
        say_bytes(line.as_bytes());
    }
    Ok(ExitCode::SUCCESS)
}

fn format_value(value: Value) -> String {
    match value {
        Value::Null => String::new(),
        Value::Integer(number) => number.to_string(),
        Value::Real(number) => format!("{number:?}"),
        Value::Text(text) => text,
        Value::Blob(bytes) => format!("x'{}'", to_hex(&bytes)),
    }
}

fn main() -> ExitCode {
    let app = App::new(name(), Database::default)
        .suggest("sql \"SELECT datetime(), random()\"")
        .requests(|rng, _| {
            let key = vec![Value::Integer(rng.random_range(0..1000))];
            let upsert = "CREATE TABLE IF NOT EXISTS demo (id INTEGER PRIMARY KEY, dice, at);
            REPLACE INTO demo VALUES (?1, random(), datetime()) RETURNING *";
            if rng.random() {
                Request::Read("SELECT * FROM demo WHERE id = ?1".to_owned(), key)
            } else {
                Request::Write(upsert.to_owned(), key)
            }
        });

    Program::new("hovercraft-sqlite")
        .about("A replicated SQLite database.")
        .app(app)
        .command("sql", run_sql)
        .run()
}
