//! The server's end of one HTTP/2 connection that carries unary gRPC calls. It does no I/O.
//!
//! The kubelet sends a socket's path as `:authority`, and the usual libraries refuse that. So this
//! module reads only `:path`.
//!
//! Invariants:
//! - The limits below bound the memory of a connection.
//! - A call counts against [`STREAMS_MAX`] until it has its answer, also if the client resets it.
//! - The output never exceeds the client's windows.

use std::collections::BTreeMap;
use std::fmt::Write;

pub(super) const PREFACE: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n";
const HEAD_BYTES: usize = 9;
/// The protocol's default, which every client accepts.
const FRAME_BYTES_MAX: usize = 16_384;
/// The headers of one call, as they arrive. The kubelet sends 200 bytes.
const HEADER_BYTES_MAX: usize = 16_384;
/// The protocol's default for the table of HPACK.
const TABLE_BYTES_MAX: usize = 4096;
/// A request may carry a claim's attributes and a secret.
const REQUEST_BYTES_MAX: usize = 256 << 10;
const STREAMS_MAX: usize = 8;
/// A character takes up to 12 bytes in a header, and all must fit into one frame.
const MESSAGE_CHARS_MAX: usize = 1000;
const WINDOW_DEFAULT: i64 = 65_535;
const WINDOW_MAX: i64 = i32::MAX as i64;

pub(super) const DATA: u8 = 0;
pub(super) const HEADERS: u8 = 1;
const RST_STREAM: u8 = 3;
pub(super) const SETTINGS: u8 = 4;
const PUSH_PROMISE: u8 = 5;
pub(super) const PING: u8 = 6;
const GOAWAY: u8 = 7;
pub(super) const WINDOW_UPDATE: u8 = 8;
pub(super) const CONTINUATION: u8 = 9;

pub(super) const END_STREAM: u8 = 1;
const ACK: u8 = 1;
pub(super) const END_HEADERS: u8 = 4;
pub(super) const PADDED: u8 = 8;
const PRIORITY: u8 = 0x20;

/// Tells the client that the replies use no table of HPACK. A client that has lowered
/// `SETTINGS_HEADER_TABLE_SIZE` must get such an update before the next headers (RFC 9113, 4.3.1).
const EMPTY_TABLE: u8 = 0x20;

const MAX_CONCURRENT_STREAMS: u8 = 3;
const INITIAL_WINDOW_SIZE: u8 = 4;
const REFUSED_STREAM: u32 = 7;

/// Why the connection ends. The numbers are the protocol's.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Violation {
    Protocol = 1,
    FlowControl = 3,
    FrameSize = 6,
    Compression = 9,
    Excess = 11,
}

/// Why a call fails. The numbers are those of gRPC.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Code {
    InvalidArgument = 3,
    NotFound = 5,
    AlreadyExists = 6,
    ResourceExhausted = 8,
    FailedPrecondition = 9,
    Aborted = 10,
    Unimplemented = 12,
    Internal = 13,
    Unavailable = 14,
}

/// The failure of a call. The kubelet shows the text in an event of the pod.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Status(pub(super) Code, pub(super) String);

/// A whole request.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Call {
    pub(super) stream: u32,
    pub(super) method: String,
    pub(super) request: Vec<u8>,
}

enum Phase {
    Receiving { method: String, body: Vec<u8> },
    Working { is_reset: bool },
    Sending { rest: Vec<u8> },
}

struct Stream {
    phase: Phase,
    window: i64,
}

/// Headers whose last frame has not arrived.
struct Block {
    stream: u32,
    ends_stream: bool,
    bytes: Vec<u8>,
}

pub(super) struct Connection {
    input: Vec<u8>,
    output: Vec<u8>,
    calls: Vec<Call>,
    has_preface: bool,
    decoder: loona_hpack::Decoder<'static>,
    block: Option<Block>,
    streams: BTreeMap<u32, Stream>,
    last_stream: u32,
    window: i64,
    initial_window: i64,
}

impl Connection {
    pub(super) fn new() -> Connection {
        let mut decoder = loona_hpack::Decoder::new();
        decoder.set_max_allowed_table_size(TABLE_BYTES_MAX);
        Connection {
            input: Vec::new(),
            output: frame(
                SETTINGS,
                0,
                0,
                &[0, MAX_CONCURRENT_STREAMS, 0, 0, 0, STREAMS_MAX as u8],
            ),
            calls: Vec::new(),
            has_preface: false,
            decoder,
            block: None,
            streams: BTreeMap::new(),
            last_stream: 0,
            window: WINDOW_DEFAULT,
            initial_window: WINDOW_DEFAULT,
        }
    }

    /// Takes bytes from the client, and returns the calls that they complete. After an error, the
    /// caller sends the output and closes.
    pub(super) fn receive(&mut self, bytes: &[u8]) -> Result<Vec<Call>, Violation> {
        let mut input = std::mem::take(&mut self.input);
        input.extend_from_slice(bytes);
        let mut rest = &input[..];
        if let Err(violation) = self.read_frames(&mut rest) {
            self.send(
                GOAWAY,
                0,
                0,
                &[self.last_stream, violation as u32]
                    .map(u32::to_be_bytes)
                    .concat(),
            );
            return Err(violation);
        }

        self.input = rest.to_vec();
        Ok(std::mem::take(&mut self.calls))
    }

    /// Ends a call.
    pub(super) fn answer(&mut self, id: u32, answer: Result<Vec<u8>, Status>) {
        let Some(mut stream) = self.streams.remove(&id) else {
            return;
        };

        let start = [
            vec![EMPTY_TABLE],
            header(":status", "200"),
            header("content-type", "application/grpc"),
        ]
        .concat();
        match answer {
            _ if matches!(stream.phase, Phase::Working { is_reset: true }) => {}
            Ok(reply) => {
                self.send(HEADERS, END_HEADERS, id, &start);
                stream.phase = Phase::Sending {
                    rest: envelope(&reply),
                };
                self.streams.insert(id, stream);
                self.send_replies();
            }
            Err(Status(code, text)) => {
                let end = [
                    header("grpc-status", &(code as u8).to_string()),
                    header("grpc-message", &escape(&text)),
                ]
                .concat();
                self.send(
                    HEADERS,
                    END_HEADERS | END_STREAM,
                    id,
                    &[start, end].concat(),
                );
            }
        }
    }

    /// The bytes for the client.
    pub(super) fn take_output(&mut self) -> Vec<u8> {
        std::mem::take(&mut self.output)
    }

    fn send(&mut self, kind: u8, flags: u8, stream: u32, body: &[u8]) {
        self.output.extend(frame(kind, flags, stream, body));
    }

    fn read_frames(&mut self, rest: &mut &[u8]) -> Result<(), Violation> {
        if !self.has_preface {
            match rest.strip_prefix(PREFACE) {
                Some(frames) => {
                    *rest = frames;
                    self.has_preface = true;
                }
                None if PREFACE.starts_with(rest) => return Ok(()),
                None => return Err(Violation::Protocol),
            }
        }

        while let Some((&[a, b, c, kind, flags, stream @ ..], tail)) =
            rest.split_first_chunk::<HEAD_BYTES>()
        {
            let len = u32::from_be_bytes([0, a, b, c]) as usize;
            if len > FRAME_BYTES_MAX {
                return Err(Violation::FrameSize);
            }
            let Some((body, tail)) = tail.split_at_checked(len) else {
                break;
            };

            *rest = tail;
            self.read_frame(
                kind,
                flags,
                u32::from_be_bytes(stream) & WINDOW_MAX as u32,
                body,
            )?;
        }

        Ok(())
    }

    fn read_frame(&mut self, kind: u8, flags: u8, id: u32, body: &[u8]) -> Result<(), Violation> {
        match (self.block.take(), kind, id) {
            (Some(block), CONTINUATION, _) if block.stream == id => {
                self.read_headers(block, flags, body)?
            }
            (Some(_), ..)
            | (_, CONTINUATION | PUSH_PROMISE, _)
            | (_, DATA | HEADERS | RST_STREAM, 0) => {
                return Err(Violation::Protocol);
            }
            (_, SETTINGS | PING, 1..) => return Err(Violation::Protocol),
            (_, HEADERS, _) => {
                let skipped = if flags & PRIORITY == 0 { 0 } else { 5 };
                let bytes = unpadded(flags, body)?
                    .get(skipped..)
                    .ok_or(Violation::FrameSize)?;
                self.read_headers(
                    Block {
                        stream: id,
                        ends_stream: flags & END_STREAM != 0,
                        bytes: Vec::new(),
                    },
                    flags,
                    bytes,
                )?;
            }
            (_, DATA, _) => self.read_data(id, flags, body)?,
            (_, RST_STREAM, _) => match self.streams.get_mut(&id) {
                Some(Stream {
                    phase: Phase::Working { is_reset },
                    ..
                }) => *is_reset = true,
                _ => {
                    self.streams.remove(&id);
                }
            },
            (_, SETTINGS, _) if flags & ACK == 0 => self.read_settings(body)?,
            (_, PING, _) if body.len() != 8 => return Err(Violation::FrameSize),
            (_, PING, _) if flags & ACK == 0 => self.send(PING, ACK, 0, body),
            (_, WINDOW_UPDATE, _) => {
                let more = i64::from(u32::from_be_bytes(
                    body.try_into().map_err(|_| Violation::FrameSize)?,
                )) & WINDOW_MAX;
                let window = if id == 0 {
                    Some(&mut self.window)
                } else {
                    self.streams.get_mut(&id).map(|s| &mut s.window)
                };
                window.map_or(Ok(()), |window| widen(window, more))?;
                self.send_replies();
            }
            _ => {}
        }
        Ok(())
    }

    fn read_settings(&mut self, body: &[u8]) -> Result<(), Violation> {
        let (settings, []) = body.as_chunks::<6>() else {
            return Err(Violation::FrameSize);
        };

        for setting in settings {
            if let [0, INITIAL_WINDOW_SIZE, value @ ..] = *setting {
                let more = i64::from(u32::from_be_bytes(value)) - self.initial_window;
                widen(&mut self.initial_window, more)?;
                for stream in self.streams.values_mut() {
                    widen(&mut stream.window, more)?;
                }
            }
        }

        self.send(SETTINGS, ACK, 0, &[]);
        self.send_replies();
        Ok(())
    }

    fn read_headers(&mut self, mut block: Block, flags: u8, bytes: &[u8]) -> Result<(), Violation> {
        block.bytes.extend_from_slice(bytes);
        if block.bytes.len() > HEADER_BYTES_MAX {
            return Err(Violation::Excess);
        }
        if flags & END_HEADERS == 0 {
            self.block = Some(block);
            return Ok(());
        }

        // Even the headers of a refused stream change the table.
        let mut method = None;
        let decoded = self.decoder.decode_with_cb(&block.bytes, |name, value| {
            if *name == *b":path" && method.is_none() {
                method = Some(String::from_utf8_lossy(&value).into_owned());
            }
        });
        decoded.map_err(|_| Violation::Compression)?;

        let id = block.stream;
        if id.is_multiple_of(2) {
            return Err(Violation::Protocol);
        }

        if id > self.last_stream {
            self.last_stream = id;
            if self.streams.len() < STREAMS_MAX {
                let phase = Phase::Receiving {
                    method: method.unwrap_or_default(),
                    body: Vec::new(),
                };
                self.streams.insert(
                    id,
                    Stream {
                        phase,
                        window: self.initial_window,
                    },
                );
            } else {
                self.send(RST_STREAM, 0, id, &REFUSED_STREAM.to_be_bytes());
            }
        }

        if block.ends_stream {
            self.end_request(id);
        }
        Ok(())
    }

    fn read_data(&mut self, id: u32, flags: u8, padded: &[u8]) -> Result<(), Violation> {
        let bytes = unpadded(flags, padded)?;
        let used = (padded.len() as u32).to_be_bytes();
        if id > self.last_stream {
            return Err(Violation::Protocol);
        }

        if !padded.is_empty() {
            self.send(WINDOW_UPDATE, 0, 0, &used);
        }

        let Some(Stream {
            phase: Phase::Receiving { body, .. },
            ..
        }) = self.streams.get_mut(&id)
        else {
            return Ok(());
        };

        body.extend_from_slice(bytes);
        if body.len() > REQUEST_BYTES_MAX {
            self.answer(
                id,
                Err(Status(
                    Code::ResourceExhausted,
                    format!("the request exceeds {REQUEST_BYTES_MAX} bytes"),
                )),
            );
        } else if flags & END_STREAM != 0 {
            self.end_request(id);
        } else if !padded.is_empty() {
            self.send(WINDOW_UPDATE, 0, id, &used);
        }

        Ok(())
    }

    fn end_request(&mut self, id: u32) {
        let Some(Stream { phase, .. }) = self.streams.get_mut(&id) else {
            return;
        };
        let Phase::Receiving { method, body } = phase else {
            return;
        };

        let method = std::mem::take(method);
        let body = std::mem::take(body);
        *phase = Phase::Working { is_reset: false };
        match body.get(5..).filter(|request| envelope(request) == body) {
            Some(request) => self.calls.push(Call {
                stream: id,
                method,
                request: request.to_vec(),
            }),
            None => self.answer(
                id,
                Err(Status(
                    Code::Unimplemented,
                    "a call must have one uncompressed message".into(),
                )),
            ),
        }
    }

    /// Sends as much as the windows allow.
    fn send_replies(&mut self) {
        self.streams.retain(|id, Stream { phase, window }| {
            let Phase::Sending { rest } = phase else {
                return true;
            };

            while !rest.is_empty() {
                let Ok(free_space @ 1..) = usize::try_from(self.window.min(*window)) else {
                    return true;
                };
                let piece =
                    Vec::from_iter(rest.drain(..free_space.min(rest.len()).min(FRAME_BYTES_MAX)));
                self.window -= piece.len() as i64;
                *window -= piece.len() as i64;
                self.output.extend(frame(DATA, 0, *id, &piece));
            }

            self.output.extend(frame(
                HEADERS,
                END_HEADERS | END_STREAM,
                *id,
                &[vec![EMPTY_TABLE], header("grpc-status", "0")].concat(),
            ));
            false
        });
    }
}

fn widen(window: &mut i64, more: i64) -> Result<(), Violation> {
    *window += more;
    if *window > WINDOW_MAX {
        Err(Violation::FlowControl)
    } else {
        Ok(())
    }
}

fn unpadded(flags: u8, body: &[u8]) -> Result<&[u8], Violation> {
    if flags & PADDED == 0 {
        return Ok(body);
    }
    let (padding, rest) = body.split_first().ok_or(Violation::FrameSize)?;
    Ok(&rest[..rest
        .len()
        .checked_sub(usize::from(*padding))
        .ok_or(Violation::Protocol)?])
}

pub(super) fn frame(kind: u8, flags: u8, stream: u32, body: &[u8]) -> Vec<u8> {
    [
        &(body.len() as u32).to_be_bytes()[1..],
        &[kind, flags],
        &stream.to_be_bytes(),
        body,
    ]
    .concat()
}

/// A message as gRPC sends it without compression.
pub(super) fn envelope(message: &[u8]) -> Vec<u8> {
    [&[0], &(message.len() as u32).to_be_bytes()[..], message].concat()
}

/// Encodes a header as a literal, which needs no table.
pub(super) fn header(name: &str, value: &str) -> Vec<u8> {
    let mut bytes = vec![0];
    for text in [name, value] {
        bytes.push(text.len().min(0x7f) as u8);
        let mut more = text.len().checked_sub(0x7f);
        while let Some(rest) = more {
            more = (rest > 0x7f).then_some(rest >> 7);
            bytes.push(rest as u8 & 0x7f | if more.is_some() { 0x80 } else { 0 });
        }
        bytes.extend_from_slice(text.as_bytes());
    }
    bytes
}

/// Shortens a text, and encodes it for `grpc-message`.
fn escape(text: &str) -> String {
    let mut escaped = String::new();
    for byte in String::from_iter(text.chars().take(MESSAGE_CHARS_MAX)).bytes() {
        match byte {
            b' '..=b'~' if byte != b'%' => escaped.push(char::from(byte)),
            _ => drop(write!(escaped, "%{byte:02X}")),
        }
    }
    escaped
}

#[cfg(test)]
mod tests {
    use super::*;

    fn opened() -> Connection {
        let mut connection = Connection::new();
        connection
            .receive(&[PREFACE, &frame(SETTINGS, 0, 0, &[])].concat())
            .unwrap();
        connection.take_output();
        connection
    }

    fn start(id: u32) -> Vec<u8> {
        frame(HEADERS, END_HEADERS, id, &header(":path", "/a/B"))
    }

    fn call(id: u32) -> Vec<u8> {
        [start(id), frame(DATA, END_STREAM, id, &envelope(b"ask"))].concat()
    }

    /// The kind and the body of each frame that the connection has sent, except for its updates of
    /// windows.
    fn sent(connection: &mut Connection) -> Vec<(u8, Vec<u8>)> {
        let output = connection.take_output();
        let mut frames = Vec::new();
        let mut rest = &output[..];
        while let Some(&[a, b, c, kind, ..]) = rest.split_off(..HEAD_BYTES) {
            frames.push((
                kind,
                rest.split_off(..u32::from_be_bytes([0, a, b, c]) as usize)
                    .unwrap()
                    .to_vec(),
            ));
        }

        frames.retain(|(kind, _)| *kind != WINDOW_UPDATE);
        frames
    }

    fn value_of(block: &[u8], name: &str) -> String {
        let headers = loona_hpack::Decoder::new().decode(block).unwrap();
        String::from_utf8(
            headers
                .into_iter()
                .find(|(own, _)| own == name.as_bytes())
                .unwrap()
                .1,
        )
        .unwrap()
    }

    #[test]
    fn padded_and_continued_frames_form_a_call() {
        let headers = [
            header(":authority", "%2Fvar%2Flib%2Fkubelet"),
            header(":path", "/a/B"),
        ]
        .concat();
        let body = envelope(b"ask");
        let bytes = [
            PREFACE.to_vec(),
            frame(
                HEADERS,
                PADDED | PRIORITY,
                1,
                &[&[2], &[0; 5][..], &headers[..9], &[0; 2]].concat(),
            ),
            frame(CONTINUATION, END_HEADERS, 1, &headers[9..]),
            frame(DATA, PADDED, 1, &[&[1], &body[..3], &[0]].concat()),
            frame(0xee, 0, 1, b"unknown"),
            frame(DATA, END_STREAM, 1, &body[3..]),
        ];

        let mut connection = Connection::new();
        let calls = Vec::from_iter(
            bytes
                .concat()
                .chunks(1)
                .flat_map(|byte| connection.receive(byte).unwrap()),
        );
        assert_eq!(
            calls,
            [Call {
                stream: 1,
                method: "/a/B".into(),
                request: b"ask".into()
            }]
        );
    }

    #[test]
    fn a_reply_waits_for_the_window() {
        let mut connection = opened();
        connection
            .receive(
                &[
                    frame(SETTINGS, 0, 0, &[0, INITIAL_WINDOW_SIZE, 0, 0, 0, 6]),
                    call(1),
                ]
                .concat(),
            )
            .unwrap();

        connection.answer(1, Ok(b"reply".into()));
        assert_eq!(
            sent(&mut connection).last(),
            Some(&(DATA, b"\0\0\0\0\x05r".into()))
        );

        connection
            .receive(&frame(WINDOW_UPDATE, 0, 1, &[0, 0, 1, 0]))
            .unwrap();
        assert_eq!(
            sent(&mut connection),
            [
                (DATA, b"eply".into()),
                (
                    HEADERS,
                    [vec![EMPTY_TABLE], header("grpc-status", "0")].concat()
                )
            ]
        );
    }

    /// The client may change that setting at any time, also between a reply and its trailer.
    #[test]
    fn all_headers_begin_with_the_table_size() {
        let mut connection = opened();
        connection.receive(&[call(1), call(3)].concat()).unwrap();
        connection.answer(1, Ok(Vec::new()));
        connection.answer(3, Err(Status(Code::NotFound, "no".into())));

        let mut frames = sent(&mut connection);
        frames.retain(|(kind, _)| *kind == HEADERS);
        let first_bytes = Vec::from_iter(frames.iter().map(|(_, block)| block[0]));
        assert_eq!(first_bytes, [0x20; 3]);
    }

    #[test]
    fn a_failure_carries_any_text() {
        let mut connection = opened();
        connection.receive(&call(1)).unwrap();
        connection.answer(
            1,
            Err(Status(
                Code::NotFound,
                format!("100%\n{}", "𝄞".repeat(5000)),
            )),
        );

        let [(HEADERS, block)] = &sent(&mut connection)[..] else {
            panic!("a failure is one frame")
        };
        assert!(block.len() <= FRAME_BYTES_MAX);
        assert_eq!(value_of(block, "grpc-status"), "5");
        assert!(value_of(block, "grpc-message").starts_with("100%25%0A%F0%9D%84%9E"));
    }

    #[test]
    fn resets_start_no_further_work() {
        let mut connection = opened();
        let flood =
            (0..100).flat_map(|n| [call(2 * n + 1), frame(RST_STREAM, 0, 2 * n + 1, &[0; 4])]);
        assert_eq!(
            connection
                .receive(&Vec::from_iter(flood).concat())
                .unwrap()
                .len(),
            STREAMS_MAX
        );

        connection.take_output();
        connection.answer(1, Ok(Vec::new()));
        assert_eq!(sent(&mut connection), []);
        assert_eq!(connection.receive(&call(201)).unwrap().len(), 1);
    }

    #[test]
    fn a_huge_request_fails_alone() {
        let mut connection = opened();
        let data = frame(DATA, 0, 1, &[0; FRAME_BYTES_MAX])
            .repeat(REQUEST_BYTES_MAX / FRAME_BYTES_MAX + 3);
        assert_eq!(
            connection
                .receive(&[start(1), data, call(3)].concat())
                .unwrap()
                .len(),
            1
        );
        assert_eq!(value_of(&sent(&mut connection)[0].1, "grpc-status"), "8");
    }

    #[test]
    fn violations_end_the_connection() {
        let endless = [
            frame(HEADERS, 0, 1, &[]),
            frame(CONTINUATION, 0, 1, &[0; 9000]).repeat(2),
        ]
        .concat();
        let cases = [
            (
                frame(DATA, 0, 1, &[0; FRAME_BYTES_MAX + 1])[..HEAD_BYTES].to_vec(),
                Violation::FrameSize,
            ),
            (endless, Violation::Excess),
            (
                [frame(HEADERS, 0, 1, &[]), frame(PING, 0, 0, &[0; 8])].concat(),
                Violation::Protocol,
            ),
            (
                [start(1), frame(DATA, PADDED, 1, &[9, 0])].concat(),
                Violation::Protocol,
            ),
            (frame(DATA, 0, 1, b"idle"), Violation::Protocol),
            (
                frame(HEADERS, END_HEADERS, 1, &[0x3f, 0xff, 0xff, 0x7f, 0x82]),
                Violation::Compression,
            ),
            (
                frame(WINDOW_UPDATE, 0, 0, &[0x7f, 0xff, 0xff, 0xff]),
                Violation::FlowControl,
            ),
            (frame(SETTINGS, 0, 0, &[0; 7]), Violation::FrameSize),
        ];

        for (bytes, violation) in cases {
            let mut connection = opened();
            assert_eq!(connection.receive(&bytes), Err(violation));
            assert_eq!(
                sent(&mut connection)
                    .pop()
                    .map(|(kind, body)| (kind, body[7])),
                Some((GOAWAY, violation as u8))
            );
        }

        assert_eq!(
            Connection::new().receive(b"GET / HTTP/1.1\r\n"),
            Err(Violation::Protocol)
        );
    }
}
