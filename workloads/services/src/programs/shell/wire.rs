//! Carries the messages between the daemon and its helpers. A supervisor gets lines of JSON, and
//! the others frames with a length.
//!
//! Invariant: neither a daemon nor a supervisor ever waits for the other. Each has a queue, and
//! drops a message that does not fit.

use crate::messages::shim::Pipe;
use cluster::Instant;
use serde::Serialize;
use serde::de::DeserializeOwned;
use std::io;
use std::time::Duration;
use tokio::io::{AsyncBufReadExt, AsyncRead, AsyncReadExt, AsyncWriteExt, BufReader};
use tokio::net::UnixStream;
use tokio::sync::mpsc;

const QUEUED_MAX: usize = 64;
/// The size limit of a frame that the daemon reads.
const FRAME_BYTES_MAX: u32 = 256 << 20;

/// The clock that all processes of this machine share.
pub(crate) fn boot_time() -> Instant {
    Instant(0)
        + nix::time::clock_gettime(nix::time::ClockId::CLOCK_BOOTTIME)
            .map(Duration::from)
            .unwrap_or_default()
}

/// Turns a socket into two queues. The socket closes when they are dropped. `prepare` changes each
/// message before it leaves.
pub(crate) fn open<Out, In>(
    socket: UnixStream,
    prepare: impl Fn(&mut Out) + Send + 'static,
) -> (mpsc::Sender<Out>, mpsc::Receiver<In>)
where
    Out: Serialize + Send + 'static,
    In: DeserializeOwned + Send + 'static,
{
    let (sender, mut outgoing) = mpsc::channel::<Out>(QUEUED_MAX);
    let (incoming, receiver) = mpsc::channel(QUEUED_MAX);
    let (reader, mut writer) = socket.into_split();
    tokio::spawn(async move {
        while let Some(mut message) = outgoing.recv().await {
            prepare(&mut message);
            let Ok(line) = serde_json::to_string(&message) else {
                return;
            };
            if writer.write_all((line + "\n").as_bytes()).await.is_err() {
                return;
            }
        }
    });

    tokio::spawn(async move {
        let mut lines = BufReader::new(reader).lines();
        while let Ok(Some(line)) = lines.next_line().await {
            let Ok(message) = serde_json::from_str(&line) else {
                return;
            };
            if incoming.send(message).await.is_err() {
                return;
            }
        }
    });
    (sender, receiver)
}

pub(crate) fn frame(message: &impl Serialize) -> io::Result<Vec<u8>> {
    let mut bytes = vec![0; 4];
    postcard::to_extend(message, &mut bytes).map_err(io::Error::other)?;
    let length = u32::try_from(bytes.len() - 4).map_err(io::Error::other)?;
    bytes[..4].copy_from_slice(&length.to_le_bytes());
    Ok(bytes)
}

pub(crate) fn read_frame<T: DeserializeOwned>(reader: &mut impl io::Read) -> io::Result<T> {
    let mut length = [0; 4];
    reader.read_exact(&mut length)?;
    let mut bytes = vec![0; u32::from_le_bytes(length) as usize];
    reader.read_exact(&mut bytes)?;
    postcard::from_bytes(&bytes).map_err(cluster::undecodable)
}

pub(crate) async fn receive_frame<T: DeserializeOwned>(
    reader: &mut (impl AsyncRead + Unpin),
) -> io::Result<T> {
    let length = Some(reader.read_u32_le().await?).filter(|length| *length <= FRAME_BYTES_MAX);
    let mut bytes = vec![0; length.ok_or(io::ErrorKind::InvalidData)? as usize];
    reader.read_exact(&mut bytes).await?;
    postcard::from_bytes(&bytes).map_err(cluster::undecodable)
}

/// Turns a shim's socket into two short queues. The socket closes when they are dropped.
pub(crate) fn pipe(socket: UnixStream) -> Pipe {
    let (to, mut outgoing) = mpsc::channel(1);
    let (incoming, from) = mpsc::channel(1);
    let (reader, mut writer) = socket.into_split();
    tokio::spawn(async move {
        while let Some(Ok(frame)) = outgoing.recv().await.map(|message| frame(&message))
            && writer.write_all(&frame).await.is_ok()
        {}
    });
    tokio::spawn(async move {
        let mut reader = BufReader::new(reader);
        let receive = async {
            while let Ok(message) = receive_frame(&mut reader).await
                && incoming.send(message).await.is_ok()
            {}
        };
        tokio::select! {
            biased;
            () = receive => {}
            () = incoming.closed() => {}
        }
    });
    Pipe { to, from }
}
