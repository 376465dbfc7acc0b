//! Carries the messages between a daemon and a keeper, as lines of JSON.
//!
//! Invariant: neither end ever waits for the other. Each has a queue, and drops a message that does not fit.

use cluster::Instant;
use serde::Serialize;
use serde::de::DeserializeOwned;
use std::time::Duration;
use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader};
use tokio::net::UnixStream;
use tokio::sync::mpsc;

const QUEUED_MAX: usize = 64;

/// The clock that all processes of this machine share.
pub(super) fn boot_time() -> Instant {
    Instant(0) + nix::time::clock_gettime(nix::time::ClockId::CLOCK_BOOTTIME).map(Duration::from).unwrap_or_default()
}

/// Turns a socket into two queues. The socket closes when they are dropped. `prepare` changes each message before it leaves.
pub(super) fn open<Out, In>(
    socket: UnixStream,
    prepare: impl Fn(&mut Out) + Send + 'static,
) -> (mpsc::Sender<Out>, mpsc::Receiver<In>)
where
    Out: Serialize + Send + 'static,
    In: DeserializeOwned + Send + 'static,
{
    let ((sender, mut outgoing), (incoming, receiver)) = (mpsc::channel::<Out>(QUEUED_MAX), mpsc::channel(QUEUED_MAX));
    let (reader, mut writer) = socket.into_split();
    tokio::spawn(async move {
        while let Some(mut message) = outgoing.recv().await {
            prepare(&mut message);
            let Ok(line) = serde_json::to_string(&message) else { return };
            if writer.write_all((line + "\n").as_bytes()).await.is_err() {
                return;
            }
        }
    });
    tokio::spawn(async move {
        let mut lines = BufReader::new(reader).lines();
        while let Ok(Some(line)) = lines.next_line().await {
            let Ok(message) = serde_json::from_str(&line) else { return };
            if incoming.send(message).await.is_err() {
                return;
            }
        }
    });
    (sender, receiver)
}
