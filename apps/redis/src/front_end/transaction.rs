//! `MULTI` and `WATCH`. The front end collects a transaction, and `EXEC` sends it as one part.

use super::FrontEnd;
use super::connection::{Connection, Transaction};
use super::dispatch::{Handled, Step};
use crate::request::Job;
use crate::resp::{Blob, Command};
use crate::table::Kind;

impl FrontEnd {
    pub(super) fn control_transaction(&self, connection: &mut Connection, command: &Command) -> Handled {
        let transaction = &mut connection.transaction;
        match (command.name, &transaction.commands) {
            ("multi", Some(_)) => return Err("ERR MULTI calls can not be nested".into()),
            ("watch", Some(_)) => return Err("ERR WATCH inside MULTI is not allowed".into()),
            ("multi", None) => transaction.commands = Some(Vec::new()),
            ("watch", None) => {
                self.reserve(transaction, command.bytes.len() + 16 * command.len())?;
                return Ok(Step::Send(Job::Watch(command.arguments().skip(1).map(Blob::from).collect())));
            }
            (name, None) => return Err(format!("ERR {} without MULTI", name.to_uppercase())),
            ("exec", _) if transaction.has_failed => {
                *transaction = Transaction::default();
                return Err("EXECABORT Transaction discarded because of previous errors.".into());
            }
            ("exec", Some(commands)) => {
                return Ok(Step::Send(Job::Transaction(commands.clone(), transaction.watched.clone())));
            }
            _ => *transaction = Transaction::default(),
        }
        Ok(Step::ok())
    }

    pub(super) fn enqueue(&self, connection: &mut Connection, command: &Command) -> Handled {
        let transaction = &mut connection.transaction;
        let reserved = if command.is_transactional() {
            self.reserve(transaction, command.bytes.len() + 4)
        } else {
            let subject = if command.kind == Kind::Setting { "the configuration" } else { "connections" };
            Err(format!("ERR '{}' is not allowed inside a transaction: it concerns {subject}", command.name))
        };
        reserved.inspect_err(|_| transaction.has_failed = true)?;
        transaction.commands.get_or_insert_default().push(command.detached());
        Ok(Step::Reply(b"+QUEUED\r\n".into()))
    }

    fn reserve(&self, transaction: &mut Transaction, len: usize) -> Result<(), String> {
        if transaction.len + len > self.len_max() {
            return Err(format!("ERR the transaction is longer than {} bytes; split it", self.len_max()));
        }
        transaction.len += len;
        Ok(())
    }
}
