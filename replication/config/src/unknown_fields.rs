use strsim::levenshtein;
use toml::{Table, Value};

use super::error::Problem;
use super::schema::Section;

/// Reports the first unknown field in `file`. `top_level` tells the user where top-level keys
/// belong.
pub(super) fn check(file: &Table, schema: &[Section], top_level: &str) -> Result<(), Problem> {
    for section in schema {
        let mut known: Vec<&str> = section.field_names().collect();
        if section.name().is_empty() {
            known.extend(
                schema
                    .iter()
                    .map(Section::name)
                    .filter(|name| !name.is_empty()),
            );
        }
        known.sort_unstable();

        for (prefix, table) in tables(file, section.name()) {
            let Some(name) = table.keys().find(|name| !known.contains(&name.as_str())) else {
                continue;
            };
            let is_top_level = schema.iter().any(|root| {
                root.name().is_empty() && root.field_names().any(|field| field == name.as_str())
            });
            let hint = if is_top_level {
                Some(format!("this is a top-level key; move it {top_level}"))
            } else {
                // Break ties in favor of a completion, so that `node` suggests `nodes`, not `mode`.
                known
                    .iter()
                    .min_by_key(|key| (levenshtein(name, key), !key.starts_with(name.as_str())))
                    .filter(|key| is_likely_typo(name, key))
                    .map(|key| format!("did you mean `{key}`?"))
            };
            return Err(Problem::UnknownKey {
                key: format!("{prefix}{name}"),
                hint,
                known: known.join(", "),
            });
        }
    }
    Ok(())
}

/// Returns a section's tables, each with its key prefix. Other value types are skipped, so that the
/// parser can report them with a line number.
fn tables<'a>(file: &'a Table, section: &str) -> Vec<(String, &'a Table)> {
    let element = |(index, value): (usize, &'a Value)| {
        Some((format!("{section}[{index}]."), value.as_table()?))
    };
    match file.get(section) {
        _ if section.is_empty() => vec![(String::new(), file)],
        Some(Value::Table(table)) => vec![(format!("{section}."), table)],
        Some(Value::Array(list)) => list.iter().enumerate().filter_map(element).collect(),
        _ => Vec::new(),
    }
}

pub(super) fn is_likely_typo(name: &str, candidate: &str) -> bool {
    levenshtein(name, candidate) <= name.len().max(candidate.len()) / 2
}
