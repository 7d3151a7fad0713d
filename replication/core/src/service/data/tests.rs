use std::collections::BTreeMap;
use std::time::Duration;

use serde::{Deserialize, Serialize};
use uuid::Uuid;

use super::*;
use crate::service::table::{ByteTable, MigratingTable, Table};
use crate::service::{Class, Context, Needs, Parallel, ParallelService, QueryContext};

#[derive(Default, Serialize, Deserialize)]
struct Bank {
    name: String,
    accounts: Table<Uuid, Option<f64>>,
    branches: BTreeMap<String, Branch>,
    loans: MigratingTable<(String, u8), u8, u64>,
    pages: ByteTable,
}

#[derive(Default, Serialize, Deserialize)]
struct Branch {
    city: String,
    staff: Table<i32, String>,
}

impl Service for Bank {
    type Request = ();
    type Reply = ();
    type Event = ();

    fn classify((): &()) -> Class {
        Class::Write
    }

    fn apply(&mut self, (): (), _: &mut Context<'_>) {}

    fn query(&self, (): (), _: &QueryContext) {}
}

impl ParallelService for Bank {
    const PARTITIONS: usize = 2;

    fn needs((): &()) -> Needs {
        Needs::ALL
    }

    fn cost((): &()) -> Duration {
        Duration::ZERO
    }
}

const ADA: &str = "00000000-0000-0000-0000-000000000007";

fn bank() -> Bank {
    let branch = |staff: [i32; 2]| Branch {
        city: "Oslo".to_owned(),
        staff: staff
            .map(|id| (id, format!("no. {id}")))
            .into_iter()
            .collect(),
    };
    let mut bank = Bank {
        name: "First".to_owned(),
        accounts: Table::from_iter([(Uuid::from_u128(7), Some(f64::NAN))]),
        branches: [
            ("../a".to_owned(), branch([-1, 2])),
            ("b".to_owned(), branch([2, 3])),
        ]
        .into(),
        loans: MigratingTable::new(Table::from_iter([(("ada".to_owned(), 2), 20)])),
        pages: ByteTable::new(),
    };
    bank.loans.put(&("ada".to_owned(), 1), &10);
    bank.pages.set(&[0xab], &[1, 2]);
    bank
}

fn scan(table: &str, from: Option<&str>, limit: u32) -> DataQuery {
    DataQuery {
        table: Some(table.to_owned()),
        from: from.map(str::to_owned),
        limit,
        ..DataQuery::default()
    }
}

fn get(table: &str, key: &str) -> DataQuery {
    DataQuery {
        is_exact: true,
        ..scan(table, Some(key), 1)
    }
}

fn ask(service: &impl Service, query: &DataQuery) -> Result<DataReport, String> {
    Data::of(service, Detail::Tables)?.answer(query, 200)
}

#[test]
fn tables_are_named_after_their_fields() {
    let report = ask(&bank(), &DataQuery::default()).unwrap();
    let tables = report
        .tables
        .iter()
        .map(|it| (&*it.name, &*it.key_type, &*it.row_type, it.rows));
    assert_eq!(
        Vec::from_iter(tables),
        [
            ("accounts", "Uuid", "Option<f64>", 1),
            ("branches.staff", "i32", "String", 4),
            ("loans", "(String, u8)", "u64", 2),
            ("pages", "hex", "hex", 1),
        ]
    );
    let fields = Vec::from_iter(report.fields.iter().map(|it| &*it.name));
    assert_eq!(fields, ["name", "branches"]);

    let plain = Data::of(&bank(), Detail::Everything).unwrap().plain_fields;
    let plain: serde_json::Value = serde_json::from_str(&plain.unwrap()).unwrap();
    assert_eq!(plain["name"], "First");
    assert_eq!(plain["accounts"], "table accounts");
    assert_eq!(plain["branches"]["b"]["city"], "Oslo");
}

#[test]
fn rows_have_the_forms_of_call() {
    let rows = |query| ask(&bank(), &query).unwrap().rows;
    assert_eq!(
        rows(get("accounts", ADA)),
        [format!(r#"{{"key":"{ADA}","row":"NaN"}}"#)]
    );
    assert_eq!(rows(get("pages", "ab")), [r#"{"key":"ab","row":"0102"}"#]);
    assert_eq!(rows(get("loans", r#"["ada", 3]"#)), [""; 0]);
    assert_eq!(
        rows(scan("loans", None, 9)),
        [
            r#"{"key":["ada",1],"row":10}"#,
            r#"{"key":["ada",2],"row":20}"#
        ]
    );
}

#[test]
fn the_parts_of_a_table_are_merged_and_a_page_ends_between_keys() {
    let page = ask(&bank(), &scan("branches.staff", None, 2)).unwrap();
    assert_eq!(
        page.rows,
        [
            r#"{"key":-1,"row":"no. -1","in":["../a"]}"#,
            r#"{"key":2,"row":"no. 2","in":["../a"]}"#,
            r#"{"key":2,"row":"no. 2","in":["b"]}"#,
        ]
    );
    assert_eq!(page.next.as_deref(), Some("3"));

    let query = DataQuery {
        to: Some("3".to_owned()),
        ..scan("branches.staff", Some("0"), 9)
    };
    let page = ask(&bank(), &query).unwrap();
    assert_eq!((page.rows.len(), page.next), (2, None));
}

#[test]
fn a_page_stays_within_its_bytes() {
    let query = &scan("branches.staff", None, 9);
    let bank = &bank();
    let answer = |bytes_max| {
        Data::of(bank, Detail::Tables)
            .unwrap()
            .answer(query, bytes_max)
    };
    let page = answer(100).unwrap();
    assert_eq!((page.rows.len(), page.next.as_deref()), (1, Some("2")));
    assert!(answer(10).unwrap_err().contains("use `data export`"));
}

#[test]
fn partitions_are_parts_of_one_table() {
    let banks = Parallel::new(|_| bank());
    let rows = ask(&banks, &get("pages", "ab")).unwrap().rows;
    let row = |partition| format!(r#"{{"key":"ab","row":"0102","in":[{partition}]}}"#);
    assert_eq!(rows, [row(0), row(1)]);

    let plain = Data::of(&banks, Detail::Everything).unwrap().plain_fields;
    let plain: serde_json::Value = serde_json::from_str(&plain.unwrap()).unwrap();
    assert_eq!(plain[1]["name"], "First");
}

#[test]
fn errors_name_the_choices_and_the_type_of_the_key() {
    let error = |query| ask(&bank(), &query).unwrap_err();
    assert!(error(get("acounts", ADA)).contains("the tables are `accounts`, `branches.staff`"));
    assert!(error(get("name", "1")).contains("plain field"));
    assert!(error(get("accounts", "ada")).contains("which are `Uuid`"));
}
