//! The program of the replicated SQLite: the usual commands, and `sql`.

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
    /// Only read: one node executes the statements, and they cannot change the database.
    #[arg(long)]
    read: bool,
    #[command(flatten)]
    client: ClientArgs,
}

fn sql(Sql { sql, read, client }: Sql) -> Result<ExitCode, Failure> {
    let (class, request) = match read {
        true => (Class::Read, Request::Read(sql, Vec::new())),
        false => (Class::Write, Request::Write(sql, Vec::new())),
    };
    let reply = client
        .connect_with(|options| options.service = Some(name()))?
        .call_as(class, &encode(&request))?;
    let result: Result<Rows, String> = decode(&reply).map_err(Failure::new)?;
    for row in result
        .map_err(|error| Failure::new(error).means("Nothing was changed."))?
        .rows
    {
        let cells = row.into_iter().map(|value| match value {
            Value::Null => String::new(),
            Value::Integer(number) => number.to_string(),
            Value::Real(number) => format!("{number:?}"),
            Value::Text(text) => text,
            Value::Blob(bytes) => format!("x'{}'", to_hex(&bytes)),
        });
        say_bytes((cells.collect::<Vec<_>>().join("|") + "\n").as_bytes());
    }
    Ok(ExitCode::SUCCESS)
}

fn main() -> ExitCode {
    let app = App::new(name(), Database::default)
        .suggest("sql \"SELECT datetime(), random()\"")
        .requests(|rng, _| {
            let key = vec![Value::Integer(rng.random_range(0..1000))];
            let put = "CREATE TABLE IF NOT EXISTS demo (id INTEGER PRIMARY KEY, dice, at);
            REPLACE INTO demo VALUES (?1, random(), datetime()) RETURNING *";
            match rng.random() {
                true => Request::Read("SELECT * FROM demo WHERE id = ?1".to_owned(), key),
                false => Request::Write(put.to_owned(), key),
            }
        });
    Program::new("hovercraft-sqlite")
        .about("A replicated SQLite database.")
        .app(app)
        .command("sql", sql)
        .run()
}
