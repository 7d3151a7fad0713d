//! Checks the schema, and generates the tables in `docs/reference/configuration.md`.

use std::path::Path;
use std::{env, fs};

use hovercraft_core::config::Mode;

use super::*;
use crate::{ClusterConfig, GatewaySection, RouterSection};

const UPDATE: &str = "HOVERCRAFT_UPDATE_DOCS";

/// Visits every field, with its section and its dotted path.
fn for_each_field(mut visit: impl FnMut(&Section, &Field, String)) {
    for section in ClusterConfig::schema() {
        for field in &section.fields {
            let path = format!("{}.{}", section.name, field.name);
            visit(&section, field, path.trim_start_matches('.').to_owned());
        }
    }
}

/// The default configuration, including `section` even if it's optional.
fn defaults(section: &Section) -> Value {
    let mut config = ClusterConfig::default();
    match section.name {
        "gateway" => config.gateway = Some(GatewaySection::default()),
        "router" => {
            config.mode = Mode::Unreplicated;
            config.router = Some(RouterSection::default());
        }
        _ => {}
    }
    Value::try_from(config).unwrap()
}

/// Deserializes the default configuration with one value overridden.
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

/// Lists the variants of an enum field.
fn choices(section: &Section, field: &Field) -> Option<String> {
    section.value(field, &defaults(section))?.as_str()?;
    let error = changed(section, field, "?".into()).err()?.to_string();
    let (_, expected) = error
        .lines()
        .find_map(|line| line.split_once("unknown variant `?`, expected"))?;
    let names = expected.split('`').skip(1).step_by(2);
    let quoted: Vec<_> = names.map(|name| format!("`\"{name}\"`")).collect();
    Some(quoted.join(", "))
}

/// Renders the table of common fields, or of one section's remaining fields.
fn table(name: &str) -> String {
    let mut table = "| Key | Default | Values | Description |\n|---|---|---|---|\n".to_owned();
    for_each_field(|section, field, path| {
        let home = match section.name {
            _ if field.is_common => "common",
            "" => "top",
            section => section,
        };
        if name != home {
            return;
        }
        let defaults = defaults(section);
        // An empty file has default nodes, but a `[[nodes]]` table has no default addresses.
        let default = section
            .value(field, &defaults)
            .filter(|value| section.index.is_none() || value.is_bool());
        let values = match default {
            _ if field.range.is_some() => field.range.clone(),
            Some(Value::Boolean(_)) => Some("`true`, `false`".to_owned()),
            _ => choices(section, field),
        };
        let values = values.unwrap_or_default();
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

/// Each table is preceded by a marker such as `<!-- keys: limits -->`.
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
        fs::write(&file, page).unwrap();
        return;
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
        all += 1;
        if field.is_common {
            common += 1;
        }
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
