//! `MULTI`, `EXEC` and `WATCH`. The session collects a transaction, and sends it as one request. So
//! partitions keep nothing about their clients.

use super::routes::Route;
use super::{Kind, Owners, Session, Settings, Unknown, ask};
use crate::parser::{REQUEST_BYTES_MAX, size_of};
use crate::reply::{CROSS_SLOT, OK, Outcome};
use crate::slots::Slot;
use crate::table::Version;
use crate::{Command, Key, Reply, Work};
use bytes::Bytes;
use serde::{Deserialize, Serialize};

#[derive(Clone, Copy)]
pub(super) enum TransactionCommand {
    Multi,
    Exec,
    Discard,
    Watch,
    Unwatch,
}

/// Each with its arity.
pub(super) const STEPS: [(&str, i8, TransactionCommand); 5] = [
    ("multi", 1, TransactionCommand::Multi),
    ("exec", 1, TransactionCommand::Exec),
    ("discard", 1, TransactionCommand::Discard),
    ("watch", -2, TransactionCommand::Watch),
    ("unwatch", 1, TransactionCommand::Unwatch),
];

#[derive(Debug, Default, Serialize, Deserialize)]
pub(super) struct Transaction {
    /// The session's database at `MULTI`. `None` before that.
    opened_in: Option<u8>,
    commands: Vec<Command>,
    /// One for each command of the client: the reply, if the session knows it by itself.
    known: Vec<Option<Reply>>,
    watched: Vec<(Key, Version)>,
    slot: Option<Slot>,
    bytes: usize,
    is_spoiled: bool,
}

impl Transaction {
    pub(super) fn is_open(&self) -> bool {
        self.opened_in.is_some()
    }

    pub(super) fn size(&self) -> usize {
        self.bytes
    }

    /// Makes `EXEC` fail.
    pub(super) fn spoil(&mut self) {
        self.is_spoiled |= self.is_open();
    }

    /// Makes space for a command.
    fn admit(&mut self, route: Route, words: &[Bytes]) -> Outcome<()> {
        if self.bytes + size_of(words) > REQUEST_BYTES_MAX {
            return Err(Reply::error(format!(
                "ERR a transaction may have at most {REQUEST_BYTES_MAX} bytes"
            )));
        }
        match route {
            Route::Any => {}
            Route::Slot(slot) if *self.slot.get_or_insert(slot) == slot => {}
            _ => return Err(CROSS_SLOT),
        }
        self.bytes += size_of(words);
        Ok(())
    }

    fn partition(&self, settings: &Settings) -> u16 {
        self.slot
            .map_or(0, |slot| slot.partition(settings.partitions))
    }

    fn queue(&mut self, known: Option<Reply>) -> Reply {
        self.known.push(known);
        Reply::Status("QUEUED".into())
    }
}

impl Session {
    /// Adds a command to the open transaction.
    pub(super) fn enqueue(&mut self, kind: Kind, words: &[Bytes], settings: &Settings) -> Outcome {
        let queued = match kind {
            Kind::Local(local) if local.name == "quit" => {
                return (local.run)(self, words, settings);
            }
            // Later commands need the database of a `SELECT` at once.
            Kind::Local(local) if local.name == "select" => {
                self.transaction.admit(Route::Any, words).map(|()| {
                    let reply = (local.run)(self, words, settings).unwrap_or_else(|error| error);
                    self.transaction.queue(Some(reply))
                })
            }
            Kind::Transaction(_) => self
                .transaction
                .admit(Route::Any, words)
                .map(|()| self.transaction.queue(Some(OK))),
            Kind::Local(_) => Err(Reply::error("ERR Command not allowed inside a transaction")),
            Kind::Remote(spec) => Route::of(spec, words, settings.partitions)
                .and_then(|route| self.transaction.admit(route, words))
                .map(|()| {
                    self.transaction.commands.push(Command {
                        db: self.db,
                        words: words.into(),
                    });
                    self.transaction.queue(None)
                }),
        };
        queued.inspect_err(|_| self.transaction.spoil())
    }

    pub(super) async fn step(
        &mut self,
        step: TransactionCommand,
        words: &[Bytes],
        owners: &impl Owners,
    ) -> Result<Outcome, Unknown> {
        let refuse = |text: &'static str| Ok(Err(Reply::error(text)));
        match (step, self.transaction.opened_in) {
            (TransactionCommand::Multi, None) => self.transaction.opened_in = Some(self.db),
            (TransactionCommand::Unwatch, None) => self.transaction = Transaction::default(),
            (TransactionCommand::Discard, Some(db)) => {
                self.db = db;
                self.transaction = Transaction::default();
            }
            (TransactionCommand::Watch, None) => return self.watch(&words[1..], owners).await,
            (TransactionCommand::Exec, Some(db)) => return self.exec(db, owners).await.map(Ok),
            (TransactionCommand::Unwatch, Some(_)) => {
                return Ok(self.enqueue(Kind::Transaction(step), words, &owners.settings()));
            }
            (TransactionCommand::Multi, Some(_)) => {
                return refuse("ERR MULTI calls can not be nested");
            }
            (TransactionCommand::Watch, Some(_)) => {
                return refuse("ERR WATCH inside MULTI is not allowed");
            }
            (TransactionCommand::Exec, None) => return refuse("ERR EXEC without MULTI"),
            (TransactionCommand::Discard, None) => return refuse("ERR DISCARD without MULTI"),
        }

        Ok(Ok(OK))
    }

    async fn watch(&mut self, names: &[Bytes], owners: &impl Owners) -> Result<Outcome, Unknown> {
        let settings = owners.settings();
        for name in names {
            let route = if settings.partitions == 1 {
                Route::Any
            } else {
                Route::Slot(Slot::of(name))
            };
            if let Err(error) = self.transaction.admit(route, std::slice::from_ref(name)) {
                return Ok(Err(error));
            }
        }

        let Reply::Integer(version) =
            ask(owners, self.transaction.partition(&settings), Work::Version).await?
        else {
            return Err(Unknown);
        };

        let keys = names.iter().map(|name| Key {
            db: self.db,
            name: name.clone(),
        });
        self.transaction
            .watched
            .extend(keys.map(|key| (key, Version(version.cast_unsigned()))));
        Ok(Ok(OK))
    }

    async fn exec(&mut self, db_before: u8, owners: &impl Owners) -> Result<Reply, Unknown> {
        let partition = self.transaction.partition(&owners.settings());
        let Transaction {
            commands,
            known,
            watched,
            is_spoiled,
            ..
        } = std::mem::take(&mut self.transaction);
        let reply = match is_spoiled {
            true => Reply::error("EXECABORT Transaction discarded because of previous errors."),
            false => ask(owners, partition, Work::Transaction(commands, watched)).await?,
        };
        let Reply::Array(replies) = reply else {
            self.db = db_before;
            return Ok(reply);
        };

        let mut replies = replies.into_iter();
        known
            .into_iter()
            .map(|known| known.or_else(|| replies.next()))
            .collect::<Option<_>>()
            .map(Reply::Array)
            .ok_or(Unknown)
    }
}
