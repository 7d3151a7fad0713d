//! [`Users`]: the names and passwords for `AUTH`.

use std::io;
use std::path::{Path, PathBuf};
use std::time::Duration;

use hovercraft::Instant;
use hovercraft_config::file_watch::FileWatch;
use hovercraft_config::keys::{KeySource, KeyWatch};
use hovercraft_config::trusted;
use r2p2_seal::{Secret, is_equal};

/// Minimum time between two checks for changes in the file that a password comes from.
const KEY_LOOK_EVERY: Duration = Duration::from_millis(100);

/// Returns the password for `AUTH` that belongs to a key file. It reveals nothing about the key.
///
/// # Errors
/// The file cannot be read.
pub fn password(key_file: &Path) -> io::Result<String> {
    let explain = |error| {
        io::Error::other(format!(
            "cannot read the key file {}: {error}",
            key_file.display()
        ))
    };
    let text = trusted::read_to_string(key_file).map_err(explain)?;
    let tag = Secret::new([0; Secret::LEN]).tag(&[b"redis password", text.as_bytes()]);
    Ok(tag[..16].iter().map(|byte| format!("{byte:02x}")).collect())
}

/// A password that is reloaded when its source file changes.
#[derive(Debug)]
struct Password {
    text: String,
    source: Source,
    next_look: Instant,
}

#[derive(Debug)]
enum Source {
    /// The password is derived from this key file.
    Key(PathBuf, Option<KeyWatch>),
    /// The operator has chosen the password, which is the first line of a file.
    Chosen(FileWatch),
}

impl Password {
    fn of_key(file: &Path) -> io::Result<Self> {
        let watch = KeyWatch::load(&KeySource::File(file.into()))
            .map_err(io::Error::other)?
            .map(|(watch, _)| watch);
        Ok(Self {
            text: password(file)?,
            source: Source::Key(file.into(), watch),
            next_look: Instant::ZERO,
        })
    }

    fn chosen(file: &Path) -> io::Result<Self> {
        let source = Source::Chosen(FileWatch::new(file));
        Ok(Self {
            text: read_password(file)?,
            source,
            next_look: Instant::ZERO,
        })
    }

    fn follow(&mut self, now: Instant) {
        if now < self.next_look {
            return;
        }
        self.next_look = now + KEY_LOOK_EVERY;
        let read = match &mut self.source {
            Source::Key(file, watch) => watch
                .as_mut()
                .and_then(|watch| watch.replaced(|keys| keys.client(None)))
                .map(|_| password(file)),
            Source::Chosen(watch) => watch.has_changed().then(|| read_password(watch.path())),
        };
        match read {
            Some(Ok(text)) => self.text = text,
            Some(Err(error)) => tracing::warn!("the old password stays in force: {error}"),
            None => {}
        }
    }

    fn matches(&self, text: &[u8]) -> bool {
        // The tags have one length, so the time does not reveal that of the password.
        let tag = |text| Secret::new([0; Secret::LEN]).tag(&[text]);
        is_equal(&tag(self.text.as_bytes()), &tag(text))
    }
}

/// Reads a password from the first line of a file.
///
/// # Errors
/// If the file cannot be read, other users can access it, or its first line is empty.
pub fn read_password(file: &Path) -> io::Result<String> {
    let text = trusted::read_credentials(file, true).map_err(io::Error::other)?;
    let line = text
        .lines()
        .next()
        .filter(|line| !line.is_empty())
        .map(str::to_owned);
    line.ok_or_else(|| {
        io::Error::other(format!(
            "{} is empty; write the password into its first line",
            file.display()
        ))
    })
}

#[derive(Debug)]
struct User {
    name: String,
    /// File with the key that authenticates this user's commands to the cluster. `None` if the user
    /// acts with the front end's own key.
    key_file: Option<PathBuf>,
    password: Option<Password>,
}

/// The users of a front end. Other components refer to a user by its index.
///
/// Either each user has a password, or the only user is `default` and needs none.
#[derive(Debug)]
pub(super) struct Users {
    users: Vec<User>,
    /// The password that permits only Sentinel queries. With `None`, anyone may send these queries.
    sentinel: Option<Password>,
}

impl Users {
    /// Creates a user for each name that has a key file. Without a password file, the password is
    /// derived from the key. If `keys` is empty, the only user is `default`, whose password is
    /// optional. A password for any other name without a key is an error.
    pub(super) fn read(
        keys: &[(String, PathBuf)],
        passwords: &[(String, PathBuf)],
        sentinel: Option<&Path>,
    ) -> io::Result<Self> {
        let mut users: Vec<User> = Vec::new();
        for (name, _) in keys.iter().chain(passwords) {
            let [key_file, chosen] = [keys, passwords]
                .map(|files| files.iter().find(|it| it.0 == *name).map(|it| &*it.1));
            // A mistyped name must not give a password the rights of the front end.
            if key_file.is_none() && (name != "default" || !keys.is_empty()) {
                return Err(io::Error::other(format!(
                    "`{name}` has a password, but no key; add --user {name}=FILE"
                )));
            }
            let password = chosen
                .map(Password::chosen)
                .or_else(|| key_file.map(Password::of_key))
                .transpose()?;
            if users.iter().all(|user| user.name != *name) {
                users.push(User {
                    name: name.clone(),
                    key_file: key_file.map(Path::to_owned),
                    password,
                });
            }
        }
        if users.is_empty() {
            users.push(User {
                name: "default".to_owned(),
                key_file: None,
                password: None,
            });
        }
        Ok(Self {
            users,
            sentinel: sentinel.map(Password::chosen).transpose()?,
        })
    }

    /// The name of each user, and its key file if it has one.
    pub(super) fn key_files(&self) -> impl Iterator<Item = (&str, Option<&Path>)> {
        self.users
            .iter()
            .map(|user| (user.name.as_str(), user.key_file.as_deref()))
    }

    /// Returns the index of the user as whom a new connection is logged in automatically. `None` if
    /// clients must first send `AUTH`.
    pub(super) fn initial(&self) -> Option<usize> {
        self.users[0].password.is_none().then_some(0)
    }

    /// The name of a user; empty for a connection that has not authenticated.
    pub(super) fn name(&self, user: Option<usize>) -> &str {
        user.map_or("", |user| &self.users[user].name)
    }

    /// Returns the user that has this name and password.
    pub(super) fn authenticate(&self, name: &[u8], password: &[u8]) -> Option<usize> {
        let admits = |user: &User| {
            user.password
                .as_ref()
                .is_none_or(|own| own.matches(password))
        };
        self.users
            .iter()
            .position(|user| user.name.as_bytes() == name && admits(user))
    }

    /// Whether clients may use the emulated Redis Sentinel without a password.
    pub(super) fn is_sentinel_open(&self) -> bool {
        self.sentinel.is_none()
    }

    pub(super) fn is_sentinel_password(&self, password: &[u8]) -> bool {
        self.sentinel
            .as_ref()
            .is_some_and(|own| own.matches(password))
    }

    /// Adopts the passwords of files that were replaced.
    pub(super) fn follow_files(&mut self, now: Instant) {
        let passwords = self
            .users
            .iter_mut()
            .map(|user| &mut user.password)
            .chain([&mut self.sentinel]);
        passwords
            .flatten()
            .for_each(|password| password.follow(now));
    }

    /// Panics if there are several users and any of them has no password.
    pub(super) fn check(&self) {
        assert!(self.users.len() == 1 || self.users.iter().all(|user| user.password.is_some()));
    }
}

#[cfg(test)]
pub(super) mod tests {
    use super::*;

    /// Returns users whose password is their name in upper case.
    pub(in crate::front_end) fn users(names: &[&str]) -> Users {
        let user = |&name: &&str| {
            let password = Password {
                text: name.to_uppercase(),
                source: Source::Key(name.into(), None),
                next_look: Instant::ZERO,
            };
            User {
                name: name.to_owned(),
                key_file: None,
                password: Some(password),
            }
        };
        Users {
            users: names.iter().map(user).collect(),
            sentinel: None,
        }
    }

    #[test]
    fn without_key_files_the_default_user_needs_no_password() {
        let users = Users::read(&[], &[], None).unwrap();
        users.check();
        assert_eq!(users.name(users.initial()), "default");
        assert_eq!(
            [&b"default"[..], b"other"].map(|name| users.authenticate(name, b"any")),
            [Some(0), None]
        );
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
