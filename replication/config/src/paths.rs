//! Recognizes paths that were meant to be expanded, such as `~/data` or `$HOME/data`.
//!
//! Nothing expands them in a configuration file, in quotes, or after `--option=`. Taken literally,
//! they create a directory called `~` below the working directory, which the next start may not
//! find, and which tempts its owner to run `rm -rf ~`. We don't expand them either, because the
//! users that share a configuration have different home directories and variables.

use std::fmt;
use std::path::{Path, PathBuf};

/// A path that probably doesn't mean what it literally says.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct AmbiguousPath {
    path: PathBuf,
    cause: Cause,
    /// The part of the path whose existence shows that it's meant literally.
    evidence: PathBuf,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Cause {
    Empty,
    Tilde,
    Url,
    Variable,
}

impl AmbiguousPath {
    /// Examines the text of `path`, without accessing the file system.
    pub fn of(path: &Path) -> Option<Self> {
        let text = path.to_string_lossy();
        let is_url = text
            .split_once("://")
            .is_some_and(|(scheme, _)| !scheme.contains('/'));
        let mut evidence = path;

        let cause = if text.is_empty() {
            Cause::Empty
        } else if text.starts_with('~') {
            Cause::Tilde
        } else if is_url {
            Cause::Url
        } else {
            let variable = path.ancestors().find(|part| ends_in_variable(part))?;
            // A directory deeper in the path may really have such a name. One at the start is more
            // likely left over from the same mistake, so it doesn't vouch for new files.
            if variable.components().count() > 1 {
                evidence = variable;
            }
            Cause::Variable
        };
        Some(Self {
            path: path.to_owned(),
            cause,
            evidence: evidence.to_owned(),
        })
    }

    /// Whether the path exists as written. It must then be accepted, because it may hold data.
    pub fn exists(&self) -> bool {
        self.evidence.symlink_metadata().is_ok()
    }

    /// Returns a warning with the full path to write instead, for a path that
    /// [exists](Self::exists) only relative to the working directory.
    pub(crate) fn warning(&self) -> Option<String> {
        let full = std::path::absolute(&self.path).ok()?;
        (self.path.is_relative() && self.exists()).then(|| {
            format!(
                "`{}` is not expanded, and refers to {}; write that path instead",
                self.path.display(),
                full.display()
            )
        })
    }
}

fn ends_in_variable(path: &Path) -> bool {
    let name = path.file_name().unwrap_or_default().to_string_lossy();
    let starts_variable = |c: char| c.is_ascii_alphabetic() || "_{(".contains(c);
    name.split('$')
        .skip(1)
        .any(|rest| rest.starts_with(starts_variable))
}

impl fmt::Display for AmbiguousPath {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let cause = match self.cause {
            Cause::Empty => return f.write_str("the path is empty; write a full path, or omit it"),
            Cause::Tilde => "starts with `~`, which is not expanded here",
            Cause::Url => "is a URL, but only local paths work here",
            Cause::Variable => "contains a `$` variable, which is not expanded here",
        };
        write!(
            f,
            "`{}` {cause}; write the full path instead. If files were stored under this literal \
             name before, write the full path that they have now",
            self.path.display()
        )
    }
}

impl std::error::Error for AmbiguousPath {}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_paths_that_look_unexpanded_are_ambiguous() {
        for (path, cause) in [
            ("", Some(Cause::Empty)),
            ("~", Some(Cause::Tilde)),
            ("~/data", Some(Cause::Tilde)),
            ("~ada/data", Some(Cause::Tilde)),
            ("s3://bucket/data", Some(Cause::Url)),
            ("$HOME/data", Some(Cause::Variable)),
            ("/srv/${USER}/data", Some(Cause::Variable)),
            ("backup-$(date +%F)", Some(Cause::Variable)),
            ("./~/data", None),
            ("/srv/data~", None),
            ("/mnt/c$/5$", None),
            ("backup-2026-01-05T10:00", None),
        ] {
            let found = AmbiguousPath::of(Path::new(path));
            assert_eq!(found.map(|found| found.cause), cause, "{path}");
        }
    }

    #[test]
    fn an_existing_directory_may_have_a_dollar_in_its_name() {
        let directory = std::env::temp_dir().join(format!("hovercraft-{}$a", std::process::id()));
        let exists = |name| AmbiguousPath::of(&directory.join(name)).unwrap().exists();
        assert!(!exists("data"));

        std::fs::create_dir(&directory).unwrap();
        assert!(exists("data") && !exists("$USER/data"));
        std::fs::remove_dir(&directory).unwrap();
    }
}
