//! [`Users`]: the names and passwords for `AUTH`.

use std::io;
use std::path::{Path, PathBuf};
use std::time::Duration;

use hovercraft_runtime::keys::{KeySource, KeyWatch};
use hovercraft_runtime::trusted;
use r2p2::Instant;
use r2p2_seal::{Secret, is_equal};

/// Least time between two looks at the key file of a user.
const KEY_LOOK_EVERY: Duration = Duration::from_millis(100);

/// Returns the password for `AUTH` that belongs to a key file. It reveals nothing about the key.
///
/// # Errors
/// The file cannot be read.
pub fn password(key_file: &Path) -> io::Result<String> {
    let explain = |error| io::Error::other(format!("cannot read the key file {}: {error}", key_file.display()));
    let text = trusted::read_to_string(key_file).map_err(explain)?;
    let tag = Secret::new([0; Secret::LEN]).tag(&[b"redis password", text.as_bytes()]);
    Ok(tag[..16].iter().map(|byte| format!("{byte:02x}")).collect())
}

/// The password of a user, which follows the user's key file.
#[derive(Debug)]
struct Password {
    text: String,
    file: PathBuf,
    watch: Option<KeyWatch>,
    next_look: Instant,
}

impl Password {
    fn read(file: &Path) -> io::Result<Self> {
        let watch = KeyWatch::load(&KeySource::File(file.into())).map_err(io::Error::other)?.map(|(watch, _)| watch);
        Ok(Self { text: password(file)?, file: file.into(), watch, next_look: Instant::ZERO })
    }

    fn follow(&mut self, now: Instant) {
        if now >= self.next_look {
            self.next_look = now + KEY_LOOK_EVERY;
            if self.watch.as_mut().and_then(|watch| watch.replaced(|keys| keys.client(None))).is_some()
                && let Ok(text) = password(&self.file)
            {
                self.text = text;
            }
        }
    }
}

/// The users of a front end. Other parts refer to a user by its position.
///
/// Either each user has a password, or the only user is `default` and needs none.
#[derive(Debug)]
pub(super) struct Users(Vec<(String, Option<Password>)>);

impl Users {
    /// Derives the password of each name from its key file.
    pub(super) fn read(users: &[(String, PathBuf)]) -> io::Result<Self> {
        if users.is_empty() {
            return Ok(Self(vec![("default".to_owned(), None)]));
        }
        let read = |(name, file): &(String, PathBuf)| Ok((name.clone(), Some(Password::read(file)?)));
        users.iter().map(read).collect::<io::Result<_>>().map(Self)
    }

    /// The name of each user, and its key file if it has one.
    pub(super) fn key_files(&self) -> impl Iterator<Item = (&str, Option<&Path>)> {
        self.0.iter().map(|(name, password)| (name.as_str(), password.as_ref().map(|it| it.file.as_path())))
    }

    /// The user of a new connection. `None` if clients need `AUTH`.
    pub(super) fn initial(&self) -> Option<usize> {
        self.0[0].1.is_none().then_some(0)
    }

    /// The name of a user; empty for a connection that has not authenticated.
    pub(super) fn name(&self, user: Option<usize>) -> &str {
        user.map_or("", |user| &self.0[user].0)
    }

    /// Returns the user that has this name and password.
    pub(super) fn authenticate(&self, name: &[u8], password: &[u8]) -> Option<usize> {
        let matches = |own: &Password| is_equal(own.text.as_bytes(), password);
        self.0.iter().position(|(user, own)| user.as_bytes() == name && own.as_ref().is_none_or(matches))
    }

    /// Adopts the passwords of key files that were replaced.
    pub(super) fn follow_key_files(&mut self, now: Instant) {
        self.0.iter_mut().filter_map(|(_, password)| password.as_mut()).for_each(|password| password.follow(now));
    }

    /// Panics if a user without a password stands beside another user.
    pub(super) fn check(&self) {
        assert!(self.0.len() == 1 || self.0.iter().all(|(_, password)| password.is_some()));
    }
}

#[cfg(test)]
pub(super) mod tests {
    use super::*;

    /// Returns users whose password is their name in upper case.
    pub(in crate::front_end) fn users(names: &[&str]) -> Users {
        let password = |name: &str| Password {
            text: name.to_uppercase(),
            file: name.into(),
            watch: None,
            next_look: Instant::ZERO,
        };
        Users(names.iter().map(|&name| (name.to_owned(), Some(password(name)))).collect())
    }

    #[test]
    fn without_key_files_the_default_user_needs_no_password() {
        let users = Users::read(&[]).unwrap();
        users.check();
        assert_eq!(users.name(users.initial()), "default");
        assert_eq!([&b"default"[..], b"other"].map(|name| users.authenticate(name, b"any")), [Some(0), None]);
    }

    #[test]
    fn a_password_admits_only_its_own_user() {
        let users = users(&["shop", "reports"]);
        users.check();
        assert_eq!(users.initial(), None);
        assert_eq!(users.authenticate(b"reports", b"REPORTS"), Some(1));
        assert_eq!(users.authenticate(b"shop", b"REPORTS"), None);
        assert_eq!(users.authenticate(b"default", b""), None);
    }
}
