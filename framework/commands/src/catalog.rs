//! The services and additional commands of the program of this process: [`Catalog`].

use std::sync::{LazyLock, OnceLock};

use clap::builder::{PossibleValue, PossibleValuesParser};

use crate::any_app::AnyApp;
use crate::definition::Command;

/// The parts in which programs built on HovercRaft differ: help texts, version, services and
/// additional commands.
#[derive(Default)]
pub struct Catalog {
    /// Description at the top of the help.
    pub about: Option<String>,
    /// Version of the program. `--version` prints it before that of HovercRaft.
    pub version: Option<String>,
    /// Examples at the end of the help: the arguments, and what they do.
    pub examples: Vec<(String, String)>,
    /// The services. Commands use the first one unless `--app` names another.
    pub apps: Vec<AnyApp>,
    /// The commands that the program has beside the basic ones.
    pub commands: Vec<Command>,
}

/// The services and additional commands that this program offers. It is set once, when the program
/// starts.
pub(crate) static CATALOG: OnceLock<Catalog> = OnceLock::new();

/// Returns the services and additional commands that the running program offers.
pub fn catalog() -> &'static Catalog {
    // A host's parser defines the commands before the program starts, and unit tests have none.
    static EMPTY: LazyLock<Catalog> = LazyLock::new(Catalog::default);
    CATALOG.get().unwrap_or_else(|| &EMPTY)
}

impl Catalog {
    /// Returns the service called `name`, or the program's first service if no service has that
    /// name. Returns `None` only if the program has no services.
    pub fn find_app(&'static self, name: &str) -> Option<&'static AnyApp> {
        self.apps
            .iter()
            .find(|app| app.name == name)
            .or(self.apps.first())
    }

    /// Returns the service called `name`, or all services if `name` is `None`.
    pub(crate) fn apps_named(
        &'static self,
        name: Option<&str>,
    ) -> impl Iterator<Item = &'static AnyApp> {
        self.apps
            .iter()
            .filter(move |app| name.is_none_or(|name| app.name == name))
    }

    /// Name of the service that is used without `--app`.
    pub fn default_app(&'static self) -> Option<&'static str> {
        self.apps.first().map(|app| app.name.as_str())
    }

    /// Parser of `--app` for these services.
    pub fn names(apps: impl Iterator<Item = &'static AnyApp>) -> PossibleValuesParser {
        PossibleValuesParser::new(
            apps.map(|app| PossibleValue::new(app.name.as_str()).help(app.about.as_str())),
        )
    }
}
