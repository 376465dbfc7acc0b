//! Serves the callers of a troupe over HTTP. Each `POST` is one call.

use super::{Call, LINE_BYTES_MAX, PATIENCE, Refusal};
use crate::base::Services;
use crate::catalog::listen_address::ListenAddress;
use crate::http::{self, Head, Response, refuse};
use bytes::{Buf, BytesMut};
use kv::{Ending, PasswordHash};
use std::time::Duration;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::time::timeout;

/// The size limit of a request without its body.
const HEAD_BYTES_MAX: usize = 16 << 10;
const HEADERS_MAX: usize = 64;
/// The time for which a connection may be idle, and in which a request or a response must pass.
const TIME_MAX: Duration = Duration::from_secs(60);

/// The head of a request that the server has accepted.
struct Admitted {
    /// Its own length, and that of the body.
    lengths: (usize, usize),
    id: Option<Vec<u8>>,
    keeps_alive: bool,
    expects_continue: bool,
}

fn judge(
    request: &Head<'_>,
    own: usize,
    listen_address: &ListenAddress,
    password: Option<&PasswordHash>,
) -> Result<Admitted, Response> {
    let header = |name: &str| http::values(request, name).next();
    let says = |name, word: &str| {
        header(name).is_some_and(|value| value.eq_ignore_ascii_case(word.as_bytes()))
    };
    let token = header("authorization")
        .and_then(|value| value.split_at_checked(7))
        .filter(|(kind, _)| kind.eq_ignore_ascii_case(b"bearer "));
    if header("origin").is_some() {
        return Err(refuse("403 Forbidden", "web pages may not call a troupe"));
    }

    if password.is_some_and(|hash| {
        token.is_none_or(|(_, token)| {
            *hash != PasswordHash::new(listen_address.name.as_str(), token)
        })
    }) {
        return Err(refuse(
            "401 Unauthorized\r\nWWW-Authenticate: Bearer",
            "send the password as 'Authorization: Bearer PASSWORD'",
        ));
    }

    if request.method != Some("POST") {
        return Err(refuse(
            "405 Method Not Allowed\r\nAllow: POST",
            "send each call as the body of a POST",
        ));
    }

    let length =
        header("content-length").map_or(Some(0), |value| str::from_utf8(value).ok()?.parse().ok());
    let body = length.filter(|_| header("transfer-encoding").is_none());
    let body =
        body.ok_or_else(|| refuse("411 Length Required", "send the call with a Content-Length"))?;
    if body > LINE_BYTES_MAX + 2 {
        return Err(refuse("413 Content Too Large", "a call has at most 1 MiB"));
    }

    let keeps_alive = if request.version == Some(0) {
        says("connection", "keep-alive")
    } else {
        !says("connection", "close")
    };
    let id = header("idempotency-key").map(Vec::from);
    Ok(Admitted {
        lengths: (own, body),
        id,
        keeps_alive,
        expects_continue: says("expect", "100-continue"),
    })
}

impl Services {
    /// Serves a caller of a troupe, until its connection must end or `pause` has returned between
    /// two requests.
    pub async fn serve_troupe(
        &self,
        listen_address: &ListenAddress,
        (mut reader, mut writer): (impl AsyncRead + Unpin, impl AsyncWrite + Unpin),
        pause: impl Future<Output = ()>,
    ) -> Ending {
        let mut input = BytesMut::new();
        let mut pause = std::pin::pin!(pause);
        loop {
            if input.is_empty() {
                input = BytesMut::with_capacity(1024);
                tokio::select! {
                    biased;
                    () = &mut pause => return Ending::Paused,
                    read = timeout(TIME_MAX, reader.read_buf(&mut input)) => {
                        if !matches!(read, Ok(Ok(1..))) {
                            return Ending::Closed;
                        }
                    }
                }
            }

            let Ok(Some(request)) = timeout(
                TIME_MAX,
                self.receive(listen_address, &mut input, &mut reader, &mut writer),
            )
            .await
            else {
                break;
            };

            let ((status, line), keeps_alive) = match request {
                Ok((call, keeps_alive)) => {
                    // A caller that only closes its sending half still gets a quick answer.
                    let has_left = async {
                        while input.len() < LINE_BYTES_MAX
                            && matches!(reader.read_buf(&mut input).await, Ok(1..))
                        {
                        }
                        tokio::time::sleep(TIME_MAX).await;
                    };
                    let name = &listen_address.name;
                    let born = listen_address.born;
                    let answer = tokio::select! {
                        biased;
                        answer = self.call_troupe(name, born, &call, PATIENCE) => answer,
                        () = has_left => break,
                    };
                    let status = |refusal: &Refusal| match refusal {
                        Refusal::Conflict => "409 Conflict",
                        Refusal::Void(_) => "502 Bad Gateway",
                        Refusal::Unknown => "503 Service Unavailable",
                        Refusal::Full => "507 Insufficient Storage",
                    };
                    (
                        answer.map_or_else(
                            |refusal| refuse(status(&refusal), refusal),
                            |reply| ("200 OK", reply),
                        ),
                        keeps_alive,
                    )
                }
                Err(response) => (response, false),
            };

            let head = http::response(status, "text/plain", line.len() + 1, keeps_alive);
            let response = [head.as_bytes(), &line, b"\n"].concat();
            if !matches!(
                timeout(TIME_MAX, writer.write_all(&response)).await,
                Ok(Ok(()))
            ) || !keeps_alive
            {
                break;
            }
        }

        Ending::Closed
    }

    /// Returns a call, and whether the connection stays. `None` if the connection or the troupe is
    /// gone.
    async fn receive(
        &self,
        listen_address: &ListenAddress,
        input: &mut BytesMut,
        reader: &mut (impl AsyncRead + Unpin),
        writer: &mut (impl AsyncWrite + Unpin),
    ) -> Option<Result<(Call, bool), Response>> {
        let password = self
            .world
            .borrow()
            .as_ref()?
            .catalog
            .behind(listen_address)?
            .spec
            .password
            .clone();
        let head = http::read_head::<HEAD_BYTES_MAX, HEADERS_MAX, _>(reader, input, |head, own| {
            judge(head, own, listen_address, password.as_ref())
        });
        let Admitted {
            lengths: (own, body),
            id,
            keeps_alive,
            expects_continue,
        } = match head.await? {
            Ok(admitted) => admitted,
            Err(response) => return Some(Err(response)),
        };

        input.advance(own);
        if expects_continue && input.len() < body {
            writer
                .write_all(b"HTTP/1.1 100 Continue\r\n\r\n")
                .await
                .ok()?;
        }

        while input.len() < body {
            reader
                .read_buf(input)
                .await
                .ok()
                .filter(|count| *count > 0)?;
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

    #[tokio::test]
    async fn only_a_post_with_the_password_passes() {
        let listen_address = ListenAddress {
            name: "t".parse().unwrap(),
            born: Default::default(),
            address: ([127, 0, 0, 1], 1).into(),
            kind: Default::default(),
        };
        let password = PasswordHash::new("t", b"p");
        let status = async |text: &str| {
            let mut input = BytesMut::from(&*format!("{text}\r\n\r\n"));
            let judge = |head: &Head<'_>, own| judge(head, own, &listen_address, Some(&password));
            let admitted = http::read_head::<HEAD_BYTES_MAX, HEADERS_MAX, _>(
                &mut tokio::io::empty(),
                &mut input,
                judge,
            )
            .await;
            admitted
                .unwrap()
                .map_or_else(|(status, _)| &status[..3], |_| "200")
        };

        for (text, code) in [
            ("POST / HTTP/1.1", "401"),
            ("GET / HTTP/1.1\r\nAuthorization: Bearer p", "405"),
            ("\0", "400"),
        ] {
            assert_eq!(status(text).await, code);
        }

        let more = [
            "Content-Length: 5",
            "Origin: x",
            "Content-Length: 9999999",
            "Transfer-Encoding: chunked",
            &format!("A: {:20000}", "b"),
        ];
        for (more, code) in more.into_iter().zip(["200", "403", "413", "411", "431"]) {
            assert_eq!(
                status(&format!(
                    "POST / HTTP/1.1\r\nAuthorization: bearer p\r\n{more}"
                ))
                .await,
                code
            );
        }
    }
}
