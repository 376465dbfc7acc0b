//! Lets a command wait until the nodes listen for the clients of a new store or troupe.

use crate::base::Services;
use crate::base::answers::{Answers, note};
use crate::name::Name;
use failure::{Failure, Outcome};
use std::time::Duration;
use tokio::time::{Instant, sleep};

/// How long a command waits for the nodes to listen.
const LISTEN_TIME_MAX: Duration = Duration::from_secs(10);
/// The pause between two looks of that command.
const LISTEN_POLL_INTERVAL: Duration = Duration::from_millis(50);

impl Services {
    /// Waits until each node has tried to listen for the clients of these services. Fails if none
    /// can.
    pub(crate) async fn until_listening(&self, names: &[Name], answers: &Answers) -> Outcome<()> {
        let began = Instant::now();
        for name in names {
            let (address, listeners) = loop {
                let world = self.look().await?;
                let Some(service) = world.catalog.get(name) else {
                    break Default::default();
                };

                let listeners = world.listeners(service);
                if !listeners.are_late || began.elapsed() >= LISTEN_TIME_MAX {
                    break (
                        service
                            .listen_address()
                            .map(|listen_address| listen_address.address),
                        listeners,
                    );
                }

                sleep(LISTEN_POLL_INTERVAL).await;
            };

            let Some(address) = address else { continue };
            if listeners.open.is_empty() {
                let why = listeners
                    .faults
                    .first()
                    .map_or("a port below 1024 needs 'pulsar allow --add root'", |why| {
                        why
                    });
                return Err(Failure::new(format!(
                    "no node listens for {name}: {why}\nthe nodes keep trying; free the port, or \
                     choose another one with 'pulsar apply'"
                )));
            }

            note(
                answers,
                format!(
                    "{name} listens on {address} of {}",
                    listeners.open.join(", ")
                ),
            )
            .await;
            for fault in listeners.faults {
                note(answers, format!("warning: {fault}")).await;
            }
        }

        Ok(())
    }
}
