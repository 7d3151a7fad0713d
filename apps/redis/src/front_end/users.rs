//! Names and passwords for `AUTH`.

use std::io;
use std::path::{Path, PathBuf};
use std::time::Duration;

use hovercraft::Instant;
use hovercraft_config::file_watch::FileWatch;
use hovercraft_config::keys::{KeySource, KeyWatch};
use hovercraft_config::trusted;
use r2p2_seal::{Secret, is_equal};

use super::UserFile;

const RELOAD_INTERVAL: Duration = Duration::from_millis(100);

/// Derives the `AUTH` password for a key file. The password reveals nothing about the key.
pub fn password(key_file: &Path) -> io::Result<String> {
    let explain = |error| {
        io::Error::other(format!(
            "cannot read the key file {}: {error}",
            key_file.display()
        ))
    };
    let text = trusted::read_to_string(key_file).map_err(explain)?;
    // `key client` ends the file with one newline, which an editor or a secret store may change.
    let text = format!("{}\n", text.trim_end());

    let tag = Secret::new([0; Secret::LEN]).tag(&[b"redis password", text.as_bytes()]);
    Ok(hex::encode(&tag[..16]))
}

#[derive(Debug)]
struct Password {
    text: String,
    source: Source,
    next_check: Instant,
}

#[derive(Debug)]
enum Source {
    Key(PathBuf, Option<KeyWatch>),
    File(FileWatch),
}

impl Password {
    fn from_key_file(file: &Path) -> io::Result<Self> {
        let watch = KeyWatch::load(&KeySource::File(file.into()))
            .map_err(io::Error::other)?
            .map(|(watch, _)| watch);
        Ok(Self {
            text: password(file)?,
            source: Source::Key(file.into(), watch),
            next_check: Instant::ZERO,
        })
    }

    fn from_password_file(file: &Path) -> io::Result<Self> {
        let source = Source::File(FileWatch::new(file));
        Ok(Self {
            text: read_password(file)?,
            source,
            next_check: Instant::ZERO,
        })
    }

    fn reload_if_changed(&mut self, now: Instant) {
        if now < self.next_check {
            return;
        }
        self.next_check = now + RELOAD_INTERVAL;

        let reloaded = match &mut self.source {
            Source::Key(file, Some(watch)) => {
                if watch.reload_if_changed(|keys| keys.client(None)).is_none() {
                    return;
                }
                password(file)
            }
            Source::Key(_, None) => return,
            Source::File(watch) => {
                if !watch.has_changed() {
                    return;
                }
                read_password(watch.path())
            }
        };
        match reloaded {
            Ok(text) => self.text = text,
            Err(error) => tracing::warn!("keeping the old password: {error}"),
        }
    }

    fn matches(&self, text: &[u8]) -> bool {
        // Comparing fixed-size tags keeps the timing from leaking the password's length.
        let tag = |text| Secret::new([0; Secret::LEN]).tag(&[text]);
        is_equal(&tag(self.text.as_bytes()), &tag(text))
    }
}

/// Reads a password from the first line of a file.
///
/// # Errors
/// Fails if the file is unreadable or accessible to other users, or its first line is empty.
pub fn read_password(file: &Path) -> io::Result<String> {
    let text = trusted::read_credentials(file, true).map_err(io::Error::other)?;
    match text.lines().next() {
        Some(line) if !line.is_empty() => Ok(line.to_owned()),
        _ => Err(io::Error::other(format!(
            "{} is empty; put the password on its first line",
            file.display()
        ))),
    }
}

#[derive(Debug)]
struct User {
    name: String,
    /// `None` if the user shares the front end's key.
    key_file: Option<PathBuf>,
    password: Option<Password>,
}

/// A front end's users, referred to by index. All have passwords, unless `default` is the only one.
#[derive(Debug)]
pub(super) struct Users {
    users: Vec<User>,
    sentinel_password: Option<Password>,
}

impl Users {
    /// Loads a user for each key file, or just `default` if there are none.
    ///
    /// A user without an entry in `passwords` gets a password derived from its key.
    pub(super) fn load(
        keys: &[UserFile],
        passwords: &[UserFile],
        sentinel: Option<&Path>,
    ) -> io::Result<Self> {
        let mut users: Vec<User> = Vec::new();
        for UserFile { name, .. } in keys.iter().chain(passwords) {
            let [key_file, password_file] = [keys, passwords].map(|files| {
                let file = files.iter().find(|file| file.name == *name)?;
                Some(file.path.as_path())
            });
            // Without this check, a mistyped name would get the front end's own permissions.
            if key_file.is_none() && (name != "default" || !keys.is_empty()) {
                return Err(io::Error::other(format!(
                    "`{name}` has a password, but no key; add --user {name}=FILE"
                )));
            }

            let password = password_file
                .map(Password::from_password_file)
                .or_else(|| key_file.map(Password::from_key_file))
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
            sentinel_password: sentinel.map(Password::from_password_file).transpose()?,
        })
    }

    pub(super) fn key_files(&self) -> impl Iterator<Item = (&str, Option<&Path>)> {
        self.users
            .iter()
            .map(|user| (user.name.as_str(), user.key_file.as_deref()))
    }

    pub(super) fn initial_user(&self) -> Option<usize> {
        match self.users[0].password {
            Some(_) => None,
            None => Some(0),
        }
    }

    pub(super) fn name(&self, user: Option<usize>) -> &str {
        user.map_or("", |user| &self.users[user].name)
    }

    pub(super) fn authenticate(&self, name: &[u8], password: &[u8]) -> Option<usize> {
        let accepts_password = |user: &User| {
            user.password
                .as_ref()
                .is_none_or(|expected| expected.matches(password))
        };
        self.users
            .iter()
            .position(|user| user.name.as_bytes() == name && accepts_password(user))
    }

    pub(super) fn is_sentinel_open(&self) -> bool {
        self.sentinel_password.is_none()
    }

    pub(super) fn is_sentinel_password(&self, password: &[u8]) -> bool {
        self.sentinel_password
            .as_ref()
            .is_some_and(|expected| expected.matches(password))
    }

    pub(super) fn reload_files(&mut self, now: Instant) {
        let passwords = self
            .users
            .iter_mut()
            .map(|user| &mut user.password)
            .chain([&mut self.sentinel_password]);
        for password in passwords.flatten() {
            password.reload_if_changed(now);
        }
    }

    pub(super) fn check_invariants(&self) {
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
                next_check: Instant::ZERO,
            };
            User {
                name: name.to_owned(),
                key_file: None,
                password: Some(password),
            }
        };
        Users {
            users: names.iter().map(user).collect(),
            sentinel_password: None,
        }
    }

    #[test]
    fn without_key_files_the_default_user_needs_no_password() {
        let users = Users::load(&[], &[], None).unwrap();
        users.check_invariants();
        assert_eq!(users.name(users.initial_user()), "default");
        assert_eq!(
            [&b"default"[..], b"other"].map(|name| users.authenticate(name, b"any")),
            [Some(0), None]
        );
    }

    #[test]
    fn a_password_admits_only_its_own_user() {
        let users = users(&["shop", "reports"]);
        users.check_invariants();
        assert_eq!(users.initial_user(), None);
        assert_eq!(users.authenticate(b"reports", b"REPORTS"), Some(1));
        assert_eq!(users.authenticate(b"shop", b"REPORTS"), None);
        assert_eq!(users.authenticate(b"default", b""), None);
    }
}
