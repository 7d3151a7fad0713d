//! The TOML of a configuration, before it is checked: [`File`].

use serde::de::DeserializeOwned;
use serde::{Deserialize, Deserializer};
use toml::{Table, Value};

use crate::error::Problem;
use crate::schema::Section;
use crate::unknown_fields;

/// Name of the table that holds the configuration in an application's own file.
const SECTION: &str = "hovercraft";

/// The TOML of a configuration: a whole file, or a value that serde has read from any format.
#[derive(Deserialize)]
#[serde(transparent)]
pub(crate) struct File {
    root: Table,
    /// The text from which `root` was parsed, if it is known.
    #[serde(skip)]
    text: Option<String>,
}

/// An application's own file. Its other keys are ignored.
#[derive(Deserialize)]
struct Shared<T> {
    hovercraft: T,
}

impl File {
    pub(crate) fn parse(text: &str) -> Result<Self, Problem> {
        Ok(Self {
            root: text.parse().map_err(syntax)?,
            text: Some(text.to_owned()),
        })
    }

    /// Checks that `schema` has every key of [`table`](Self::table).
    pub(crate) fn check_keys(&self, schema: &[Section]) -> Result<(), Problem> {
        // If the table's name is misspelt, the application's own keys are unknown too, and would
        // hide that.
        if self.section().is_none()
            && let Some((name, _)) = self
                .root
                .iter()
                .find(|(name, value)| value.is_table() && unknown_fields::is_near(name, SECTION))
        {
            return Err(Problem::MisspeltSection(name.clone()));
        }
        unknown_fields::check(self.table(), schema)
    }

    /// Returns a warning for each key that is beside the `[hovercraft]` table and seems to belong
    /// in it. A file that is only half converted would otherwise lose its nodes or its durability
    /// unnoticed. It is not an error, because the application may have a key of the same name.
    pub(crate) fn misplaced_keys(&self, schema: &[Section]) -> Vec<String> {
        let Some(section) = self.section() else {
            return Vec::new();
        };

        let mut warnings = Vec::new();
        for (key, value) in &self.root {
            let is_set = section.contains_key(key)
                || (key == "data_dir" && section.contains_key("durability"));
            let alone = Table::from_iter([(key.clone(), value.clone())]);
            if is_set || unknown_fields::check(&alone, schema).is_err() {
                continue;
            }

            let remedy = match key.as_str() {
                "data_dir" => {
                    "move it into the table, or set `durability = \"memory\"` there".to_owned()
                }
                _ => format!("if it is meant for the cluster, write it as `{SECTION}.{key}`"),
            };
            warnings.push(format!(
                "`{key}` is outside the [{SECTION}] table, so the cluster ignores it; {remedy}"
            ));
        }
        warnings
    }

    /// Returns the `[hovercraft]` table if there is one, and otherwise the whole file.
    pub(crate) fn table(&self) -> &Table {
        self.section().unwrap_or(&self.root)
    }

    /// Converts [`table`](Self::table) to a `T`.
    pub(crate) fn read<T: DeserializeOwned>(&self) -> Result<T, Problem> {
        // Errors name the line only if the text is parsed again.
        let parse = |text| toml::Deserializer::parse(text).map_err(syntax);
        match (&self.text, self.section()) {
            (Some(text), Some(_)) => {
                deserialize(parse(text)?).map(|shared: Shared<T>| shared.hovercraft)
            }
            (Some(text), None) => deserialize(parse(text)?),
            (None, _) => deserialize(Value::Table(self.table().clone())),
        }
    }

    fn section(&self) -> Option<&Table> {
        self.root.get(SECTION).and_then(Value::as_table)
    }
}

/// Deserializes a `T`, with errors that name the faulty key.
fn deserialize<'de, T: DeserializeOwned>(
    from: impl Deserializer<'de, Error = toml::de::Error>,
) -> Result<T, Problem> {
    serde_path_to_error::deserialize(from).map_err(|error| Problem::Value {
        key: error.path().to_string(),
        error: Box::new(error.into_inner()),
    })
}

fn syntax(error: toml::de::Error) -> Problem {
    Problem::Syntax(Box::new(error))
}
