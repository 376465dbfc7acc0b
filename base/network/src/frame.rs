//! The format of messages on a stream.
//!
//! A stream carries the messages of one channel, from one incarnation of one node. It starts with a
//! hello:
//!
//! | bytes | what |
//! |---|---|
//! | 4 | magic `PLSR` |
//! | 2 | version of the framing |
//! | 1 | channel |
//! | 1 | version of the channel's messages |
//! | 4 | the sender's node id |
//! | 8 | its incarnation |
//! | 8 | number of the session: how many sessions or attempts before it may have lost messages |
//!
//! Messages follow. Each has the length of the head (4 bytes), the number of parts (2 bytes), the
//! lengths of the parts (4 bytes each), the head, and the parts. All numbers are little-endian.
//! Lengths are checked against [`MESSAGE_BYTES_MAX`] before anything is allocated.
//!
//! On the mirror's channel, each block is a part of its own in the stream. In memory, neighbouring
//! blocks are one part.

use bytes::{BufMut, Bytes, BytesMut};
use cluster::BLOCK_SIZE;
use cluster::buffer::{Buffer, poolable};
use cluster::ids::{Incarnation, NodeId};
use cluster::transport::{Channel, MESSAGE_BYTES_MAX, Message};
use std::io;
use std::iter::repeat_n;
use tokio::io::{AsyncRead, AsyncReadExt};

/// The version of the framing. Peers with another version are refused. Version 1 had no version of
/// the channel's messages, and version 2 had no number of the session.
pub(super) const VERSION: u16 = 3;
const MAGIC: [u8; 4] = *b"PLSR";
const HELLO_BYTES: usize = 28;
/// The maximum number of parts of a message. The largest group has one part per block, and this
/// leaves some space.
const PARTS_MAX: usize = 4096;
/// Parts of this many bytes get a buffer of their own, which the disks can write without a copy.
const ALIGNED_BYTES_MIN: usize = 64 << 10;

/// The start of a stream.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Hello {
    /// The channel that sends and receives the messages.
    pub(crate) channel: Channel,
    /// The id of the sending node.
    pub(crate) node: NodeId,
    /// The sender's incarnation.
    pub(crate) incarnation: Incarnation,
    /// How many sessions, or attempts to start one, came before. Each of them may have lost
    /// messages.
    pub(crate) number: u64,
}

impl Hello {
    pub(crate) fn encode(self) -> Bytes {
        let mut b = BytesMut::with_capacity(HELLO_BYTES);
        b.put_slice(&MAGIC);
        b.put_u16_le(VERSION);
        b.put_u8(self.channel as u8);
        b.put_u8(self.channel.version());
        b.put_u32_le(self.node.0);
        b.put_u64_le(self.incarnation.0);
        b.put_u64_le(self.number);
        b.freeze()
    }

    /// Reads the hello from the start of a stream.
    ///
    /// # Errors
    /// `InvalidData` if it is not one of this version.
    pub(crate) async fn read(stream: &mut (impl AsyncRead + Unpin)) -> io::Result<Hello> {
        let mut b = [0u8; HELLO_BYTES];
        stream.read_exact(&mut b).await?;
        Hello::decode(&b)
    }

    fn decode(b: &[u8; HELLO_BYTES]) -> io::Result<Hello> {
        let (magic, rest) = b.split_at(4);
        if magic != MAGIC {
            return Err(invalid("this is not a stream of Pulsar"));
        }

        let version = u16::from_le_bytes([rest[0], rest[1]]);
        if version != VERSION {
            return Err(invalid(&format!(
                "the peer speaks version {version} of the framing, this node version {VERSION}"
            )));
        }

        let channel = Channel::ALL
            .into_iter()
            .find(|s| *s as u8 == rest[2])
            .ok_or_else(|| invalid("unknown channel"))?;
        let theirs = rest[3];
        let ours = channel.version();
        if theirs != ours {
            let what = format!(
                "the peer speaks version {theirs} of the {channel:?} messages, this node version \
                 {ours}"
            );
            return Err(invalid(&what));
        }

        let node = NodeId(u32::from_le_bytes([rest[4], rest[5], rest[6], rest[7]]));
        let number = |at: usize| {
            let mut bytes = [0u8; 8];
            bytes.copy_from_slice(&rest[at..at + 8]);
            u64::from_le_bytes(bytes)
        };
        Ok(Hello {
            channel,
            node,
            incarnation: Incarnation(number(8)),
            number: number(16),
        })
    }
}

fn invalid(what: &str) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, what.to_owned())
}

/// Returns the chunks of a message in the order in which they go on the stream. Does not copy the
/// parts.
///
/// # Errors
/// `InvalidInput` if the message is too large.
pub(crate) fn encode(channel: Channel, message: Message) -> io::Result<Vec<Bytes>> {
    let lens = || {
        message
            .parts
            .iter()
            .map(Bytes::len)
            .flat_map(|len| match channel {
                Channel::Mirror if len > 0 && len.is_multiple_of(BLOCK_SIZE) => {
                    repeat_n(BLOCK_SIZE, len / BLOCK_SIZE)
                }
                _ => repeat_n(len, 1),
            })
    };

    let count = lens().count();
    if message.len() > MESSAGE_BYTES_MAX || count > PARTS_MAX {
        return Err(io::Error::new(
            io::ErrorKind::InvalidInput,
            "the message is too large",
        ));
    }

    let too_large = |_| io::Error::new(io::ErrorKind::InvalidInput, "the message is too large");
    let mut b = BytesMut::with_capacity(6 + 4 * count + message.head.len());
    b.put_u32_le(u32::try_from(message.head.len()).map_err(too_large)?);
    b.put_u16_le(u16::try_from(count).map_err(too_large)?);
    for len in lens() {
        b.put_u32_le(u32::try_from(len).map_err(too_large)?);
    }

    b.put_slice(&message.head);
    let mut chunks = Vec::with_capacity(1 + message.parts.len());
    chunks.push(b.freeze());
    chunks.extend(message.parts.into_iter().filter(|p| !p.is_empty()));
    Ok(chunks)
}

/// Reads the next message. Returns `None` at the end of the stream.
///
/// # Errors
/// If the stream breaks, or the data is not a message (`InvalidData`).
pub(crate) async fn read(
    channel: Channel,
    stream: &mut (impl AsyncRead + Unpin),
) -> io::Result<Option<Message>> {
    let mut start = [0u8; 6];
    match stream.read(&mut start).await? {
        0 => return Ok(None),
        some => {
            stream.read_exact(&mut start[some..]).await?;
        }
    }

    let head_len = u32::from_le_bytes([start[0], start[1], start[2], start[3]]) as usize;
    let parts_len = usize::from(u16::from_le_bytes([start[4], start[5]]));
    if head_len > MESSAGE_BYTES_MAX || parts_len > PARTS_MAX {
        return Err(invalid("a message's head is too large"));
    }

    let mut lens = vec![0u8; 4 * parts_len];
    stream.read_exact(&mut lens).await?;
    let lens: Vec<usize> = lens
        .as_chunks::<4>()
        .0
        .iter()
        .map(|l| u32::from_le_bytes(*l) as usize)
        .collect();
    let total = lens
        .iter()
        .try_fold(head_len, |sum, l| sum.checked_add(*l))
        .unwrap_or(usize::MAX);
    if total > MESSAGE_BYTES_MAX {
        return Err(invalid("a message is too large"));
    }

    if total - head_len < ALIGNED_BYTES_MIN {
        let mut all = read_bytes(stream, total).await?;
        return Ok(Some(Message {
            head: all.split_to(head_len),
            parts: split(channel, all, &lens).collect(),
        }));
    }

    let mut message = Message {
        head: read_bytes(stream, head_len).await?,
        parts: Vec::new(),
    };
    for lens in Vec::from_iter(poolable(&lens, |l| *l)) {
        let mut buffer = Buffer::dirty(lens.iter().sum());
        stream.read_exact(&mut buffer).await?;
        message.parts.extend(split(channel, buffer.freeze(), lens));
    }
    Ok(Some(message))
}

/// Cuts bytes into the parts of a message.
fn split(channel: Channel, mut bytes: Bytes, lens: &[usize]) -> impl Iterator<Item = Bytes> {
    let runs = lens.chunk_by(move |a, b| channel == Channel::Mirror && [*a, *b] == [BLOCK_SIZE; 2]);
    runs.map(move |run| bytes.split_to(run.iter().sum()))
}

async fn read_bytes(stream: &mut (impl AsyncRead + Unpin), length: usize) -> io::Result<Bytes> {
    let mut bytes = BytesMut::with_capacity(length);
    while bytes.len() < length {
        let left = length - bytes.len();
        if stream.read_buf(&mut (&mut bytes).limit(left)).await? == 0 {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
    }
    Ok(bytes.freeze())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn runs_travel_as_single_blocks() {
        for blocks in [3, 300] {
            let run = Bytes::from_iter((0..blocks * BLOCK_SIZE).map(|n| (n % 251) as u8));
            let singles = Message {
                head: "head".into(),
                parts: run
                    .chunks(BLOCK_SIZE)
                    .map(|block| run.slice_ref(block))
                    .collect(),
            };
            let stream = encode(
                Channel::Mirror,
                Message {
                    parts: vec![run.clone()],
                    ..singles.clone()
                },
            )
            .unwrap()
            .concat();

            assert!(read(Channel::Call, &mut &stream[..]).await.unwrap() == Some(singles));
            let parts = read(Channel::Mirror, &mut &stream[..])
                .await
                .unwrap()
                .unwrap()
                .parts;
            assert!(parts.len() == blocks.div_ceil(256) && parts.concat() == run);
        }
    }

    #[test]
    fn peers_of_other_versions_are_refused() {
        for channel in Channel::ALL {
            let hello = Hello {
                channel,
                node: NodeId(7),
                incarnation: Incarnation(8),
                number: 9,
            };
            let bytes: [u8; HELLO_BYTES] = hello.encode()[..].try_into().unwrap();
            assert_eq!(Hello::decode(&bytes).unwrap(), hello);

            let refused = |place: usize, value: u8| {
                let mut other = bytes;
                other[place] = value;
                Hello::decode(&other).unwrap_err().to_string()
            };
            assert_eq!(
                refused(4, 1),
                "the peer speaks version 1 of the framing, this node version 3"
            );

            let old = channel.version() - 1;
            let ours = channel.version();
            let expected = format!(
                "the peer speaks version {old} of the {channel:?} messages, this node version \
                 {ours}"
            );
            assert_eq!(refused(7, old), expected);
            assert!(refused(0, 0).contains("not a stream of Pulsar"));
        }
    }
}
