//! Every rule of protocol.md §3 to §9 has a finder: a deliberate mistake that breaks the rule and
//! is found, or a test. `rules.txt` is the table.

use std::collections::BTreeSet;
use std::path::Path;

use hovercraft_core::mutation::Mutation;

use crate::scenarios::BROKEN;
use crate::upgrade_from::ABOUT_SCHEMAS;
use crate::upgrades::ABOUT_VERSIONS;

/// A row of the table.
struct Row<'a> {
    section: &'a str,
    /// First words of the rule.
    begins: &'a str,
    finders: Vec<&'a str>,
}

fn rows(table: &str) -> Vec<Row<'_>> {
    let lines = table.lines().filter(|line| !line.starts_with('#') && !line.is_empty());
    let row = |line| {
        let [section, begins, finders] = <[&str; 3]>::try_from(str::split(line, " | ").collect::<Vec<_>>())
            .unwrap_or_else(|_| panic!("a row has three columns: {line}"));
        Row { section, begins, finders: finders.split(' ').collect() }
    };
    lines.map(row).collect()
}

/// The paragraphs and list items of protocol.md §3 to §9, each with its section.
fn rules(document: &str) -> Vec<(String, String)> {
    let (mut all, mut section, mut in_fence, mut continues) = (Vec::new(), String::new(), false, false);
    for line in document.lines() {
        let text = line.trim();
        let is_item = text.starts_with("- ") || text.split_once(". ").is_some_and(|(n, _)| n.parse::<u8>().is_ok());
        if text.starts_with("```") {
            (in_fence, continues) = (!in_fence, false);
        } else if in_fence {
        } else if let Some(title) = text.strip_prefix('#') {
            let number = title.trim_start_matches(['#', ' ']).split(' ').next().unwrap_or_default();
            let number = number.trim_end_matches('.');
            if number.starts_with(|first: char| first.is_ascii_digit()) {
                number.clone_into(&mut section);
            }
            continues = false;
        } else if text.is_empty() || text.starts_with('|') {
            continues = false;
        } else if matches!(section.split('.').next(), Some("3" | "4" | "5" | "6" | "7" | "8" | "9")) {
            if is_item || !continues {
                let begins = if is_item { text.split_once(' ').map_or("", |(_, rest)| rest) } else { text };
                all.push((section.clone(), begins.to_owned()));
            } else if let Some((_, rule)) = all.last_mut() {
                rule.push(' ');
                rule.push_str(text);
            }
            continues = true;
        }
    }
    all
}

/// Names of all functions in the repository, which include those of all tests.
fn functions(folder: &Path, all: &mut BTreeSet<String>) {
    for entry in std::fs::read_dir(folder).expect("the sources are readable").flatten() {
        let path = entry.path();
        let name = entry.file_name().to_string_lossy().into_owned();
        if path.is_dir() && name != "target" && !name.starts_with('.') {
            functions(&path, all);
        } else if name.ends_with(".rs") {
            let text = std::fs::read_to_string(&path).expect("the sources are readable");
            let names = text.split("fn ").skip(1).filter_map(|rest| rest.split(['(', '<']).next());
            all.extend(names.map(str::to_owned));
        }
    }
}

#[test]
fn every_rule_has_a_finder() {
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).parent().expect("the crate is in the repository");
    let document = std::fs::read_to_string(root.join("docs/protocol.md")).expect("the document exists");
    let rows = rows(include_str!("rules.txt"));
    let (rules, mut tests) = (rules(&document), BTreeSet::new());
    functions(root, &mut tests);
    let is_about =
        |row: &Row<'_>, (section, text): &(String, String)| row.section == section && text.starts_with(row.begins);
    let mut wrong = Vec::new();
    for rule in &rules {
        if !rows.iter().any(|row| is_about(row, rule)) {
            wrong.push(format!("§{} has a rule without a row in rules.txt: {}", rule.0, rule.1));
        }
    }
    let mut named = BTreeSet::new();
    for row in &rows {
        if !rules.iter().any(|rule| is_about(row, rule)) {
            wrong.push(format!("protocol.md §{} has no rule that begins with: {}", row.section, row.begins));
        }
        for finder in row.finders.iter().filter(|finder| **finder != "definition") {
            match finder.parse::<Mutation>() {
                Ok(mutation) => _ = named.insert(mutation),
                Err(_) if tests.contains(*finder) => {}
                Err(_) => wrong.push(format!("there is neither a mutation nor a test of the name {finder}")),
            }
        }
    }
    for mutation in Mutation::ALL {
        let in_scenario = BROKEN.iter().any(|(broken, _)| broken == mutation);
        let in_upgrade = ABOUT_SCHEMAS.iter().any(|(broken, _)| broken == mutation);
        if !(mutation.shows_in_swarm() || in_scenario || ABOUT_VERSIONS.contains(mutation) || in_upgrade) {
            wrong.push(format!("neither the swarm nor a scenario finds {mutation}"));
        }
        if !named.contains(mutation) {
            wrong.push(format!("{mutation} breaks no rule of rules.txt"));
        }
    }
    assert!(wrong.is_empty(), "{}", wrong.join("\n"));
}

#[test]
fn every_attack_in_the_table_of_attackers_names_its_tests() {
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).parent().expect("the crate is in the repository");
    let document = std::fs::read_to_string(root.join("docs/security.md")).expect("the document exists");
    let mut tests = BTreeSet::new();
    functions(root, &mut tests);
    let cells: Vec<_> = document.lines().filter_map(|line| line.strip_suffix(" |")?.rsplit("| ").next()).collect();
    assert_eq!(cells.first(), Some(&"tests"));
    for name in cells.iter().filter(|cell| **cell != "tests").flat_map(|cell| cell.split(", ")) {
        assert!(name.len() > 2 && tests.contains(name.trim_matches('`')), "there is no test '{name}'");
    }
}
