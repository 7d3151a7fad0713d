//! Detection of unknown keys.

use std::net::Ipv4Addr;

use r2p2::Address;
use toml::{Table, Value};

use super::cluster::ClusterConfig;
use super::error::ConfigError;
use super::forwarders::{GatewaySection, RouterSection};
use super::sections::{AggregatorSection, LimitsSection};

/// Returns an error for the first key of `table` that no configuration has.
pub(super) fn check(table: &Table) -> Result<(), ConfigError> {
    let has = |key: &str| match key.split_once('.') {
        None => table.contains_key(key),
        Some((section, key)) => match table.get(section) {
            Some(Value::Array(nodes)) => nodes.iter().any(|node| node.get(key).is_some()),
            section => section.is_some_and(|section| section.get(key).is_some()),
        },
    };
    let removed: Vec<String> = REMOVED.split_whitespace().filter(|key| has(key)).map(str::to_owned).collect();
    if !removed.is_empty() {
        return Err(ConfigError::RemovedKeys(removed));
    }
    check_table(table, &complete(), "")
}

/// The keys that only earlier versions had. `snapshots` was a whole section.
const REMOVED: &str = "
    early_commit seed snapshots nodes.incarnation client.outstanding_max faults.seed
    limits.window_entries_max limits.window_bytes_max limits.batch_entries_max limits.in_step_entries_max
    limits.unordered_count_max limits.snapshot_entries limits.send_buffer
    timing.append_retry_min_us timing.append_retry_max_ms timing.hint_after_ms timing.multicast_check_ms
    timing.order_age_max_ms timing.applied_report_us timing.think_time_us
    aggregator.forward_after_us aggregator.deadline_min_us aggregator.arm_retry_min_ms aggregator.arm_retry_max_ms
    gateway.credit_deadline_ms gateway.remember_ms gateway.remembered_max
    router.waiting_max router.waiting_age_max_ms router.credit_deadline_ms router.worker_timeout_ms";

const EXAMPLE: Address = Address::v4(Ipv4Addr::LOCALHOST, 1);

/// Returns a configuration that contains every valid key.
fn complete() -> Table {
    let mut config = ClusterConfig {
        key_file: Some("somewhere".into()),
        runtime_dir: Some("somewhere".into()),
        data_dir: Some("somewhere".into()),
        workers: Some(1),
        initial_nodes: Some(1),
        limits: LimitsSection { packet_max: Some(1), ..LimitsSection::default() },
        aggregator: AggregatorSection { listen: Some(EXAMPLE), metrics: Some(EXAMPLE), ..AggregatorSection::default() },
        gateway: Some(GatewaySection {
            listen: Some(EXAMPLE),
            metrics: Some(EXAMPLE),
            delay_target_us: Some(1),
            ..GatewaySection::default()
        }),
        router: Some(RouterSection {
            listen: Some(EXAMPLE),
            metrics: Some(EXAMPLE),
            servers: vec![EXAMPLE],
            ..RouterSection::default()
        }),
        ..ClusterConfig::default()
    };
    for entry in &mut config.nodes {
        (entry.join, entry.learner, entry.metrics) = (true, true, Some(EXAMPLE));
        entry.listen = Some(EXAMPLE);
    }
    let mut table = Table::try_from(config).expect("every configuration can be written as a TOML table");
    // This key is read, but written as `requests` and `peers`.
    if let Value::Table(node) = &mut table["nodes"][0] {
        node.insert("advertise".to_owned(), EXAMPLE.to_string().into());
    }
    table
}

fn check_table(found: &Table, known: &Table, path: &str) -> Result<(), ConfigError> {
    for (key, value) in found {
        let full = format!("{path}{key}");
        let Some(example) = known.get(key) else {
            let nearest = known.keys().min_by_key(|candidate| distance(key, candidate));
            return Err(ConfigError::UnknownKey {
                key: full,
                nearest: nearest.filter(|candidate| is_near(key, candidate)).cloned(),
                known: known.keys().map(String::as_str).collect::<Vec<_>>().join(", "),
            });
        };
        match (value, example) {
            (Value::Table(found), Value::Table(known)) => check_table(found, known, &format!("{full}."))?,
            (Value::Array(found), Value::Array(known)) => {
                let Some(Value::Table(known)) = known.first() else { continue };
                for (index, element) in found.iter().enumerate() {
                    if let Value::Table(found) = element {
                        check_table(found, known, &format!("{full}[{index}]."))?;
                    }
                }
            }
            // Parsing the values reports a wrong type, with its line.
            _ => {}
        }
    }
    Ok(())
}

/// Whether `key` is probably a misspelling of `candidate`.
fn is_near(key: &str, candidate: &str) -> bool {
    distance(key, candidate) <= key.len().max(candidate.len()) / 2
}

/// Levenshtein distance: the number of letters to add, remove or replace to get from one string to
/// the other.
fn distance(from: &str, to: &str) -> usize {
    let to: Vec<char> = to.chars().collect();
    let mut row: Vec<usize> = (0..=to.len()).collect();
    for (i, from) in from.chars().enumerate() {
        let mut diagonal = row[0];
        row[0] = i + 1;
        for (j, to) in to.iter().enumerate() {
            let replaced = diagonal + usize::from(from != *to);
            diagonal = row[j + 1];
            row[j + 1] = replaced.min(row[j] + 1).min(diagonal + 1);
        }
    }
    row[to.len()]
}

#[cfg(test)]
mod tests {
    use std::collections::{BTreeMap, BTreeSet};
    use std::fs;
    use std::path::Path;

    use hovercraft_core::config::Mode;

    use super::*;

    #[test]
    fn distances() {
        for (from, to, expected) in [
            ("", "", 0),
            ("abc", "abc", 0),
            ("", "abc", 3),
            ("abc", "", 3),
            ("fanout", "fan_out", 1),
            ("kitten", "sitting", 3),
        ] {
            assert_eq!(distance(from, to), expected, "{from} {to}");
        }
    }

    #[test]
    fn a_configuration_with_all_keys_is_accepted() {
        check(&complete()).unwrap();
    }

    #[test]
    fn the_documentation_lists_every_key_and_no_other() {
        let rows = documentation();
        let listed: BTreeSet<_> = rows.iter().map(|row| row.key.clone()).collect();
        let known: BTreeSet<_> = flattened(&complete(), "").into_keys().collect();
        let missing: Vec<_> = known.difference(&listed).collect();
        let unknown: Vec<_> = listed.difference(&known).collect();
        assert!(missing.is_empty() && unknown.is_empty(), "missing: {missing:?}, unknown: {unknown:?}");
        assert_eq!(listed.len(), rows.len(), "a key is listed twice");
    }

    #[test]
    fn the_documentation_states_the_defaults() {
        let config = ClusterConfig {
            gateway: Some(GatewaySection::default()),
            router: Some(RouterSection::default()),
            ..ClusterConfig::default()
        };
        let defaults = flattened(&Table::try_from(config).expect("defaults can be written as TOML"), "");
        for Row { key, default, .. } in documentation() {
            let listed = (!default.is_empty()).then(|| {
                let line: Table = format!("value = {default}").parse().unwrap_or_else(|_| panic!("{key}: {default}"));
                line["value"].clone()
            });
            // `false` and an empty list are left out when a configuration is written.
            let left_out = [Value::Boolean(false), Value::Array(Vec::new())];
            let listed = listed.filter(|value| defaults.contains_key(&key) || !left_out.contains(value));
            assert_eq!(listed.as_ref(), defaults.get(&key), "default of {key}");
        }
    }

    #[test]
    fn the_documentation_states_the_bounds_of_numbers() {
        let is_accepted =
            |key: &str, number: i64| changed(key, Value::Integer(number)).is_ok_and(|config| config.validate().is_ok());
        let mut checked = 0;
        for Row { key, values, .. } in documentation() {
            let Some((min, max)) = values.split_once(" to ") else { continue };
            let [min, max] = [min, max].map(|bound| bound.parse::<i64>().expect("bounds are numbers"));
            assert!(is_accepted(&key, min), "{key} = {min}");
            assert!(!is_accepted(&key, min - 1), "{key} = {min} - 1");
            assert!(is_accepted(&key, max), "{key} = {max}");
            // TOML has no number beyond i64::MAX.
            assert!(!max.checked_add(1).is_some_and(|above| is_accepted(&key, above)), "{key} = {max} + 1");
            checked += 1;
        }
        assert!(checked > 28, "only {checked} keys have bounds");
    }

    #[test]
    fn the_documentation_lists_every_choice() {
        let mut checked = 0;
        for Row { key, values, .. } in documentation() {
            if !values.contains('"') {
                continue;
            }
            let error = changed(&key, Value::String("?".to_owned())).expect_err("no choice has this name").to_string();
            // The second line names the key.
            let expected = error.lines().next().and_then(|line| line.split_once("expected"));
            let (_, expected) = expected.expect("the error lists the choices");
            assert_eq!(quoted(&values), quoted(expected), "choices of {key}");
            checked += 1;
        }
        assert!(checked > 4, "only {checked} keys have choices");
    }

    /// The text between backticks, without quotation marks.
    fn quoted(text: &str) -> BTreeSet<&str> {
        text.split('`').skip(1).step_by(2).map(|word| word.trim_matches('"')).collect()
    }

    /// A row of a table in docs/configuration.md.
    struct Row {
        key: String,
        /// TOML, or nothing.
        default: String,
        values: String,
    }

    fn documentation() -> Vec<Row> {
        let file = Path::new(env!("CARGO_MANIFEST_DIR"))
            .ancestors()
            .map(|directory| directory.join("docs/configuration.md"))
            .find(|file| file.is_file())
            .expect("the repository has docs/configuration.md");
        let text = fs::read_to_string(file).expect("the documentation is readable text");
        let rows = text.lines().filter(|line| line.starts_with("| `"));
        let rows = rows.map(|line| {
            let mut cells = line.split('|').skip(1).map(str::trim);
            let mut next = || cells.next().expect("a row has the cells key, default, values and meaning");
            let [key, default] = [next(), next()].map(|cell| cell.trim_matches('`').to_owned());
            Row { key, default, values: next().to_owned() }
        });
        rows.collect()
    }

    /// The values of a configuration by their full keys; of the nodes, those of the first.
    fn flattened(table: &Table, path: &str) -> BTreeMap<String, Value> {
        let mut all = BTreeMap::new();
        for (key, value) in table {
            let key = format!("{path}{key}");
            match (value, value.get(0)) {
                (Value::Table(section), _) | (_, Some(Value::Table(section))) => {
                    all.extend(flattened(section, &format!("{key}.")));
                }
                _ => _ = all.insert(key, value.clone()),
            }
        }
        all
    }

    /// The default configuration with one other value.
    fn changed(key: &str, value: Value) -> Result<ClusterConfig, toml::de::Error> {
        let mut config = ClusterConfig::default();
        if key.starts_with("gateway.") {
            config.gateway = Some(GatewaySection::default());
        } else if key.starts_with("router.") {
            config.mode = Mode::Unreplicated;
            config.router = Some(RouterSection::default());
        }
        let mut table = Table::try_from(config).expect("defaults can be written as TOML");
        let (section, key) = key.split_once('.').unwrap_or(("", key));
        let section = match section {
            "" => &mut table,
            "nodes" => table["nodes"][0].as_table_mut().expect("a node is a table"),
            _ => table[section].as_table_mut().expect("a section is a table"),
        };
        section.insert(key.to_owned(), value);
        table.try_into()
    }
}
