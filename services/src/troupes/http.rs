//! Serves the callers of a troupe over HTTP. Each `POST` is one call.

use super::{Call, LINE_BYTES_MAX, PATIENCE, Refusal};
use crate::{Door, Services};
use bytes::{Buf, Bytes, BytesMut};
use kv::{Ending, PasswordHash};
use std::time::Duration;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::time::timeout;

/// The size limit of a request without its body.
const HEAD_BYTES_MAX: usize = 16 << 10;
/// The time for which a connection may be idle, and in which a request or a response must pass.
const TIME_MAX: Duration = Duration::from_secs(60);

/// A status, and a line.
type Response = (&'static str, Bytes);

fn refuse(status: &'static str, text: impl ToString) -> Response {
    (status, text.to_string().into())
}

#[derive(Debug)]
struct Head {
    /// Its own length, and that of the body.
    lengths: (usize, usize),
    id: Option<Vec<u8>>,
    keeps_alive: bool,
    expects_continue: bool,
}

/// Reads and judges the head of a request. `None` if it is not complete yet.
fn head(bytes: &[u8], door: &Door, password: Option<&PasswordHash>) -> Result<Option<Head>, Response> {
    let mut headers = [httparse::EMPTY_HEADER; 64];
    let mut request = httparse::Request::new(&mut headers);
    let own = match request.parse(&bytes[..bytes.len().min(HEAD_BYTES_MAX)]).map_err(|error| refuse("400 Bad Request", error))? {
        httparse::Status::Complete(own) => own,
        httparse::Status::Partial if bytes.len() < HEAD_BYTES_MAX => return Ok(None),
        httparse::Status::Partial => return Err(refuse("431 Request Header Fields Too Large", "the head exceeds 16 KiB")),
    };
    let header =
        |name: &str| request.headers.iter().find(|header| header.name.eq_ignore_ascii_case(name)).map(|header| header.value);
    let says = |name, word: &str| header(name).is_some_and(|value| value.eq_ignore_ascii_case(word.as_bytes()));
    let token = header("authorization")
        .and_then(|value| value.split_at_checked(7))
        .filter(|(kind, _)| kind.eq_ignore_ascii_case(b"bearer "));
    if header("origin").is_some() {
        return Err(refuse("403 Forbidden", "web pages may not call a troupe"));
    }
    if password.is_some_and(|hash| token.is_none_or(|(_, token)| *hash != PasswordHash::new(door.name.as_str(), token))) {
        return Err(refuse(
            "401 Unauthorized\r\nWWW-Authenticate: Bearer",
            "send the password as 'Authorization: Bearer PASSWORD'",
        ));
    }
    if request.method != Some("POST") {
        return Err(refuse("405 Method Not Allowed\r\nAllow: POST", "send each call as the body of a POST"));
    }
    let length = header("content-length").map_or(Some(0), |value| str::from_utf8(value).ok()?.parse().ok());
    let body = length.filter(|_| header("transfer-encoding").is_none());
    let body = body.ok_or_else(|| refuse("411 Length Required", "send the call with a Content-Length"))?;
    if body > LINE_BYTES_MAX + 2 {
        return Err(refuse("413 Content Too Large", "a call has at most 1 MiB"));
    }
    let keeps_alive = if request.version == Some(0) { says("connection", "keep-alive") } else { !says("connection", "close") };
    let id = header("idempotency-key").map(Vec::from);
    Ok(Some(Head { lengths: (own, body), id, keeps_alive, expects_continue: says("expect", "100-continue") }))
}

impl Services {
    /// Serves a caller of a troupe, until its connection must end or `pause` has returned between two requests.
    pub async fn serve_troupe(
        &self,
        door: &Door,
        (mut reader, mut writer): (impl AsyncRead + Unpin, impl AsyncWrite + Unpin),
        pause: impl Future<Output = ()>,
    ) -> Ending {
        let (mut input, mut pause) = (BytesMut::new(), std::pin::pin!(pause));
        loop {
            if input.is_empty() {
                input = BytesMut::with_capacity(1024);
                tokio::select! {
                    biased;
                    () = &mut pause => return Ending::Paused,
                    read = timeout(TIME_MAX, reader.read_buf(&mut input)) => if !matches!(read, Ok(Ok(1..))) {
                        return Ending::Closed;
                    }
                }
            }
            let Ok(Some(request)) = timeout(TIME_MAX, self.receive(door, &mut input, &mut reader, &mut writer)).await else {
                break;
            };
            let ((status, line), keeps_alive) = match request {
                Ok((call, keeps_alive)) => {
                    // A caller that only closes its sending half still gets a quick answer.
                    let has_left = async {
                        while input.len() < LINE_BYTES_MAX && matches!(reader.read_buf(&mut input).await, Ok(1..)) {}
                        tokio::time::sleep(TIME_MAX).await;
                    };
                    let answer = tokio::select! {
                        biased;
                        answer = self.call_troupe(&door.name, door.born, &call, PATIENCE) => answer,
                        () = has_left => break,
                    };
                    let status = |refusal: &Refusal| match refusal {
                        Refusal::Conflict => "409 Conflict",
                        Refusal::Void(_) => "502 Bad Gateway",
                        Refusal::Unknown => "503 Service Unavailable",
                        Refusal::Full => "507 Insufficient Storage",
                    };
                    (answer.map_or_else(|refusal| refuse(status(&refusal), refusal), |reply| ("200 OK", reply)), keeps_alive)
                }
                Err(response) => (response, false),
            };
            let (length, connection) = (line.len() + 1, if keeps_alive { "keep-alive" } else { "close" });
            let head = format!(
                "HTTP/1.1 {status}\r\nContent-Type: text/plain\r\nX-Content-Type-Options: nosniff\r\nContent-Length: {length}\r\nConnection: {connection}\r\n\r\n"
            );
            let response = [head.as_bytes(), &line, b"\n"].concat();
            if !matches!(timeout(TIME_MAX, writer.write_all(&response)).await, Ok(Ok(()))) || !keeps_alive {
                break;
            }
        }
        Ending::Closed
    }

    /// Returns a call, and whether the connection stays. `None` if the connection or the troupe is gone.
    async fn receive(
        &self,
        door: &Door,
        input: &mut BytesMut,
        reader: &mut (impl AsyncRead + Unpin),
        writer: &mut (impl AsyncWrite + Unpin),
    ) -> Option<Result<(Call, bool), Response>> {
        let password = self.world.borrow().as_ref()?.catalog.behind(door)?.spec.password.clone();
        let Head { lengths: (own, body), id, keeps_alive, expects_continue } = loop {
            match head(input, door, password.as_ref()) {
                Ok(Some(head)) => break head,
                Ok(None) => reader.read_buf(input).await.ok().filter(|count| *count > 0)?,
                Err(response) => return Some(Err(response)),
            };
        };
        input.advance(own);
        if expects_continue && input.len() < body {
            writer.write_all(b"HTTP/1.1 100 Continue\r\n\r\n").await.ok()?;
        }
        while input.len() < body {
            reader.read_buf(input).await.ok().filter(|count| *count > 0)?;
        }
        Some(
            Call::new(id.as_deref(), &input.split_to(body))
                .map(|call| (call, keeps_alive))
                .map_err(|why| refuse("400 Bad Request", why)),
        )
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_post_with_the_password_passes() {
        let door = Door {
            name: "t".parse().unwrap(),
            born: Default::default(),
            address: ([127, 0, 0, 1], 1).into(),
            kind: Default::default(),
        };
        let password = PasswordHash::new("t", b"p");
        let status = |text: &str| {
            head(format!("{text}\r\n\r\n").as_bytes(), &door, Some(&password)).map_or_else(|(status, _)| &status[..3], |_| "200")
        };
        let post = |more: &str| status(&format!("POST / HTTP/1.1\r\nAuthorization: bearer p\r\n{more}"));
        assert_eq!(
            [status("POST / HTTP/1.1"), status("GET / HTTP/1.1\r\nAuthorization: Bearer p"), status("\0")],
            ["401", "405", "400"]
        );
        let more = [
            "Content-Length: 5",
            "Origin: x",
            "Content-Length: 9999999",
            "Transfer-Encoding: chunked",
            &format!("A: {:20000}", "b"),
        ];
        assert_eq!(more.map(post), ["200", "403", "413", "411", "431"]);
    }
}
