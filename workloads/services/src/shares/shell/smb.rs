//! Asks an SMB server for a share, with the least of MS-SMB2 and MS-NLMP.
//!
//! The session is anonymous, so the server admits it to no share. But it tells a share that it has
//! from one that it does not know.

use crate::name::Name;
use core::net::IpAddr;
use std::io;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;

pub(super) const PORT: u16 = 445;
const REPLY_BYTES_MAX: u32 = 4096;
const HEADER_BYTES: u16 = 64;

const NEGOTIATE: u16 = 0;
const SESSION_SETUP: u16 = 1;
const TREE_CONNECT: u16 = 3;

const SUCCESS: u32 = 0;
const MORE_PROCESSING_REQUIRED: u32 = 0xc000_0016;
const ACCESS_DENIED: u32 = 0xc000_0022;

/// Unicode, NTLM and anonymous.
const NTLM_FLAGS: u32 = 0x1 | 0x200 | 0x800;
/// A field of NTLM without content.
const EMPTY_FIELD: [u8; 8] = [0; 8];

pub(super) struct Session {
    stream: TcpStream,
    id: u64,
    next_message: u64,
}

fn encode(words: &[u16]) -> Vec<u8> {
    words.iter().flat_map(|word| word.to_le_bytes()).collect()
}

/// The request that carries a message of NTLM, whose flags stand after some empty fields.
fn session_setup(kind: u32, fields_before: usize, fields_after: usize) -> Vec<u8> {
    let token = [
        &b"NTLMSSP\0"[..],
        &kind.to_le_bytes(),
        &EMPTY_FIELD.repeat(fields_before),
        &NTLM_FLAGS.to_le_bytes(),
        &EMPTY_FIELD.repeat(fields_after),
    ]
    .concat();

    // The size, no flags, capabilities or channel, the place of the token, and no earlier session.
    let offset = HEADER_BYTES + 24;
    let length = token.len() as u16;
    [
        encode(&[25, 0, 0, 0, 0, 0, offset, length, 0, 0, 0, 0]),
        token,
    ]
    .concat()
}

impl Session {
    pub(super) async fn open(ip: IpAddr) -> io::Result<Session> {
        let mut session = Session {
            stream: TcpStream::connect((ip, PORT)).await?,
            id: 0,
            next_message: 0,
        };

        // The size, one dialect, nothing about this client, and the dialect 2.0.2.
        let negotiate = encode(&[&[36, 1][..], &[0; 16], &[0x0202]].concat());
        for (command, body, expected) in [
            (NEGOTIATE, negotiate, SUCCESS),
            (
                SESSION_SETUP,
                session_setup(1, 0, 2),
                MORE_PROCESSING_REQUIRED,
            ),
            (SESSION_SETUP, session_setup(3, 6, 0), SUCCESS),
        ] {
            let status = session.call(command, &body).await?;
            if status != expected {
                return Err(io::Error::other(format!("a login ends with {status:#x}")));
            }
        }
        Ok(session)
    }

    /// Returns the status of the reply.
    async fn call(&mut self, command: u16, body: &[u8]) -> io::Result<u32> {
        let length = u32::from(HEADER_BYTES) + body.len() as u32;
        let request = [
            &length.to_be_bytes()[..],
            b"\xfeSMB",
            // The size, no charge or status, the command, one credit, no flags or next command.
            &encode(&[HEADER_BYTES, 0, 0, 0, command, 1, 0, 0, 0, 0]),
            &self.next_message.to_le_bytes(),
            // No process and no tree.
            &[0; 8],
            &self.id.to_le_bytes(),
            // No signature.
            &[0; 16],
            body,
        ];
        self.stream.write_all(&request.concat()).await?;
        self.next_message += 1;

        let length = self.stream.read_u32().await?;
        if !(u32::from(HEADER_BYTES)..=REPLY_BYTES_MAX).contains(&length) {
            return Err(io::ErrorKind::InvalidData.into());
        }
        let mut reply = vec![0; length as usize];
        self.stream.read_exact(&mut reply).await?;

        let status = reply[8..].first_chunk().expect("a header has a status");
        let id = reply[40..].first_chunk().expect("a header has a session");
        self.id = u64::from_le_bytes(*id);
        Ok(u32::from_le_bytes(*status))
    }

    /// Says why the server does not serve a share, unless it does.
    pub(super) async fn refusal(&mut self, share: &Name) -> io::Result<Option<String>> {
        let path = format!(r"\\pulsar\{share}");
        let path = encode(&Vec::from_iter(path.encode_utf16()));
        let head = encode(&[9, 0, HEADER_BYTES + 8, path.len() as u16]);
        let status = self.call(TREE_CONNECT, &[head, path].concat()).await?;
        Ok((status != ACCESS_DENIED).then(|| format!("Samba answers with the status {status:#x}")))
    }
}
