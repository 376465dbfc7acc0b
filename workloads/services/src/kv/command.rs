//! `pulsar kv export`.

use crate::base::Services;
use crate::base::answers::Answers;
use crate::catalog::find::find_as;
use crate::journal::Files;
use crate::name::Name;
use crate::spec::Kind;
use crate::store::Store;
use failure::{Context, Outcome};
use reports::answer::Answer;

/// The size of one piece of an export.
const PIECE_BYTES: usize = 64 << 10;
/// How often an export reads a log that its owner keeps replacing.
const ATTEMPTS: usize = 5;

impl Services {
    /// Sends a store as commands. It reads the logs, so it needs no owner.
    pub(crate) async fn export(&self, name: &Name, answers: &Answers) -> Outcome<String> {
        let world = self.look().await?;
        let store = Store::of(&self.node, find_as(&world.catalog, name, Kind::Store)?).await?;
        let parts = Vec::from_iter(world.catalog.parts(name));
        for (done, part) in parts.iter().enumerate() {
            let _ = answers.try_send(Answer::Progress {
                text: format!("reading {name}"),
                done: done as u64,
                total: parts.len() as u64,
            });
            let key = part.data_key();
            let read = async || {
                super::load(&mut Files::open(&store, &key).await?.read().await?, part).await
            };
            let mut loaded = read().await;

            for _ in 1..ATTEMPTS {
                if loaded.is_err() {
                    loaded = read().await;
                }
            }

            let snapshot = loaded?.0.snapshot();
            let mut piece = Vec::new();
            let mut commands = snapshot.export().peekable();
            while let Some(command) = commands.next() {
                piece.extend_from_slice(&command);
                if piece.len() >= PIECE_BYTES || commands.peek().is_none() {
                    answers
                        .send(Answer::output(&std::mem::take(&mut piece)))
                        .await
                        .context(|| "the client has left".into())?;
                }
            }
        }

        Ok(String::new())
    }
}
