use serde::de::DeserializeOwned;
use serde::{Deserialize, Deserializer};
use toml::{Table, Value};

use crate::error::Problem;
use crate::schema::Section;
use crate::unknown_fields;

/// The table that holds the configuration in an application's own file.
const HOVERCRAFT_TABLE: &str = "hovercraft";

/// Unvalidated TOML, parsed from a file or deserialized from any serde format.
#[derive(Deserialize)]
#[serde(transparent)]
pub(crate) struct File {
    root: Table,
    #[serde(skip)]
    text: Option<String>,
}

/// An application's own file, whose other keys are ignored.
#[derive(Deserialize)]
struct ApplicationFile<T> {
    hovercraft: T,
}

impl File {
    pub(crate) fn parse(text: &str) -> Result<Self, Problem> {
        Ok(Self {
            root: text.parse().map_err(syntax_error)?,
            text: Some(text.to_owned()),
        })
    }

    pub(crate) fn check_keys(&self, schema: &[Section]) -> Result<(), Problem> {
        // Look for a misspelled `[hovercraft]` first, or the application's own keys would be
        // reported as unknown instead.
        if self.hovercraft_table().is_none() {
            for (name, value) in &self.root {
                if value.is_table() && unknown_fields::is_likely_typo(name, HOVERCRAFT_TABLE) {
                    return Err(Problem::MisspelledSection(name.clone()));
                }
            }
        }

        let top_level = match self.hovercraft_table() {
            Some(_) => "directly below `[hovercraft]`",
            None => "above the first table",
        };
        unknown_fields::check(self.table(), schema, top_level)
    }

    /// Warns about keys that seem to belong in the `[hovercraft]` table, so that a half-converted
    /// file doesn't silently lose its nodes or durability. This can't be an error, because the
    /// application may use the same names.
    pub(crate) fn misplaced_keys(&self, schema: &[Section]) -> Vec<String> {
        let Some(section) = self.hovercraft_table() else {
            return Vec::new();
        };

        let mut warnings = Vec::new();
        for (key, value) in &self.root {
            let is_set_in_section = section.contains_key(key)
                || (key == "data_dir" && section.contains_key("durability"));
            let single_key = Table::from_iter([(key.clone(), value.clone())]);
            if is_set_in_section || unknown_fields::check(&single_key, schema, "").is_err() {
                continue;
            }

            let remedy = match key.as_str() {
                "data_dir" => {
                    "move it into the table, or set `durability = \"memory\"` there".to_owned()
                }
                _ => format!(
                    "if it is meant for the cluster, rename it to `{HOVERCRAFT_TABLE}.{key}`"
                ),
            };
            warnings.push(format!(
                "`{key}` is outside the [{HOVERCRAFT_TABLE}] table, so the cluster ignores it; \
                 {remedy}"
            ));
        }
        warnings
    }

    /// The `[hovercraft]` table, or else the whole file.
    pub(crate) fn table(&self) -> &Table {
        self.hovercraft_table().unwrap_or(&self.root)
    }

    pub(crate) fn read<T: DeserializeOwned>(&self) -> Result<T, Problem> {
        // Parse the text again to get line numbers in errors.
        let parse = |text| toml::Deserializer::parse(text).map_err(syntax_error);
        match (&self.text, self.hovercraft_table()) {
            (Some(text), Some(_)) => {
                deserialize(parse(text)?).map(|shared: ApplicationFile<T>| shared.hovercraft)
            }
            (Some(text), None) => deserialize(parse(text)?),
            (None, _) => deserialize(Value::Table(self.table().clone())),
        }
    }

    fn hovercraft_table(&self) -> Option<&Table> {
        self.root.get(HOVERCRAFT_TABLE).and_then(Value::as_table)
    }
}

fn deserialize<'de, T: DeserializeOwned>(
    from: impl Deserializer<'de, Error = toml::de::Error>,
) -> Result<T, Problem> {
    serde_path_to_error::deserialize(from).map_err(|error| Problem::Value {
        key: error.path().to_string(),
        error: Box::new(error.into_inner()),
    })
}

fn syntax_error(error: toml::de::Error) -> Problem {
    Problem::Syntax(Box::new(error))
}
