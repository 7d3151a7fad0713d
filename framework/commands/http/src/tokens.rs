use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use hovercraft_config::file_watch::FileWatch;
use hovercraft_config::keys::{KeyError, KeySource};
use hyper::header::AUTHORIZATION;
use hyper::{HeaderMap, StatusCode};

use crate::caller::Caller;
use crate::problem::Problem;
use crate::secret::Fingerprint;

/// Guesses aren't rate-limited, so tokens have to be long.
const TOKEN_LEN_MIN: usize = 16;

type Table = BTreeMap<Fingerprint, Arc<Path>>;

/// The token file, reloaded when it changes.
#[derive(Debug)]
pub(crate) struct Tokens {
    file: FileWatch,
    keys_max: usize,
    /// `None` while the file is unusable. We don't fall back to the old tokens, because the edit
    /// may have been meant to revoke one.
    current_table: Option<Table>,
}

#[derive(Debug, thiserror::Error)]
pub(crate) enum TokenFileError {
    #[error("{0}")]
    Read(hovercraft_config::trusted::CredentialsError),
    #[error("{}: {error}", path.display())]
    Parse { path: PathBuf, error: ParseError },
    #[error(transparent)]
    Key(#[from] KeyError),
}

/// Never quotes the offending line, because tokens are secret.
#[derive(Debug, thiserror::Error)]
pub(crate) enum ParseError {
    #[error("line {line} has one word; write a token, a space, and the path of a key file")]
    MissingKey { line: usize },
    #[error(
        "the token on line {line} has fewer than {TOKEN_LEN_MIN} characters; generate one with \
         `openssl rand -hex 16`"
    )]
    ShortToken { line: usize },
    #[error("the token on line {line} occurs twice; remove one of the lines")]
    DuplicateToken { line: usize },
    #[error(
        "it names {keys} key files, but this server supports only {keys_max}; raise `ulimit -n`, \
         or use several servers"
    )]
    TooManyKeys { keys: usize, keys_max: usize },
}

impl Tokens {
    /// Reads the token file, and checks that every key file in it can be loaded.
    pub(crate) fn load(path: &Path, keys_max: usize) -> Result<Self, TokenFileError> {
        let file = FileWatch::new(path);
        let table = read_token_file(path, keys_max)?;
        for key in table.values() {
            KeySource::File(key.to_path_buf()).load()?;
        }

        Ok(Self {
            file,
            keys_max,
            current_table: Some(table),
        })
    }

    pub(crate) fn authenticate(&mut self, headers: &HeaderMap) -> Result<Caller, Problem> {
        let unauthorized =
            |detail| Problem::new(StatusCode::UNAUTHORIZED, "no valid token", detail);
        let token = headers
            .get(AUTHORIZATION)
            .and_then(|value| value.to_str().ok()?.split_once(' '))
            .filter(|(scheme, _)| scheme.eq_ignore_ascii_case("bearer"))
            .map(|(_, token)| token);
        let Some(token) = token else {
            return Err(unauthorized(
                "this server requires the header `Authorization: Bearer TOKEN`",
            ));
        };

        let fingerprint = Fingerprint::of(token.trim());
        let Some(table) = self.current_table() else {
            return Err(Problem::unavailable(
                "the server cannot read its tokens",
                "see the server's log for the cause",
            ));
        };

        let key = table
            .get(&fingerprint)
            .ok_or_else(|| unauthorized("this server does not know the token"))?;
        Ok(Caller::with_token(fingerprint, Arc::clone(key)))
    }

    /// Whether `caller`'s token is still valid and still maps to the same key file.
    pub(crate) fn is_token_valid(&mut self, caller: &Caller) -> bool {
        let key = caller
            .token()
            .and_then(|token| self.current_table()?.get(&token));
        key.is_some() && key == caller.key().as_ref()
    }

    pub(crate) fn uses_key(&self, key: &Path) -> bool {
        self.current_table
            .iter()
            .flat_map(Table::values)
            .any(|used| **used == *key)
    }

    /// Returns one caller per key file, ordered by path.
    pub(crate) fn one_caller_per_key(&mut self) -> Vec<Caller> {
        let by_key: BTreeMap<_, _> = self
            .current_table()
            .into_iter()
            .flatten()
            .map(|(token, key)| (key, *token))
            .collect();
        by_key
            .into_iter()
            .map(|(key, token)| Caller::with_token(token, Arc::clone(key)))
            .collect()
    }

    /// Returns the current tokens, reloading the file if it has changed.
    fn current_table(&mut self) -> Option<&Table> {
        if self.file.has_changed() {
            self.current_table = match read_token_file(self.file.path(), self.keys_max) {
                Ok(table) => {
                    tracing::info!(tokens = table.len(), "reloaded the token file");
                    Some(table)
                }
                Err(error) => {
                    tracing::error!("no token is accepted until this is corrected: {error}");
                    None
                }
            };
        } else if self.current_table.is_none() {
            // Retry anyway: the problem may lie outside the file, such as in its directory's
            // permissions.
            self.current_table = read_token_file(self.file.path(), self.keys_max).ok();
        }
        self.current_table.as_ref()
    }
}

fn read_token_file(path: &Path, keys_max: usize) -> Result<Table, TokenFileError> {
    let text =
        hovercraft_config::trusted::read_credentials(path, true).map_err(TokenFileError::Read)?;
    let directory = path.parent().unwrap_or(Path::new(""));
    parse(&text, directory, keys_max).map_err(|error| TokenFileError::Parse {
        path: path.to_owned(),
        error,
    })
}

/// Parses lines of the form `TOKEN KEY_FILE`, resolving relative paths against `directory`.
fn parse(text: &str, directory: &Path, keys_max: usize) -> Result<Table, ParseError> {
    let mut table = Table::new();
    for (entry, line) in text.lines().map(str::trim).zip(1..) {
        if entry.is_empty() || entry.starts_with('#') {
            continue;
        }

        let Some((token, key)) = entry.split_once(char::is_whitespace) else {
            return Err(ParseError::MissingKey { line });
        };
        if token.len() < TOKEN_LEN_MIN {
            return Err(ParseError::ShortToken { line });
        }

        let key = directory.join(key.trim_start());
        if table.insert(Fingerprint::of(token), key.into()).is_some() {
            return Err(ParseError::DuplicateToken { line });
        }
    }

    let keys = table.values().collect::<BTreeSet<_>>().len();
    if keys > keys_max {
        return Err(ParseError::TooManyKeys { keys, keys_max });
    }
    Ok(table)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_line_has_a_long_token_and_a_key_file() {
        let parse = |text: &str| parse(text, Path::new("/etc/keys"), 2);
        let good = "# The shop\n0123456789abcdef  shop \
                    key\n\n0123456789abcdeg\t/b.key\n0123456789abcdeh /b.key\n";
        let table = parse(good).unwrap();
        assert_eq!(
            *table[&Fingerprint::of("0123456789abcdef")],
            *Path::new("/etc/keys/shop key")
        );
        assert_eq!(
            *table[&Fingerprint::of("0123456789abcdeg")],
            *Path::new("/b.key")
        );

        for (line, why) in [
            ("0123456789abcdei", "line 6 has one word"),
            ("0123456789abcde /b.key", "fewer than 16"),
            ("0123456789abcdef /b.key", "occurs twice"),
            ("0123456789abcdei c.key", "names 3 key files"),
        ] {
            let error = parse(&format!("{good}{line}")).unwrap_err().to_string();
            assert!(error.contains(why) && !error.contains("0123"), "{error}");
        }
    }
}
