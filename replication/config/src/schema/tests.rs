//! Generates the tables of `docs/reference/configuration.md`, and checks what the declarations
//! promise.

use std::path::Path;
use std::{env, fs};

use hovercraft_core::config::Mode;

use super::*;
use crate::{ClusterConfig, GatewaySection, RouterSection};

const UPDATE: &str = "HOVERCRAFT_UPDATE_DOCS";

/// Calls `visit` for each field of the file, with its section and its name in the documentation.
fn for_each_field(mut visit: impl FnMut(&Section, &Field, String)) {
    for section in ClusterConfig::schema() {
        for field in &section.fields {
            visit(
                &section,
                field,
                format!("{}.{}", section.name, field.name)
                    .trim_start_matches('.')
                    .to_owned(),
            );
        }
    }
}

/// The default configuration, with `section` if that is optional.
fn defaults(section: &Section) -> Value {
    let mut config = ClusterConfig::default();
    match section.name {
        "gateway" => config.gateway = Some(GatewaySection::default()),
        "router" => {
            (config.mode, config.router) = (Mode::Unreplicated, Some(RouterSection::default()))
        }
        _ => {}
    }
    Value::try_from(config).unwrap()
}

/// Reads the default configuration with one other value.
fn changed(
    section: &Section,
    field: &Field,
    value: Value,
) -> Result<ClusterConfig, toml::de::Error> {
    let mut file = defaults(section);
    let table = match (section.name, section.index) {
        ("", _) => &mut file,
        (name, None) => &mut file[name],
        (name, Some(index)) => &mut file[name][index],
    };
    table
        .as_table_mut()
        .unwrap()
        .insert(field.name.to_owned(), value);
    file.try_into()
}

/// Returns the names that serde accepts for a field, if the field is an enum.
fn choices(section: &Section, field: &Field) -> Option<String> {
    section.value(field, &defaults(section))?.as_str()?;
    let error = changed(section, field, "?".into()).err()?.to_string();
    let (_, expected) = error
        .lines()
        .find_map(|line| line.split_once("unknown variant `?`, expected"))?;
    Some(
        expected
            .split('`')
            .skip(1)
            .step_by(2)
            .map(|name| format!("`\"{name}\"`"))
            .collect::<Vec<_>>()
            .join(", "),
    )
}

/// Returns the table with the common fields, or with the other fields of one section.
fn table(name: &str) -> String {
    let mut table = "| key | default | values | meaning |\n|---|---|---|---|\n".to_owned();
    for_each_field(|section, field, path| {
        let home = if section.name.is_empty() {
            "top"
        } else {
            section.name
        };
        if name != if field.is_common { "common" } else { home } {
            return;
        }
        let defaults = defaults(section);
        // The nodes of an empty file have addresses, but a table `[[nodes]]` has no default ones.
        let default = section
            .value(field, &defaults)
            .filter(|value| section.index.is_none() || value.is_bool());
        let flags = default
            .filter(|value| value.is_bool())
            .map(|_| "`true`, `false`".to_owned());
        let values = field
            .range
            .clone()
            .or(flags)
            .or_else(|| choices(section, field))
            .unwrap_or_default();
        let default = default
            .map(|value| format!("`{value}`"))
            .unwrap_or_default();
        let link = field
            .link
            .map(|link| format!(" [More]({link})."))
            .unwrap_or_default();
        table += &format!(
            "| `{path}` | {default} | {values} | {}{link} |\n",
            field.help()
        )
        .replace("  ", " ");
    });
    table
}

/// The page has a comment such as `<!-- keys: limits -->` in the line before each table.
#[test]
fn the_page_of_the_configuration_is_current() {
    let mut files = Path::new(env!("CARGO_MANIFEST_DIR"))
        .ancestors()
        .map(|root| root.join("docs/reference/configuration.md"));
    let file = files
        .find(|file| file.is_file())
        .expect("the repository has docs/reference/configuration.md");
    let found = fs::read_to_string(&file).unwrap();
    let mut page = String::new();
    for line in found.lines().filter(|line| !line.starts_with('|')) {
        page += &format!("{line}\n");
        page.extend(
            line.strip_prefix("<!-- keys: ")
                .and_then(|rest| rest.strip_suffix(" -->"))
                .map(table),
        );
    }
    for_each_field(|_, _, path| {
        assert_eq!(
            page.matches(&format!("\n| `{path}` |")).count(),
            1,
            "rows of {path}"
        )
    });
    assert!(
        page.matches("`\"auto\"`, `\"").count() >= 2,
        "the page lists the choices of enums"
    );
    if env::var_os(UPDATE).is_some() {
        return fs::write(&file, page).unwrap();
    }
    assert!(
        found == page,
        "docs/reference/configuration.md is stale; run `{UPDATE}=1 cargo test -p \
         hovercraft-config` and commit the result"
    );
}

#[test]
fn the_file_has_at_most_68_fields_and_a_written_one_explains_15() {
    let text = ClusterConfig::default().to_toml();
    let mut all = 0;
    let mut common = 0;
    for_each_field(|_, field, path| {
        (all, common) = (all + 1, common + usize::from(field.is_common));
        assert!(
            !field.is_common || text.contains(field.help[0]),
            "{path}:\n{text}"
        );
    });
    assert!(
        all <= 68 && common == 15,
        "{all} fields, of which {common} are common"
    );
    assert!(
        !text.contains("tick_ms"),
        "a rare field with its default is left out:\n{text}"
    );
}

#[test]
fn each_number_is_accepted_at_its_bounds_and_refused_one_past_them() {
    let mut checked = 0;
    for_each_field(|section, field, path| {
        let Some((min, max)) = field
            .range
            .as_ref()
            .and_then(|range| range.split_once(" to "))
        else {
            return;
        };
        let [min, max] = [min, max].map(|bound| bound.parse::<i64>().unwrap());
        let error = |number: i64| {
            changed(section, field, number.into())
                .err()
                .map(|error| error.to_string())
        };
        assert_eq!((error(min), error(max)), (None, None), "{path}");
        assert!(
            error(min - 1).is_some()
                && error(max + 1).is_some_and(|error| error.contains(field.name)),
            "{path}"
        );
        checked += 1;
    });
    assert!(checked > 25, "only {checked} fields have a range");
}
