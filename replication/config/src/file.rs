//! The TOML of a configuration, before it is checked: [`File`].

use serde::Deserialize;
use serde::de::DeserializeOwned;
use toml::{Table, Value};

use crate::error::Problem;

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
        let file = Self { root: text.parse().map_err(syntax)?, text: Some(text.to_owned()) };

        // A file that is only half converted would lose its durability unnoticed.
        let is_unset = |section: &Table| !section.contains_key("data_dir") && !section.contains_key("durability");
        if file.root.contains_key("data_dir") && file.section().is_some_and(is_unset) {
            tracing::warn!(
                "`data_dir` is outside the [{SECTION}] table, so nodes ignore it and keep their data only in memory; \
                 move it into the table, or set `durability = \"memory\"` there"
            );
        }
        Ok(file)
    }

    /// Returns the `[hovercraft]` table if there is one, and otherwise the whole file.
    pub(crate) fn table(&self) -> &Table {
        self.section().unwrap_or(&self.root)
    }

    /// Converts [`table`](Self::table) to a `T`.
    pub(crate) fn read<T: DeserializeOwned>(&self) -> Result<T, Problem> {
        // Errors name the line only if the text is parsed again.
        let read = match (&self.text, self.section()) {
            (Some(text), Some(_)) => toml::from_str(text).map(|shared: Shared<T>| shared.hovercraft),
            (Some(text), None) => toml::from_str(text),
            (None, _) => self.table().clone().try_into(),
        };
        read.map_err(syntax)
    }

    fn section(&self) -> Option<&Table> {
        self.root.get(SECTION).and_then(Value::as_table)
    }
}

fn syntax(error: toml::de::Error) -> Problem {
    Problem::Syntax(Box::new(error))
}
