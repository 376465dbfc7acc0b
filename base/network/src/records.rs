//! The records of TLS 1.3 (RFC 8446, section 5) on a connection whose data flows one way.
//!
//! rustls makes the handshake and derives all keys, as it does for the kernel's TLS. Its own
//! records would cost an allocation each, and three copies at the receiver. Here the sender
//! encrypts in the buffer that it gives the kernel, and the receiver decrypts in the buffer of the
//! message.
//!
//! Invariants:
//! - No nonce is used twice, and a key encrypts no more records than its cipher allows.
//! - The reader returns only authenticated bytes, and none after a bad record.
//!
//! Excludes: the sockets, and the judgement of the peer's certificate (`bulk`).

use ring::aead::{self, Aad, LessSafeKey, NONCE_LEN, Nonce, UnboundKey};
use rustls::client::{ClientConnectionData, UnbufferedClientConnection};
use rustls::kernel::KernelConnection;
use rustls::server::{ServerConnectionData, UnbufferedServerConnection};
use rustls::unbuffered::{
    ConnectionState, EncodeError, UnbufferedConnectionCommon, UnbufferedStatus,
};
use rustls::{ClientConfig, CommonState, ConnectionTrafficSecrets, ServerConfig};
use rustls_pki_types::ServerName;
use std::io::{self, IoSlice};
use std::ops::Range;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWriteExt, ReadBuf};
use tokio::net::TcpStream;

const HEADER_BYTES: usize = 5;
/// The most data in one record.
const DATA_MAX: usize = 16 << 10;
/// The most bytes after a header.
const BODY_MAX: usize = DATA_MAX + 256;
const HANDSHAKE: u8 = 22;
const APPLICATION_DATA: u8 = 23;
/// The message that announces the sender's next key, and asks for no answer.
const KEY_UPDATE: [u8; 5] = [24, 0, 0, 1, 0];

/// The reader's own buffer. A caller with more space than that gets the records into its own.
const SMALL_BYTES: usize = 48 << 10;
/// The most bytes for one system call. They still fit into the processor's cache.
const BATCH_BYTES: usize = 256 << 10;
const _: () = assert!(SMALL_BYTES > HEADER_BYTES + BODY_MAX);

fn invalid(what: &str) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, what)
}

fn body_len(header: [u8; HEADER_BYTES]) -> usize {
    u16::from_be_bytes([header[3], header[4]]).into()
}

/// One traffic key, with the number of its next record.
struct Key {
    cipher: LessSafeKey,
    iv: [u8; NONCE_LEN],
    sequence: u64,
}

impl Key {
    fn new((sequence, secrets): (u64, ConnectionTrafficSecrets)) -> io::Result<Key> {
        let (algorithm, key, iv) = match &secrets {
            ConnectionTrafficSecrets::Aes128Gcm { key, iv } => (&aead::AES_128_GCM, key, iv),
            ConnectionTrafficSecrets::Aes256Gcm { key, iv } => (&aead::AES_256_GCM, key, iv),
            ConnectionTrafficSecrets::Chacha20Poly1305 { key, iv } => {
                (&aead::CHACHA20_POLY1305, key, iv)
            }
            _ => return Err(invalid("the cipher is unknown")),
        };
        let cipher = LessSafeKey::new(
            UnboundKey::new(algorithm, key.as_ref())
                .map_err(|_| invalid("a key has the wrong length"))?,
        );
        Ok(Key {
            cipher,
            iv: iv.as_ref().try_into().map_err(io::Error::other)?,
            sequence,
        })
    }

    fn next_nonce(&mut self) -> io::Result<Nonce> {
        let mut nonce = self.iv;
        for (iv, sequence) in nonce[NONCE_LEN - 8..]
            .iter_mut()
            .zip(self.sequence.to_be_bytes())
        {
            *iv ^= sequence;
        }
        self.sequence = self
            .sequence
            .checked_add(1)
            .ok_or_else(|| invalid("the key is used up"))?;
        Ok(Nonce::assume_unique_for_key(nonce))
    }

    /// Appends a record to `out`. `fill` appends its contents.
    fn seal(
        &mut self,
        kind: u8,
        out: &mut Vec<u8>,
        fill: impl FnOnce(&mut Vec<u8>),
    ) -> io::Result<()> {
        let start = out.len();
        out.extend_from_slice(&[0; HEADER_BYTES]);
        fill(out);
        out.push(kind);

        let (place, body) = out[start..].split_at_mut(HEADER_BYTES);
        let [high, low] = ((body.len() + self.cipher.algorithm().tag_len()) as u16).to_be_bytes();
        let header = [APPLICATION_DATA, 3, 3, high, low];
        let nonce = self.next_nonce()?;
        place.copy_from_slice(&header);

        let tag = self
            .cipher
            .seal_in_place_separate_tag(nonce, Aad::from(header), body)
            .map_err(|_| invalid("cannot encrypt"))?;
        out.extend_from_slice(tag.as_ref());
        Ok(())
    }
}

/// The method that advances the handshake of one side.
type Process<Side> = for<'c, 'i> fn(
    &'c mut UnbufferedConnectionCommon<Side>,
    &'i mut [u8],
) -> UnbufferedStatus<'c, 'i, Side>;

/// Makes the handshake. It reads one record at a time, so that it takes none with data.
async fn shake_hands<Side>(
    stream: &mut TcpStream,
    tls: &mut UnbufferedConnectionCommon<Side>,
    process: Process<Side>,
) -> io::Result<()> {
    let mut input = Vec::new();
    let mut output = Vec::new();
    loop {
        while advance(tls, process, &mut input, &mut output)? {}
        stream.write_all(&std::mem::take(&mut output)).await?;
        if !tls.is_handshaking() {
            return Ok(());
        }

        let mut header = [0; HEADER_BYTES];
        stream.read_exact(&mut header).await?;

        // rustls judges the header before the peer can make this end wait for a body.
        input.extend_from_slice(&header);
        while advance(tls, process, &mut input, &mut output)? {}
        let start = input.len();
        input.resize(start + body_len(header), 0);
        stream.read_exact(&mut input[start..]).await?;
    }
}

/// Takes one step of a handshake. Returns false if it needs more input, or has ended.
fn advance<Side>(
    tls: &mut UnbufferedConnectionCommon<Side>,
    process: Process<Side>,
    input: &mut Vec<u8>,
    output: &mut Vec<u8>,
) -> io::Result<bool> {
    let UnbufferedStatus { discard, state } = process(tls, input);
    let has_advanced = match state.map_err(io::Error::other)? {
        ConnectionState::EncodeTlsData(mut message) => {
            if let Err(EncodeError::InsufficientSize(lack)) = message.encode(&mut []) {
                let start = output.len();
                output.resize(start + lack.required_size, 0);
                message
                    .encode(&mut output[start..])
                    .map_err(io::Error::other)?;
            }
            true
        }
        ConnectionState::TransmitTlsData(encoded) => {
            encoded.done();
            true
        }
        ConnectionState::BlockedHandshake | ConnectionState::WriteTraffic(_) => false,
        _ => return Err(invalid("the peer has ended the handshake")),
    };
    input.drain(..discard);
    Ok(has_advanced)
}

/// The sending end of a connection.
pub(super) struct Writer {
    stream: TcpStream,
    secrets: KernelConnection<ClientConnectionData>,
    key: Key,
    /// The most records for one key.
    records_max: u64,
    batch: Vec<u8>,
}

impl Writer {
    /// Makes the handshake. `judge` must accept its result.
    pub(super) async fn connect(
        mut stream: TcpStream,
        config: Arc<ClientConfig>,
        name: ServerName<'static>,
        judge: impl FnOnce(&CommonState) -> io::Result<()>,
    ) -> io::Result<Writer> {
        let mut tls = UnbufferedClientConnection::new(config, name).map_err(io::Error::other)?;
        shake_hands(
            &mut stream,
            &mut tls,
            UnbufferedConnectionCommon::<ClientConnectionData>::process_tls_records,
        )
        .await?;
        judge(&tls)?;

        let (keys, secrets) = tls
            .dangerous_into_kernel_connection()
            .map_err(io::Error::other)?;
        let suite = secrets
            .negotiated_cipher_suite()
            .tls13()
            .ok_or_else(|| invalid("members use TLS 1.3 only"))?;
        Ok(Writer {
            stream,
            secrets,
            key: Key::new(keys.tx)?,
            records_max: suite.common.confidentiality_limit,
            batch: Vec::new(),
        })
    }

    /// Writes all slices. Calls `advanced` whenever the kernel has taken some bytes.
    pub(super) async fn write(
        &mut self,
        mut rest: &mut [IoSlice<'_>],
        advanced: impl Fn(),
    ) -> io::Result<()> {
        while !rest.is_empty() {
            self.batch.clear();
            while !rest.is_empty() && self.batch.len() + HEADER_BYTES + BODY_MAX <= BATCH_BYTES {
                self.seal_next(&mut rest)?;
            }
            let mut unsent = &self.batch[..];
            while !unsent.is_empty() {
                match self.stream.write(unsent).await? {
                    0 => return Err(io::ErrorKind::WriteZero.into()),
                    written => unsent = &unsent[written..],
                }
                advanced();
            }
        }
        Ok(())
    }

    /// Moves the data for one record into the batch.
    fn seal_next(&mut self, rest: &mut &mut [IoSlice<'_>]) -> io::Result<()> {
        if self.key.sequence + 1 >= self.records_max {
            self.key.seal(HANDSHAKE, &mut self.batch, |out| {
                out.extend_from_slice(&KEY_UPDATE)
            })?;
            self.key = Key::new(self.secrets.update_tx_secret().map_err(io::Error::other)?)?;
        }
        self.key.seal(APPLICATION_DATA, &mut self.batch, |out| {
            let end = out.len() + DATA_MAX;
            while let Some(first) = rest.first().filter(|_| out.len() < end) {
                let len = first.len().min(end - out.len());
                out.extend_from_slice(&first[..len]);
                IoSlice::advance_slices(rest, len);
            }
        })
    }

    /// Returns when the connection has ended. A peer of TLS may send tickets for later handshakes,
    /// which nobody needs.
    pub(super) async fn closed(&mut self) -> io::Error {
        loop {
            match self.stream.read(&mut [0; 256]).await {
                Ok(0) => return io::Error::other("the peer stopped reading"),
                Ok(_) => {}
                Err(error) => return error,
            }
        }
    }
}

/// Decrypts the records of one connection.
struct Opener {
    secrets: KernelConnection<ServerConnectionData>,
    /// `None` after a bad record.
    key: Option<Key>,
}

impl Opener {
    /// Decrypts the whole records in `bytes`, and gathers their data at its start. Returns the
    /// length of the data, and the start of the incomplete record.
    fn open(&mut self, bytes: &mut [u8]) -> io::Result<(usize, usize)> {
        let mut key = self
            .key
            .take()
            .ok_or_else(|| invalid("an earlier record was bad"))?;
        let mut data = 0;
        let mut next = 0;
        while let Some(header) = bytes[next..].first_chunk().copied() {
            let body = next + HEADER_BYTES;
            let end = next + HEADER_BYTES + body_len(header);
            if header[0] != APPLICATION_DATA || body_len(header) > BODY_MAX {
                return Err(invalid("the header of a record is malformed"));
            }
            let Some(free_space) = bytes.get_mut(data..end) else {
                break;
            };

            let nonce = key.next_nonce()?;
            let opened =
                key.cipher
                    .open_within(nonce, Aad::from(header), free_space, body - data..);
            let plain = opened.map_err(|_| invalid("a record is not authentic"))?;

            // Zeros may follow the kind.
            let len = plain
                .iter()
                .rposition(|byte| *byte != 0)
                .ok_or_else(|| invalid("a record has no kind"))?;
            match (plain[len], &plain[..len]) {
                (APPLICATION_DATA, _) if len <= DATA_MAX => data += len,
                // The peer may ask for a new key of this end too. That is due only before data, and
                // this end sends none.
                (HANDSHAKE, [message @ .., 0 | 1]) if *message == KEY_UPDATE[..4] => {
                    key = Key::new(self.secrets.update_rx_secret().map_err(io::Error::other)?)?;
                }
                _ => {
                    return Err(invalid(
                        "the peer has sent an alert, or an unexpected record",
                    ));
                }
            }

            next = end;
        }

        self.key = Some(key);
        Ok((data, next))
    }
}

/// The receiving end of a connection.
pub(super) struct Reader {
    stream: TcpStream,
    opener: Opener,
    buffer: Box<[u8]>,
    /// The data in the buffer that the caller has not got yet.
    data: Range<usize>,
    /// The start of a record, further on in the buffer.
    partial: Range<usize>,
}

impl Reader {
    /// Makes the handshake. Also returns what `judge` has made of its result.
    pub(super) async fn accept<T>(
        mut stream: TcpStream,
        config: Arc<ServerConfig>,
        judge: impl FnOnce(&CommonState) -> io::Result<T>,
    ) -> io::Result<(Reader, T)> {
        let mut tls = UnbufferedServerConnection::new(config).map_err(io::Error::other)?;
        shake_hands(
            &mut stream,
            &mut tls,
            UnbufferedConnectionCommon::<ServerConnectionData>::process_tls_records,
        )
        .await?;

        let judged = judge(&tls)?;
        let (keys, secrets) = tls
            .dangerous_into_kernel_connection()
            .map_err(io::Error::other)?;
        let opener = Opener {
            secrets,
            key: Some(Key::new(keys.rx)?),
        };
        Ok((
            Reader {
                stream,
                opener,
                buffer: vec![0; SMALL_BYTES].into(),
                data: 0..0,
                partial: 0..0,
            },
            judged,
        ))
    }
}

impl AsyncRead for Reader {
    fn poll_read(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        out: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let Reader {
            stream,
            opener,
            buffer,
            data,
            partial,
        } = self.get_mut();
        while Range::is_empty(data) {
            buffer.copy_within(partial.clone(), 0);
            *partial = 0..partial.len();
            let kept = partial.end;
            let free_space = out.remaining().min(BATCH_BYTES);
            let is_direct = free_space > buffer.len();
            let target = if is_direct {
                out.initialize_unfilled_to(free_space)
            } else {
                &mut buffer[..]
            };
            let mut fresh = ReadBuf::new(&mut target[kept..]);

            ready!(Pin::new(&mut *stream).poll_read(context, &mut fresh))?;
            let end = kept + fresh.filled().len();
            if end == kept {
                return Poll::Ready(if kept == 0 {
                    Ok(())
                } else {
                    Err(io::ErrorKind::UnexpectedEof.into())
                });
            }

            if !is_direct {
                let (len, next) = opener.open(&mut buffer[..end])?;
                *data = 0..len;
                *partial = next..end;
                continue;
            }

            let target = out.initialize_unfilled_to(end);
            target[..kept].copy_from_slice(&buffer[..kept]);
            let (len, next) = opener.open(target)?;
            *partial = 0..end - next;
            buffer[partial.clone()].copy_from_slice(&target[next..]);
            if len > 0 {
                out.advance(len);
                return Poll::Ready(Ok(()));
            }
        }

        let len = data.len().min(out.remaining());
        out.put_slice(&buffer[data.start..][..len]);
        data.start += len;
        Poll::Ready(Ok(()))
    }
}

#[cfg(test)]
mod tests {
    use super::super::tls::{self, TlsIdentity, node_name};
    use super::*;
    use cluster::NodeId;
    use rustls::crypto::ring::ALL_CIPHER_SUITES;
    use rustls::{ClientConnection, ServerConnection, StreamOwned};
    use std::io::{Read, Write};

    /// The lengths of the writes, and of the reads that take them apart in another way.
    const WRITES: [usize; 7] = [1, 700_000, DATA_MAX, 28, DATA_MAX + 1, 300_000, 5];
    const READS: [usize; 6] = [6, 600_000, 3, SMALL_BYTES + 1, 20_000, 200_000];

    struct Ends {
        client: Arc<ClientConfig>,
        server: Arc<ServerConfig>,
        name: ServerName<'static>,
        sockets: [std::net::TcpStream; 2],
    }

    /// The settings of a node, and a connection to itself. The client offers only one cipher.
    fn ends(suite: rustls::SupportedCipherSuite) -> Ends {
        let name = node_name(NodeId(1), &[0; 16]);
        let made = rcgen::generate_simple_self_signed([name.clone()]).unwrap();
        let key = rustls_pki_types::PrivateKeyDer::Pkcs8(made.signing_key.serialize_der().into());
        let identity = TlsIdentity {
            cluster: [0; 16],
            authority: None,
            certificate: made.cert.der().clone(),
            key,
        };
        let provider = rustls::crypto::CryptoProvider {
            cipher_suites: vec![suite],
            ..tls::crypto_provider()
        };
        let client = tls::client_with(provider, true)
            .unwrap()
            .with_no_client_auth();
        let (server, client) = tls::for_records(tls::server_tls(&identity).unwrap(), client);
        let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let sockets = [
            std::net::TcpStream::connect(listener.local_addr().unwrap()).unwrap(),
            listener.accept().unwrap().0,
        ];

        Ends {
            client,
            server,
            name: name.try_into().unwrap(),
            sockets,
        }
    }

    fn with_tokio(socket: std::net::TcpStream) -> TcpStream {
        socket.set_nonblocking(true).unwrap();
        TcpStream::from_std(socket).unwrap()
    }

    fn sample() -> Vec<u8> {
        (0..WRITES.iter().sum())
            .map(|n: usize| (n % 251) as u8)
            .collect()
    }

    fn pieces(mut all: &[u8]) -> [&[u8]; WRITES.len()] {
        WRITES.map(|len| all.split_off(..len).unwrap())
    }

    /// rustls is the other end, and changes its key between the writes.
    #[tokio::test]
    async fn the_reader_understands_rustls() {
        for suite in ALL_CIPHER_SUITES
            .iter()
            .filter(|suite| suite.tls13().is_some())
        {
            let Ends {
                client,
                server,
                name,
                sockets: [near, far],
            } = ends(*suite);
            let peer = std::thread::spawn(move || {
                let mut stream =
                    StreamOwned::new(ClientConnection::new(client, name).unwrap(), near);
                for piece in pieces(&sample()) {
                    stream.write_all(piece).unwrap();
                    stream.conn.refresh_traffic_keys().unwrap();
                    stream.flush().unwrap();
                }
            });

            let (mut reader, ()) = Reader::accept(with_tokio(far), server, |_| Ok(()))
                .await
                .unwrap();
            let mut got = Vec::new();
            for len in READS {
                let mut piece = vec![0; len];
                reader.read_exact(&mut piece).await.unwrap();
                got.append(&mut piece);
            }

            reader.read_to_end(&mut got).await.unwrap();
            assert!(got == sample());
            peer.join().unwrap();
        }
    }

    /// The writer changes its key after each few records.
    #[tokio::test]
    async fn rustls_understands_the_writer() {
        for suite in ALL_CIPHER_SUITES
            .iter()
            .filter(|suite| suite.tls13().is_some())
        {
            let Ends {
                client,
                server,
                name,
                sockets: [near, far],
            } = ends(*suite);
            let peer = std::thread::spawn(move || {
                let mut with_tickets = ServerConfig::clone(&server);
                with_tickets.send_tls13_tickets = 2;
                let mut got = sample();
                got.fill(0);
                StreamOwned::new(ServerConnection::new(with_tickets.into()).unwrap(), far)
                    .read_exact(&mut got)
                    .unwrap();
                got
            });

            let mut writer = Writer::connect(with_tokio(near), client, name, |_| Ok(()))
                .await
                .unwrap();
            writer.records_max = 5;
            for two in pieces(&sample()).chunks(2) {
                writer
                    .write(
                        &mut Vec::from_iter(two.iter().map(|piece| IoSlice::new(piece))),
                        || (),
                    )
                    .await
                    .unwrap();
                assert!(writer.key.sequence < 5);
            }

            writer.closed().await;
            assert!(peer.join().unwrap() == sample());
        }
    }

    #[tokio::test]
    async fn a_bad_record_ends_the_connection() {
        let spoilers: [fn(&mut Vec<u8>); 6] = [
            |record| record[0] = HANDSHAKE,
            |record| record[2] = 1,
            |record| record[3] = 0xff,
            |record| record[HEADER_BYTES] ^= 1,
            |record| record.truncate(HEADER_BYTES + 1),
            |record| record.extend_from_within(..),
        ];
        for spoil in spoilers {
            let Ends {
                client,
                server,
                name,
                sockets,
            } = ends(ALL_CIPHER_SUITES[0]);
            let [near, far] = sockets.map(with_tokio);
            let both = tokio::try_join!(
                Writer::connect(near, client, name, |_| Ok(())),
                Reader::accept(far, server, |_| Ok(()))
            );
            let (mut writer, (mut reader, ())) = both.unwrap();

            writer
                .seal_next(&mut &mut [IoSlice::new(b"data")][..])
                .unwrap();
            spoil(&mut writer.batch);
            writer.stream.write_all(&writer.batch).await.unwrap();
            drop(writer);
            assert!(
                reader.read(&mut [0; 8]).await.is_err()
                    && !matches!(reader.read(&mut [0; 8]).await, Ok(1..))
            );
        }
    }
}
