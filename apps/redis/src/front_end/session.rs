//! Commands that concern only their own connection.

use super::FrontEnd;
use super::connection::{Connection, Phase, Replying, Transaction};
use super::dispatch::{Handled, NOT_AN_INTEGER, SYNTAX, Step};
use crate::request::{DATABASES, Job, Mode};
use crate::resp::{Command, read, write};
use crate::table::is_keyword;

impl FrontEnd {
    pub(super) fn execute(&mut self, connection: &mut Connection, command: &Command) -> Handled {
        let arguments: Vec<_> = command.arguments().skip(1 + usize::from(command.name.contains('|'))).collect();
        match (command.name, &arguments[..]) {
            ("select", [db]) => connection.mode.db = database(db)?,
            ("unwatch", _) => connection.transaction = Transaction::default(),
            ("quit", _) => connection.is_closing = true,
            ("auth", [_]) if self.options.users.is_empty() => {
                return Err(
                    "ERR AUTH <password> called without any password configured for the default user. Are you \
                            sure your configuration is correct?"
                        .into(),
                );
            }
            ("auth", [password]) => self.authenticate(connection, b"default", password)?,
            ("auth", [user, password]) => self.authenticate(connection, user, password)?,
            ("client|setname", [name]) => connection.labels[0] = label(name)?,
            ("client|setinfo", [what, name]) if is_keyword(what, "lib-name") => connection.labels[1] = label(name)?,
            ("client|setinfo", [what, name]) if is_keyword(what, "lib-ver") => connection.labels[2] = label(name)?,
            ("client|reply", [how]) if is_keyword(how, "on") => connection.replying = Replying::On,
            ("client|reply", [how]) if is_keyword(how, "off") => connection.replying = Replying::Off,
            ("client|reply", [how]) if is_keyword(how, "skip") => {
                connection.answer(1, b"");
                if connection.replying == Replying::On {
                    connection.replying = Replying::SkipOne;
                }
                return Ok(Step::Nothing);
            }
            ("script|kill" | "function|kill", _) => {
                self.scripts.await_end(connection.id)?;
                connection.phase = Phase::InFlight;
                return Ok(Step::Nothing);
            }
            ("reset", _) if connection.is_subscribed() => return Ok(Step::Send(Job::Leave)),
            ("client|unblock", _) => return Self::unblock(&arguments),
            (name, _) => return self.reply_to(connection, name, &arguments).map(Step::Reply),
        }
        Ok(Step::ok())
    }

    fn reply_to(&mut self, connection: &mut Connection, name: &str, arguments: &[&[u8]]) -> Result<Vec<u8>, String> {
        let resp3 = connection.mode.resp3;
        Ok(match name {
            "reset" => {
                self.reset(connection);
                b"+RESET\r\n".into()
            }
            "hello" => self.hello(connection, arguments)?,
            "acl|whoami" => write::bulk(self.user_name(connection).as_bytes()),
            "client|id" => write::integer(connection.id),
            "client|getname" if connection.labels[0].is_empty() => write::null(resp3),
            "client|getname" => write::bulk(connection.labels[0].as_bytes()),
            "client|info" => write::verbatim(&self.describe(connection), resp3),
            "client|list" => write::verbatim(&self.list(connection, arguments)?, resp3),
            "client|kill" => self.kill(connection, arguments)?,
            "wait" => {
                arguments.iter().try_for_each(|number| read::number(number).map(drop)).ok_or(NOT_AN_INTEGER)?;
                // A majority has every write that was answered.
                write::integer(self.links[0].client.nodes().len() / 2)
            }
            _ => return Err(SYNTAX.into()),
        })
    }

    pub(super) fn reset(&self, connection: &mut Connection) {
        (connection.user, connection.mode, connection.replying) = (self.initial_user(), Mode::default(), Replying::On);
        (connection.transaction, connection.subscriptions, connection.labels[0]) = Default::default();
    }

    fn authenticate(&self, connection: &mut Connection, name: &[u8], password: &[u8]) -> Result<(), &'static str> {
        match self.links.iter().position(|link| link.admits(name, password)) {
            None => return Err("WRONGPASS invalid username-password pair or user is disabled."),
            user if user != connection.user && connection.is_subscribed() => {
                return Err("ERR unsubscribe before you change the user");
            }
            user => connection.user = user,
        }
        Ok(())
    }

    fn hello(&self, connection: &mut Connection, arguments: &[&[u8]]) -> Result<Vec<u8>, String> {
        let resp3 = match arguments.first().map(|version| read::number(version)) {
            None => connection.mode.resp3,
            Some(Some(version @ 2..=3)) => version == 3,
            Some(Some(_)) => return Err("NOPROTO unsupported protocol version".into()),
            Some(None) => return Err("ERR Protocol version is not an integer or out of range".into()),
        };
        let mut options = arguments.get(1..).unwrap_or_default();
        while let [option, rest @ ..] = options {
            options = match rest {
                [user, password, rest @ ..] if is_keyword(option, "auth") => {
                    self.authenticate(connection, user, password).map(|()| rest)?
                }
                [name, rest @ ..] if is_keyword(option, "setname") => {
                    connection.labels[0] = label(name)?;
                    rest
                }
                _ => return Err(format!("ERR Syntax error in HELLO option '{}'", String::from_utf8_lossy(option))),
            };
        }
        connection.user.ok_or("NOAUTH HELLO must be called with the client already authenticated, or with AUTH")?;
        connection.mode.resp3 = resp3;
        let fields = [
            ("server", write::bulk(b"redis")),
            ("version", write::bulk(self.version.as_deref().unwrap_or_default().as_bytes())),
            ("proto", write::integer(2 + u8::from(resp3))),
            ("id", write::integer(connection.id)),
            ("mode", write::bulk(b"standalone")),
            ("role", write::bulk(b"master")),
            ("modules", write::array(&[])),
        ];
        let head = if resp3 { format!("%{}\r\n", fields.len()) } else { format!("*{}\r\n", 2 * fields.len()) };
        Ok([head.into_bytes(), fields.map(|(name, value)| [write::bulk(name.as_bytes()), value].concat()).concat()]
            .concat())
    }
}

/// Parses the argument of `SELECT`.
pub(super) fn database(number: &[u8]) -> Result<u8, &'static str> {
    let number = read::number(number).ok_or(NOT_AN_INTEGER)?;
    u8::try_from(number).ok().filter(|db| *db < DATABASES).ok_or("ERR DB index is out of range")
}

fn label(name: &[u8]) -> Result<String, &'static str> {
    let label = name.iter().all(u8::is_ascii_graphic).then(|| String::from_utf8_lossy(name).into_owned());
    label.ok_or("ERR Client names cannot contain spaces, newlines or special characters.")
}
