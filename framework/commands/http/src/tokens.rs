//! Bearer tokens, each of which stands for a client key.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::sync::Arc;

use hovercraft_config::file_watch::FileWatch;
use hovercraft_config::keys::KeySource;
use hyper::header::AUTHORIZATION;
use hyper::{HeaderMap, StatusCode};

use crate::caller::Caller;
use crate::problem::Problem;
use crate::secret::Fingerprint;

/// Minimum length of a bearer token in bytes. The server does not limit the rate of guesses, so a
/// token has to be long.
const TOKEN_LEN_MIN: usize = 16;

/// Maps the fingerprint of each bearer token to the file of the client key that the token stands
/// for.
type Table = BTreeMap<Fingerprint, Arc<Path>>;

/// The file that lists the valid HTTP bearer tokens. It is reloaded when it changes.
#[derive(Debug)]
pub(crate) struct Tokens {
    file: FileWatch,
    keys_max: usize,
    /// The valid tokens, or `None` while the file is unusable. The old tokens do not count then,
    /// because the change may have been meant to remove one.
    table: Option<Table>,
}

impl Tokens {
    /// Reads the file of tokens, and checks that each key file that it names can be loaded. It may
    /// name at most `keys_max` key files.
    pub(crate) fn load(path: &Path, keys_max: usize) -> Result<Self, String> {
        let file = FileWatch::new(path);
        let table = read(path, keys_max)?;
        for key in table.values() {
            KeySource::File(key.to_path_buf())
                .load()
                .map_err(|error| error.to_string())?;
        }
        Ok(Self {
            file,
            keys_max,
            table: Some(table),
        })
    }

    /// Returns the caller whose token is in these headers.
    pub(crate) fn authenticate(&mut self, headers: &HeaderMap) -> Result<Caller, Problem> {
        let unauthorized =
            |detail| Problem::new(StatusCode::UNAUTHORIZED, "no valid token", detail);
        let credentials = headers
            .get(AUTHORIZATION)
            .and_then(|value| value.to_str().ok()?.split_once(' '));
        let Some((_, token)) =
            credentials.filter(|(scheme, _)| scheme.eq_ignore_ascii_case("bearer"))
        else {
            return Err(unauthorized(
                "this server needs the header `Authorization: Bearer TOKEN`",
            ));
        };
        let token = Fingerprint::of(token.trim());
        let Some(table) = self.table() else {
            return Err(Problem::unavailable(
                "the server cannot read its tokens",
                "its log names the cause",
            ));
        };
        let key = table
            .get(&token)
            .ok_or_else(|| unauthorized("this server does not know the token"))?;
        Ok(Caller::with_token(token, Arc::clone(key)))
    }

    /// Whether the bearer token of `caller` is still valid, and still maps to the same key file.
    pub(crate) fn admits(&mut self, caller: &Caller) -> bool {
        let key = caller.token().and_then(|token| self.table()?.get(&token));
        key.is_some() && key == caller.key().as_ref()
    }

    /// Whether any valid bearer token maps to the key file `key`.
    pub(crate) fn names(&self, key: &Path) -> bool {
        self.table
            .iter()
            .flat_map(Table::values)
            .any(|named| **named == *key)
    }

    /// Returns a caller for each key file, in the order of their paths.
    pub(crate) fn one_caller_per_key(&mut self) -> Vec<Caller> {
        let by_key: BTreeMap<_, _> = self
            .table()
            .into_iter()
            .flatten()
            .map(|(token, key)| (key, *token))
            .collect();
        by_key
            .into_iter()
            .map(|(key, token)| Caller::with_token(token, Arc::clone(key)))
            .collect()
    }

    fn table(&mut self) -> Option<&Table> {
        if self.file.has_changed() {
            self.table = read(self.file.path(), self.keys_max)
                .inspect(|table| {
                    tracing::info!(tokens = table.len(), "the file of tokens was read again")
                })
                .inspect_err(|error| {
                    tracing::error!("no token is accepted until this is corrected: {error}")
                })
                .ok();
        } else if self.table.is_none() {
            // The cause may lie outside the file, as with the permissions of its directory.
            self.table = read(self.file.path(), self.keys_max).ok();
        }
        self.table.as_ref()
    }
}

fn read(path: &Path, keys_max: usize) -> Result<Table, String> {
    let directory = path.parent().unwrap_or(Path::new(""));
    parse(
        &hovercraft_config::trusted::read_credentials(path, true)?,
        directory,
        keys_max,
    )
    .map_err(|why| format!("{}: {why}", path.display()))
}

/// Parses `text`, in which each line has a bearer token and the path of a client's key file.
/// Relative paths start at `directory`, and at most `keys_max` different key files are allowed.
/// Error messages never quote a line, because tokens are secret.
fn parse(text: &str, directory: &Path, keys_max: usize) -> Result<Table, String> {
    let mut table = Table::new();
    for (line, number) in text.lines().map(str::trim).zip(1..) {
        if line.is_empty() || line.starts_with('#') {
            continue;
        }
        let Some((token, key)) = line.split_once(char::is_whitespace) else {
            return Err(format!(
                "line {number} has one word; write a token, a space, and the path of a key file"
            ));
        };
        if token.len() < TOKEN_LEN_MIN {
            return Err(format!(
                "the token in line {number} has fewer than {TOKEN_LEN_MIN} characters; draw one \
                 with `openssl rand -hex 16`"
            ));
        }
        if table
            .insert(
                Fingerprint::of(token),
                directory.join(key.trim_start()).into(),
            )
            .is_some()
        {
            return Err(format!(
                "the token in line {number} occurs twice; remove one of the lines"
            ));
        }
    }
    match table.values().collect::<BTreeSet<_>>().len() {
        keys if keys > keys_max => Err(format!(
            "it names {keys} key files, and this server has room for {keys_max}; raise `ulimit \
             -n`, or use several servers"
        )),
        _ => Ok(table),
    }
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
            let error = parse(&format!("{good}{line}")).unwrap_err();
            assert!(error.contains(why) && !error.contains("0123"), "{error}");
        }
    }
}
