//! `WATCH` and `MULTI` state. `EXEC` sends the whole transaction to the cluster as one job.

use crate::request::{Job, Watched};
use crate::resp::{Blob, Command};
use crate::table::Kind;

// Upper bounds on the bytes that encoding adds per watched key and per command.
const WATCH_OVERHEAD: usize = 16;
const COMMAND_OVERHEAD: usize = 4;

#[derive(Debug, Default)]
pub(super) struct Transaction {
    commands: Option<Vec<Command>>,
    /// Whether a queued command was rejected, so `EXEC` must abort.
    has_failed: bool,
    watched: Vec<Watched>,
    /// Upper bound on the request size in bytes.
    len: usize,
}

impl Transaction {
    /// Executes `MULTI`, `WATCH`, `EXEC` or `DISCARD`. Returns `None` to reply `OK` right away.
    pub(super) fn execute_control(
        &mut self,
        command: &Command,
        len_max: usize,
    ) -> Result<Option<Job>, String> {
        match (command.name, &self.commands) {
            ("multi", Some(_)) => return Err("ERR MULTI calls can not be nested".into()),
            ("watch", Some(_)) => return Err("ERR WATCH inside MULTI is not allowed".into()),
            ("multi", None) => self.commands = Some(Vec::new()),
            ("watch", None) => {
                self.reserve(
                    command.bytes.len() + WATCH_OVERHEAD * command.len(),
                    len_max,
                )?;
                let keys = command.arguments().skip(1).map(Blob::from).collect();
                return Ok(Some(Job::Watch(keys)));
            }
            (name, None) => return Err(format!("ERR {} without MULTI", name.to_uppercase())),
            ("exec", _) if self.has_failed => {
                *self = Self::default();
                return Err("EXECABORT Transaction discarded because of previous errors.".into());
            }
            ("exec", Some(commands)) => {
                return Ok(Some(Job::Transaction(
                    commands.clone(),
                    self.watched.clone(),
                )));
            }
            _ => *self = Self::default(),
        }
        Ok(None)
    }

    /// Queues a command.
    pub(super) fn enqueue(&mut self, command: &Command, len_max: usize) -> Result<(), String> {
        let reserved = if command.is_transactional() {
            self.reserve(command.bytes.len() + COMMAND_OVERHEAD, len_max)
        } else {
            let subject = if command.kind == Kind::Setting {
                "the configuration"
            } else {
                "connections"
            };
            Err(format!(
                "ERR '{}' is not allowed inside a transaction: it concerns {subject}",
                command.name
            ))
        };
        if let Err(error) = reserved {
            self.fail();
            return Err(error);
        }

        self.commands
            .get_or_insert_default()
            .push(command.detached());
        Ok(())
    }

    fn reserve(&mut self, len: usize, len_max: usize) -> Result<(), String> {
        if self.len + len > len_max {
            return Err(format!(
                "ERR the transaction is longer than {len_max} bytes; split it"
            ));
        }
        self.len += len;
        Ok(())
    }

    pub(super) fn fail(&mut self) {
        self.has_failed = self.is_open();
    }

    pub(super) fn watch(&mut self, key: Watched) {
        self.watched.push(key);
    }

    pub(super) fn is_open(&self) -> bool {
        self.commands.is_some()
    }

    pub(super) fn commands(&self) -> &[Command] {
        self.commands.as_deref().unwrap_or_default()
    }

    pub(super) fn item_count(&self) -> usize {
        self.commands().len() + self.watched.len()
    }

    pub(super) fn len(&self) -> usize {
        self.len
    }

    pub(super) fn check_invariants(&self) {
        assert!(self.is_open() || !self.has_failed);
        let queued: usize = self
            .commands()
            .iter()
            .map(|command| command.bytes.len())
            .sum();
        assert!(queued <= self.len);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_transaction_fills_its_limit_and_a_further_command_aborts_it() {
        let [multi, exec, ping] =
            ["multi", "exec", "ping"].map(|name| Command::from_arguments(&[name.as_bytes()]));
        let len_max = 2 * (ping.bytes.len() + 4);
        let mut transaction = Transaction::default();
        assert!(
            transaction
                .execute_control(&multi, len_max)
                .unwrap()
                .is_none()
        );
        for _ in 0..2 {
            transaction.enqueue(&ping, len_max).unwrap();
        }
        assert_eq!(
            transaction
                .execute_control(&exec, len_max)
                .unwrap()
                .unwrap()
                .max_encoded_len(),
            len_max
        );

        assert!(
            transaction
                .enqueue(&ping, len_max)
                .unwrap_err()
                .contains("longer than")
        );
        transaction.check_invariants();
        assert!(
            transaction
                .execute_control(&exec, len_max)
                .unwrap_err()
                .starts_with("EXECABORT")
        );
        assert_eq!(
            transaction.execute_control(&exec, len_max).unwrap_err(),
            "ERR EXEC without MULTI"
        );
    }
}
