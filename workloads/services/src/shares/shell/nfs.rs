//! Asks an NFS server for a share, with the least of RFC 5531 and RFC 7530. The call leaves no
//! state there, so it prolongs no grace period.

use crate::name::Name;
use core::net::{IpAddr, SocketAddr};
use std::io;
use std::ops::Range;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpSocket, TcpStream};

pub(super) const PORT: u16 = 2049;
/// The server admits only ports that need root.
const SOURCE_PORTS: Range<u16> = 665..1024;
/// Marks the last fragment of a message, beside its length.
const LAST_FRAGMENT: u32 = 1 << 31;
const REPLY_BYTES_MAX: u32 = 4096;

/// An id, and a call in version 2 of RPC to NFS 4.
const CALL: [u32; 5] = [1, 0, 2, 100_003, 4];
const NULL: u32 = 0;
const COMPOUND: u32 = 1;
/// `AUTH_SYS` with 20 bytes: no time, no machine, the ids of nobody, no groups. Then no verifier.
const CREDENTIALS: [u32; 9] = [1, 20, 0, 0, 65534, 65534, 0, 0, 0];
/// No tag, the minor version 0, and three operations: `PUTROOTFH`, and `LOOKUP` with a name.
const BEFORE_NAME: [u32; 5] = [0, 0, 3, 24, 15];
/// `GETATTR` of the size, which the server must fetch from its mount.
const AFTER_NAME: [u32; 3] = [9, 1, 1 << 4];
/// That id, an accepted reply without a verifier, and the success of RPC.
const ACCEPTED: [u32; 6] = [1, 1, 0, 0, 0, 0];

pub(super) async fn connect(ip: IpAddr) -> io::Result<TcpStream> {
    for port in SOURCE_PORTS {
        let socket = match ip {
            IpAddr::V4(_) => TcpSocket::new_v4(),
            IpAddr::V6(_) => TcpSocket::new_v6(),
        }?;
        match socket.bind(SocketAddr::new(ip, port)) {
            Err(error) if error.kind() == io::ErrorKind::AddrInUse => continue,
            bound => bound?,
        }
        return socket.connect(SocketAddr::new(ip, PORT)).await;
    }
    Err(io::ErrorKind::AddrInUse.into())
}

fn encode(words: &[u32]) -> Vec<u8> {
    words.iter().flat_map(|word| word.to_be_bytes()).collect()
}

/// Returns the results of a procedure.
async fn call(stream: &mut TcpStream, procedure: u32, args: Vec<u8>) -> io::Result<Vec<u8>> {
    let head = encode(&[&CALL[..], &[procedure], &CREDENTIALS].concat());
    let mark = encode(&[LAST_FRAGMENT | (head.len() + args.len()) as u32]);
    stream.write_all(&[mark, head, args].concat()).await?;

    let length = stream.read_u32().await? ^ LAST_FRAGMENT;
    if length > REPLY_BYTES_MAX {
        return Err(io::ErrorKind::InvalidData.into());
    }
    let mut reply = vec![0; length as usize];
    stream.read_exact(&mut reply).await?;

    let results = reply.strip_prefix(&*encode(&ACCEPTED));
    Ok(results.ok_or(io::ErrorKind::InvalidData)?.into())
}

pub(super) async fn ping(stream: &mut TcpStream) -> io::Result<()> {
    call(stream, NULL, Vec::new()).await.map(drop)
}

/// Says why the server does not serve a share, unless it does.
pub(super) async fn refusal(stream: &mut TcpStream, share: &Name) -> io::Result<Option<String>> {
    let name = share.as_str().as_bytes();
    let mut args = encode(&BEFORE_NAME);
    args.extend(encode(&[name.len() as u32]));
    args.extend(name);
    args.resize(args.len().next_multiple_of(4), 0);
    args.extend(encode(&AFTER_NAME));

    let results = call(stream, COMPOUND, args).await?;
    let status = results.first_chunk().ok_or(io::ErrorKind::InvalidData)?;
    let status = u32::from_be_bytes(*status);
    Ok((status != 0).then(|| format!("Ganesha answers with the error {status} of NFS")))
}
