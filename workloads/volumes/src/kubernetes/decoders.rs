//! The decoders of what the kubelet and the API server send, with samples for the fuzzer.

use super::http2::{
    CONTINUATION, DATA, END_HEADERS, END_STREAM, HEADERS, PADDED, PING, PREFACE, SETTINGS,
    WINDOW_UPDATE,
};
use super::http2::{Connection, envelope, frame, header};
use super::kubelet::Request;
use super::{https, quantity};
use std::path::Component;

/// A name, a function that returns `None` if it refuses its input, and inputs that it accepts.
pub type Decoder = (&'static str, fn(&[u8]) -> Option<()>, Vec<Vec<u8>>);

const PUBLISH: &str = "/csi.v1.Node/NodePublishVolume";

/// Lists the decoders.
#[must_use]
pub fn all() -> Vec<Decoder> {
    // The fields are the volume, the target, the capability and one attribute.
    let request = [
        &b"\x0a\x0efast:db@monday"[..],
        b"\x22\x39/var/lib/kubelet/pods/1/volumes/kubernetes.io~csi/v/mount",
        b"\x2a\x14\x12\x0e\x12\x06noexec\x1a\x042000\x1a\x02\x08\x07",
        b"\x42\x10\x0a\x07restart\x12\x05false",
    ]
    .concat();

    // The first header is the example of RFC 7541 for its table and its Huffman code.
    let indexed = b"\x41\x8c\xf1\xe3\xc2\xe5\xf2\x3a\x6b\xa0\xab\x90\xf4\xff\xbe";
    let path = header(":path", PUBLISH);
    let frames = [
        frame(SETTINGS, 0, 0, &[0, 4, 0, 0, 0, 9]),
        frame(HEADERS, PADDED, 1, &[&[1], &indexed[..], &[0]].concat()),
        frame(CONTINUATION, END_HEADERS, 1, &path),
        frame(DATA, END_STREAM, 1, &envelope(&request)),
        frame(PING, 0, 0, &[0; 8]),
        frame(WINDOW_UPDATE, 0, 1, &[0, 0, 1, 0]),
    ];

    let chunked = b"HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n2\r\n{}\r\n0\r\n\r\n";
    vec![
        ("grpc", grpc, vec![frames.concat()]),
        ("publish", publish, vec![request]),
        (
            "response",
            response,
            vec![
                chunked.into(),
                b"HTTP/1.1 404 x\r\nContent-Length: 2\r\n\r\n{}".into(),
            ],
        ),
        (
            "quantity",
            |bytes| quantity::parse(str::from_utf8(bytes).ok()?).map(drop),
            vec![b"1.5Gi".into(), b"12e-1".into()],
        ),
    ]
}

/// The calls must not depend on the pieces in which they arrive.
fn grpc(bytes: &[u8]) -> Option<()> {
    let read = |piece: usize| {
        let mut connection = Connection::new();
        let mut calls = Vec::new();
        for piece in [PREFACE, bytes].concat().chunks(piece) {
            calls.extend(connection.receive(piece).ok()?);
        }

        for call in &calls {
            connection.answer(
                call.stream,
                Request::parse(&call.method, &call.request).map(|_| call.request.clone()),
            );
        }

        connection
            .receive(&frame(WINDOW_UPDATE, 0, 0, &[0, 0, 1, 0]))
            .ok()
            .map(|_| calls)
    };

    let whole = read(usize::MAX);
    assert_eq!(whole, read(7));
    whole.filter(|calls| !calls.is_empty()).map(drop)
}

fn publish(bytes: &[u8]) -> Option<()> {
    let Ok(Request::Publish(bind)) = Request::parse(PUBLISH, bytes) else {
        return None;
    };

    assert!(
        bind.handle
            .path()
            .components()
            .all(|step| matches!(step, Component::Normal(_)))
    );
    assert!(
        bind.target.is_absolute()
            && bind
                .target
                .components()
                .all(|step| step != Component::ParentDir)
    );
    Some(())
}

fn response(bytes: &[u8]) -> Option<()> {
    std::io::copy(
        &mut https::Response::read_from(bytes).ok()?,
        &mut std::io::sink(),
    )
    .ok()
    .map(drop)
}
