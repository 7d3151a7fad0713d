//! An unmodified SQLite as a replicated service. It needs the feature `sqlite`; see `README.md`.
//!
//! The pages of the database are in a table. Each request gets a new connection and is one
//! transaction. So the pages are the whole state, and a restarted node continues like the others.

#![cfg(feature = "sqlite")]

pub mod vfs;

use std::error::Error;

use hovercraft::service::{ByteTable, encode};
use hovercraft::{Class, Context, QueryContext, Service};
use rusqlite::fallible_iterator::FallibleIterator;
use rusqlite::hooks::{AuthAction, AuthContext, Authorization};
use rusqlite::limits::Limit;
use rusqlite::types::{ToSqlOutput, ValueRef};
use rusqlite::{Batch, Connection, ErrorCode, OpenFlags};
use serde::{Deserialize, Serialize};

/// Maximum number of steps of SQLite's virtual machine in a request. Unlike a time limit, it ends
/// an endless query at the same point on every node.
pub const STEPS_MAX: i32 = 10_000_000;
/// Maximum length of the encoded rows and column names of a reply. The default of
/// `limits.reply_max` has room for them.
pub const RESULT_BYTES_MAX: usize = 63 << 10;
/// Maximum length of a text, a blob or a row, in bytes.
pub const VALUE_BYTES_MAX: i32 = 1 << 20;

/// The replicated state: the file of one database.
#[derive(Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct Database {
    pages: ByteTable,
    length: u64,
}

/// One transaction: statements that are separated by `;`, and the values of `?1`, `?2` and so on.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub enum Request {
    /// A read-only transaction: its SQL statements, and the values of their parameters. It runs on
    /// one node only.
    Read(String, Vec<Value>),
    /// A write transaction: its SQL statements, and the values of their parameters. It runs on all
    /// nodes. If one statement fails, the whole transaction has no effect.
    Write(String, Vec<Value>),
}

/// A value of one of SQLite's five types.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[expect(missing_docs, reason = "the variants have the names of the types")]
pub enum Value {
    Null,
    Integer(i64),
    Real(f64),
    Text(String),
    Blob(Vec<u8>),
}

/// The result of the last statement of a request.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct Rows {
    /// The names of the columns.
    pub columns: Vec<String>,
    /// The values of each row.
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
    /// Returns the result of a request and the pages that it wants to change.
    fn execute(
        &self,
        request: &Request,
        context: &QueryContext,
    ) -> Result<(Rows, vfs::File), String> {
        let stored = |number: u64| self.pages.get(&number.to_be_bytes());
        let (result, file) = vfs::run(&stored, self.length, context, || transaction(request));
        result
            .map(|rows| (rows, file))
            .map_err(|error| explain(&*error))
    }
}

/// Returns the name of the service, such as `sqlite-3.40.1-5f0c2e1a`, with SQLite's version and a
/// hash of its build options. A different SQLite build may write different pages, and a cluster
/// refuses a node with a different name.
pub fn name() -> String {
    let mut hash = crc32fast::Hasher::new();
    hash.update(&usize::BITS.to_ne_bytes());
    let request = Request::Read(
        "SELECT * FROM pragma_compile_options".to_owned(),
        Vec::new(),
    );
    let options = Database::default()
        .query(request, &QueryContext::at(0))
        .expect("SQLite lists its options");
    for option in options.rows.concat() {
        if let Value::Text(option) = option
            && !option.starts_with("COMPILER=")
        {
            assert_ne!(
                option, "UNTESTABLE",
                "this SQLite cannot refuse 'localtime': use another build"
            );
            hash.update(option.as_bytes());
        }
    }
    format!("sqlite-{}-{:08x}", rusqlite::version(), hash.finalize())
}

fn transaction(request: &Request) -> Result<Rows, Box<dyn Error>> {
    let (sql, parameters, flags) = match request {
        Request::Read(sql, parameters) => (sql, parameters, OpenFlags::SQLITE_OPEN_READ_ONLY),
        Request::Write(sql, parameters) => (sql, parameters, OpenFlags::SQLITE_OPEN_READ_WRITE),
    };
    if sql.contains('\0') {
        return Err("the SQL contains a zero byte: pass such a text as a parameter".into());
    }
    let connection = Connection::open_with_flags("main", flags)?;
    connection.set_limit(Limit::SQLITE_LIMIT_LENGTH, VALUE_BYTES_MAX)?;
    // Other threads would not find the files of this request.
    connection.set_limit(Limit::SQLITE_LIMIT_WORKER_THREADS, 0)?;
    connection.execute_batch("PRAGMA foreign_keys = ON; BEGIN")?;
    connection.authorizer(Some(authorize));
    let mut steps = 0;
    let is_exhausted = move || {
        steps += 100;
        steps > STEPS_MAX
    };
    connection.progress_handler(100, Some(is_exhausted));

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
        let columns: Vec<_> = statement
            .column_names()
            .into_iter()
            .map(str::to_owned)
            .collect();
        let count = columns.len();
        let mut bytes = encode(&columns).len();
        result = Rows {
            columns,
            rows: Vec::new(),
        };
        let used = parameters.iter().take(statement.parameter_count());
        let mut rows = statement.query(rusqlite::params_from_iter(used))?;
        while bytes <= RESULT_BYTES_MAX
            && let Some(row) = rows.next()?
        {
            let row = (0..count)
                .map(|at| row.get_ref(at).map(Value::from))
                .collect::<Result<Vec<_>, _>>()?;
            bytes += encode(&row).len();
            result.rows.push(row);
        }
        if bytes > RESULT_BYTES_MAX {
            return Err(format!(
                "the result exceeds {RESULT_BYTES_MAX} bytes: select less, or use LIMIT"
            )
            .into());
        }
    }
    connection.authorizer(None::<fn(AuthContext<'_>) -> Authorization>);
    connection.execute_batch("COMMIT")?;
    Ok(result)
}

/// SQLite's authorizer callback. It refuses statements that end the transaction, use other files,
/// change settings or expose SQLite's internal memory.
fn authorize(context: AuthContext<'_>) -> Authorization {
    const REPORTS: [&str; 6] = [
        "table_info",
        "index_list",
        "index_info",
        "foreign_key_list",
        "integrity_check",
        "compile_options",
    ];
    const INTERNALS: [&str; 4] = ["sqlite_stmt", "sqlite_memstat", "sqlite_dbpage", "bytecode"];
    let is_allowed = match context.action {
        AuthAction::Transaction { .. } | AuthAction::Attach { .. } | AuthAction::Detach { .. } => {
            false
        }
        AuthAction::CreateVtable { .. } | AuthAction::Unknown { .. } => false,
        // ALTER TABLE runs `quick_check` itself.
        AuthAction::Pragma { pragma_name, .. } => REPORTS
            .iter()
            .chain(&["quick_check"])
            .any(|name| name.eq_ignore_ascii_case(pragma_name)),
        AuthAction::Function { function_name } => {
            !["load_extension", "fts3_tokenizer"].contains(&function_name)
        }
        AuthAction::Read { table_name, .. }
        | AuthAction::Insert { table_name }
        | AuthAction::Update { table_name, .. } => !INTERNALS.contains(&table_name),
        _ => true,
    };
    if is_allowed {
        Authorization::Allow
    } else {
        Authorization::Deny
    }
}

/// Returns the message for a client. SQLite's messages quote values, so they are shortened.
fn explain(error: &(dyn Error + 'static)) -> String {
    match error
        .downcast_ref()
        .and_then(rusqlite::Error::sqlite_error_code)
    {
        Some(ErrorCode::OperationInterrupted) => {
            format!("the request exceeds {STEPS_MAX} steps: split it, or add an index")
        }
        Some(ErrorCode::DiskFull) => format!(
            "{error}: a request may write {} pages",
            vfs::WRITTEN_PAGES_MAX
        ),
        Some(ErrorCode::ReadOnly) => format!("{error}: send the request as a write"),
        _ => error.to_string().chars().take(1000).collect(),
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
