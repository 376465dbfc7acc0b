//! Reads requests and writes responses of HTTP/1, for the troupes and the status page.
//!
//! Excludes: how many connections a server takes, and for how long.

use bytes::{Bytes, BytesMut};
use tokio::io::{AsyncRead, AsyncReadExt};

const TOO_LONG: &str = "431 Request Header Fields Too Large";

/// A request without its body.
pub type Head<'a> = httparse::Request<'a, 'a>;

/// A status, and a line.
pub type Response = (&'static str, Bytes);

pub(crate) fn refuse(status: &'static str, text: impl ToString) -> Response {
    (status, text.to_string().into())
}

/// Reads until `input` has the head of a request, of at most `BYTES` and `HEADERS`. Returns what
/// `judge` makes of the head and its length. `None` if the connection ends first.
pub async fn read_head<const BYTES: usize, const HEADERS: usize, T>(
    reader: &mut (impl AsyncRead + Unpin),
    input: &mut BytesMut,
    judge: impl FnOnce(&Head<'_>, usize) -> Result<T, Response>,
) -> Option<Result<T, Response>> {
    loop {
        let mut headers = [httparse::EMPTY_HEADER; HEADERS];
        let mut head = Head::new(&mut headers);
        match head.parse(&input[..input.len().min(BYTES)]) {
            Ok(httparse::Status::Complete(length)) => return Some(judge(&head, length)),
            Ok(_) if input.len() < BYTES => reader
                .read_buf(input)
                .await
                .ok()
                .filter(|count| *count > 0)?,
            Ok(_) => {
                return Some(Err(refuse(
                    TOO_LONG,
                    format!("the head exceeds {} KiB", BYTES >> 10),
                )));
            }
            Err(error) => return Some(Err(refuse("400 Bad Request", error))),
        };
    }
}

/// The values of all headers with this name.
pub fn values<'a>(head: &Head<'a>, name: &str) -> impl Iterator<Item = &'a [u8]> {
    head.headers
        .iter()
        .filter(move |header| header.name.eq_ignore_ascii_case(name))
        .map(|header| header.value)
}

/// The head of a response whose body has `length` bytes. `status` may end with further headers.
pub fn response(status: &str, media: &str, length: usize, keeps_alive: bool) -> String {
    let connection = if keeps_alive { "keep-alive" } else { "close" };
    format!(
        "HTTP/1.1 {status}\r\nContent-Type: {media}\r\nX-Content-Type-Options: \
         nosniff\r\nContent-Length: {length}\r\nConnection: {connection}\r\n\r\n"
    )
}
