//! The services and extra commands of the running application.

use std::sync::{LazyLock, OnceLock};

use clap::builder::{PossibleValue, PossibleValuesParser};

use crate::any_app::AnyApp;
use crate::definition::Command;

/// Everything that distinguishes one HovercRaft application from another.
#[derive(Default)]
pub struct Catalog {
    /// Description at the top of the help.
    pub about: Option<String>,
    /// The application's version, which `--version` prints before HovercRaft's.
    pub version: Option<String>,
    /// Examples at the end of the help, as arguments and a description.
    pub examples: Vec<(String, String)>,
    /// The services. The first is the default for `--app`.
    pub apps: Vec<AnyApp>,
    /// Commands in addition to the basic ones.
    pub commands: Vec<Command>,
}

pub(crate) static CATALOG: OnceLock<Catalog> = OnceLock::new();

/// Returns the running application's catalog.
pub fn catalog() -> &'static Catalog {
    // The catalog isn't set yet when a host's parser defines the commands, or in unit tests.
    static EMPTY: LazyLock<Catalog> = LazyLock::new(Catalog::default);
    CATALOG.get().unwrap_or_else(|| &EMPTY)
}

impl Catalog {
    /// Returns the service called `name`, falling back to the first one.
    pub fn find_app(&'static self, name: &str) -> Option<&'static AnyApp> {
        self.apps
            .iter()
            .find(|app| app.name == name)
            .or(self.apps.first())
    }

    pub(crate) fn apps_named(
        &'static self,
        name: Option<&str>,
    ) -> impl Iterator<Item = &'static AnyApp> {
        self.apps
            .iter()
            .filter(move |app| name.is_none_or(|name| app.name == name))
    }

    /// Returns the default for `--app`.
    pub fn default_app(&'static self) -> Option<&'static str> {
        self.apps.first().map(|app| app.name.as_str())
    }

    /// Returns an `--app` parser that accepts these services.
    pub fn app_parser(apps: impl Iterator<Item = &'static AnyApp>) -> PossibleValuesParser {
        PossibleValuesParser::new(
            apps.map(|app| PossibleValue::new(app.name.as_str()).help(app.about.as_str())),
        )
    }
}
