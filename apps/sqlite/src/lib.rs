//! Unmodified SQLite as a replicated service. Requires the `sqlite` feature; see `README.md`.
//!
//! The database pages live in a table. Each request runs as one transaction on a fresh connection,
//! so the pages are the only state, and a restarted node behaves exactly like its peers.

#![cfg(feature = "sqlite")]

pub mod vfs;

use std::error::Error;

use hovercraft::service::{ByteTable, encode};
use hovercraft::{Class, Context, QueryContext, Service};
use rusqlite::fallible_iterator::FallibleIterator;
use rusqlite::hooks::{AuthAction, AuthContext, Authorization};
use rusqlite::limits::Limit;
use rusqlite::types::{ToSqlOutput, ValueRef};
use rusqlite::{Batch, Connection, ErrorCode, OpenFlags, Statement};
use serde::{Deserialize, Serialize};

/// Maximum SQLite VM steps per request. Unlike a timeout, this stops a runaway query at the same
/// point on every node.
pub const STEPS_MAX: i32 = 10_000_000;
/// Maximum encoded size of a result, chosen to fit the default `limits.reply_max`.
pub const RESULT_BYTES_MAX: usize = 63 << 10;
/// Maximum size of a string, blob or row, in bytes.
pub const VALUE_BYTES_MAX: i32 = 1 << 20;

const STEPS_PER_PROGRESS_CHECK: i32 = 100;
const ERROR_CHARS_MAX: usize = 1000;

/// The replicated state: one database file.
#[derive(Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct Database {
    pages: ByteTable,
    length: u64,
}

/// A transaction: statements separated by `;`, and the values for `?1`, `?2` and so on.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub enum Request {
    /// A read-only transaction, which runs on one node.
    Read(String, Vec<Value>),
    /// A write transaction, which runs on every node and has no effect if any statement fails.
    Write(String, Vec<Value>),
}

/// A SQLite value.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[expect(missing_docs, reason = "the variants are SQLite's storage classes")]
pub enum Value {
    Null,
    Integer(i64),
    Real(f64),
    Text(String),
    Blob(Vec<u8>),
}

/// The result of a request's last statement.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct Rows {
    /// Column names.
    pub columns: Vec<String>,
    /// The values in each row.
    pub rows: Vec<Vec<Value>>,
}

impl Service for Database {
    type Request = Request;
    type Reply = Result<Rows, String>;
    type Event = ();

    fn classify(request: &Request) -> Class {
        if matches!(request, Request::Read(..)) {
            Class::Read
        } else {
            Class::Write
        }
    }

    fn apply(&mut self, request: Request, context: &mut Context<'_>) -> Self::Reply {
        let (rows, file) = self.execute(&request, context)?;
        for (number, page) in &file.written {
            self.pages.set(&number.to_be_bytes(), page);
        }
        self.length = file.length;
        Ok(rows)
    }

    fn query(&self, request: Request, context: &QueryContext) -> Self::Reply {
        self.execute(&request, context).map(|(rows, _)| rows)
    }
}

impl Database {
    /// Returns the modified pages without storing them.
    fn execute(
        &self,
        request: &Request,
        context: &QueryContext,
    ) -> Result<(Rows, vfs::File), String> {
        let stored_page = |number: u64| self.pages.get(&number.to_be_bytes());
        let (result, file) = vfs::run(&stored_page, self.length, context, || {
            run_transaction(request)
        });
        let rows = result.map_err(|error| format_error(&*error))?;
        Ok((rows, file))
    }
}

/// Returns the service name, such as `sqlite-3.40.1-5f0c2e1a`.
///
/// Different SQLite builds may write different pages. The name includes the version and a hash of
/// the build options, so that a cluster rejects a node with a mismatched build.
pub fn name() -> String {
    let request = Request::Read(
        "SELECT * FROM pragma_compile_options".to_owned(),
        Vec::new(),
    );
    let options = Database::default()
        .query(request, &QueryContext::at(0))
        .expect("SQLite lists its options");

    let mut hash = crc32fast::Hasher::new();
    hash.update(&usize::BITS.to_ne_bytes());
    for option in options.rows.concat() {
        if let Value::Text(option) = option
            && !option.starts_with("COMPILER=")
        {
            assert_ne!(
                option, "UNTESTABLE",
                "this SQLite build cannot disable 'localtime': use another build"
            );
            hash.update(option.as_bytes());
        }
    }

    format!("sqlite-{}-{:08x}", rusqlite::version(), hash.finalize())
}

/// Runs the request's statements in one transaction, and returns the rows of the last one.
fn run_transaction(request: &Request) -> Result<Rows, Box<dyn Error>> {
    let (sql, parameters, flags) = match request {
        Request::Read(sql, parameters) => (sql, parameters, OpenFlags::SQLITE_OPEN_READ_ONLY),
        Request::Write(sql, parameters) => (sql, parameters, OpenFlags::SQLITE_OPEN_READ_WRITE),
    };
    if sql.contains('\0') {
        return Err("the SQL contains a zero byte: pass such a text as a parameter".into());
    }

    let connection = begin_transaction(flags)?;
    let mut result = Rows::default();
    let mut statements = Batch::new(&connection, sql);
    while let Some(mut statement) = statements.next()? {
        if statement.is_explain() != 0 && matches!(request, Request::Write(..)) {
            return Err(
                "EXPLAIN can show addresses in memory, which differ between nodes: send it as a \
                 read"
                    .into(),
            );
        }
        result = run_statement(&mut statement, parameters)?;
    }

    // The authorizer would reject our own COMMIT.
    connection.authorizer(None::<fn(AuthContext<'_>) -> Authorization>)?;
    connection.execute_batch("COMMIT")?;
    Ok(result)
}

/// Opens a restricted connection and begins a transaction on it.
fn begin_transaction(flags: OpenFlags) -> rusqlite::Result<Connection> {
    let connection = Connection::open_with_flags("main", flags)?;
    connection.set_limit(Limit::SQLITE_LIMIT_LENGTH, VALUE_BYTES_MAX)?;
    // The request's files are thread-local, so worker threads couldn't reach them.
    connection.set_limit(Limit::SQLITE_LIMIT_WORKER_THREADS, 0)?;
    connection.execute_batch("PRAGMA foreign_keys = ON; BEGIN")?;
    connection.authorizer(Some(authorize))?;

    let mut steps = 0;
    let is_exhausted = move || {
        steps += STEPS_PER_PROGRESS_CHECK;
        steps > STEPS_MAX
    };
    connection.progress_handler(STEPS_PER_PROGRESS_CHECK, Some(is_exhausted))?;
    Ok(connection)
}

/// Runs one statement and collects its rows, up to [`RESULT_BYTES_MAX`].
fn run_statement(
    statement: &mut Statement<'_>,
    parameters: &[Value],
) -> Result<Rows, Box<dyn Error>> {
    let columns: Vec<_> = statement
        .column_names()
        .into_iter()
        .map(str::to_owned)
        .collect();
    let parameters = parameters.iter().take(statement.parameter_count());
    let mut cursor = statement.query(rusqlite::params_from_iter(parameters))?;

    let mut rows = Vec::new();
    let mut encoded_len = encode(&columns).len();
    while encoded_len <= RESULT_BYTES_MAX
        && let Some(row) = cursor.next()?
    {
        let row = (0..columns.len())
            .map(|column| row.get_ref(column).map(Value::from))
            .collect::<Result<Vec<_>, _>>()?;
        encoded_len += encode(&row).len();
        rows.push(row);
    }

    if encoded_len > RESULT_BYTES_MAX {
        return Err(format!(
            "the result exceeds {RESULT_BYTES_MAX} bytes: select less, or use LIMIT"
        )
        .into());
    }
    Ok(Rows { columns, rows })
}

/// Denies ending the transaction, accessing other files, changing settings and exposing SQLite's
/// memory.
fn authorize(context: AuthContext<'_>) -> Authorization {
    const READ_ONLY_PRAGMAS: [&str; 7] = [
        "table_info",
        "index_list",
        "index_info",
        "foreign_key_list",
        "integrity_check",
        "compile_options",
        // ALTER TABLE runs this internally.
        "quick_check",
    ];
    const INTERNAL_TABLES: [&str; 4] =
        ["sqlite_stmt", "sqlite_memstat", "sqlite_dbpage", "bytecode"];

    let is_allowed = match context.action {
        AuthAction::Transaction { .. } | AuthAction::Attach { .. } | AuthAction::Detach { .. } => {
            false
        }
        AuthAction::CreateVtable { .. } | AuthAction::Unknown { .. } => false,
        AuthAction::Pragma { pragma_name, .. } => READ_ONLY_PRAGMAS
            .iter()
            .any(|name| name.eq_ignore_ascii_case(pragma_name)),
        AuthAction::Function { function_name } => {
            !["load_extension", "fts3_tokenizer"].contains(&function_name)
        }
        AuthAction::Read { table_name, .. }
        | AuthAction::Insert { table_name }
        | AuthAction::Update { table_name, .. } => !INTERNAL_TABLES.contains(&table_name),
        _ => true,
    };

    if is_allowed {
        Authorization::Allow
    } else {
        Authorization::Deny
    }
}

/// Truncates SQLite's own messages, which can quote values.
fn format_error(error: &(dyn Error + 'static)) -> String {
    let code = error
        .downcast_ref()
        .and_then(rusqlite::Error::sqlite_error_code);
    match code {
        Some(ErrorCode::OperationInterrupted) => {
            format!("the request exceeds {STEPS_MAX} steps: split it, or add an index")
        }
        Some(ErrorCode::DiskFull) => format!(
            "{error}: a request may write {} pages",
            vfs::WRITTEN_PAGES_MAX
        ),
        Some(ErrorCode::ReadOnly) => format!("{error}: send the request as a write"),
        _ => error.to_string().chars().take(ERROR_CHARS_MAX).collect(),
    }
}

impl From<ValueRef<'_>> for Value {
    fn from(value: ValueRef<'_>) -> Self {
        match value {
            ValueRef::Null => Self::Null,
            ValueRef::Integer(number) => Self::Integer(number),
            ValueRef::Real(number) => Self::Real(number),
            ValueRef::Text(text) => Self::Text(String::from_utf8_lossy(text).into_owned()),
            ValueRef::Blob(bytes) => Self::Blob(bytes.to_vec()),
        }
    }
}

impl rusqlite::ToSql for Value {
    fn to_sql(&self) -> rusqlite::Result<ToSqlOutput<'_>> {
        match self {
            Self::Null => rusqlite::types::Null.to_sql(),
            Self::Integer(number) => number.to_sql(),
            Self::Real(number) => number.to_sql(),
            Self::Text(text) => text.to_sql(),
            Self::Blob(bytes) => bytes.to_sql(),
        }
    }
}
