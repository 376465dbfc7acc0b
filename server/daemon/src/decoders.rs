//! The decoders of this crate, for [`cluster::testing::fuzz`].

use crate::control::{AnswerLine, RequestLine};
use crate::mounts;
use crate::settings::Settings;
use cluster::config::stored::encode_2;
use cluster::testing::decoders::{config, inspect};
use cluster::testing::fuzz::{Decoder, encode, ones, variants};
use mirror::config_copy;
use reports::answer::Answer;
use serde::Serialize;
use serde::de::DeserializeOwned;

/// Lists the decoders with their samples.
pub fn all() -> Vec<Decoder> {
    let hints = [
        [vec![1], encode_2(&config())].concat(),
        [vec![config_copy::FORMAT as u8], encode(&config())].concat(),
    ];
    let answers = variants().map(|answer: Answer| AnswerLine {
        schema_version: 1,
        answer,
    });
    vec![
        Decoder::new("hint", hint_body, hints),
        Decoder::new(
            "hint-header",
            |bytes| config_copy::decode(bytes).map(drop),
            config_copy::encode(&config(), None, 1, 1),
        ),
        node::testing::peers_decoder(),
        Decoder::new(
            "control-request",
            json::<RequestLine>,
            variants().map(RequestLine::new).map(to_json),
        ),
        Decoder::new("control-answer", json::<AnswerLine>, answers.map(to_json)),
        Decoder::new(
            "mounts",
            json::<mounts::Record>,
            [to_json(ones::<mounts::Record>())],
        ),
        Decoder::new(
            "losses",
            json::<reports::losses::Record>,
            [to_json(ones::<reports::losses::Record>())],
        ),
        Decoder::new(
            "redis",
            redis,
            ["*2\r\n$3\r\nGET\r\n$1\r\na\r\n", "set a \"b\\x00\" 'c'\r\n"],
        ),
        Decoder::new(
            "settings",
            settings,
            [include_str!("../../../packaging/pulsar.toml")],
        ),
    ]
}

/// The commands must not depend on the pieces in which they arrive.
fn redis(bytes: &[u8]) -> Option<()> {
    let read = |piece: usize| {
        let mut parser = kv::Parser::default();
        let mut input = bytes::BytesMut::new();
        let mut commands = Vec::new();
        for piece in bytes.chunks(piece) {
            input.extend_from_slice(piece);
            while let Some(words) = parser.next(&mut input, kv::REQUEST_BYTES_MAX)? {
                commands.push(words);
            }
        }
        Ok::<_, String>(commands)
    };
    assert_eq!(read(1), read(usize::MAX));
    read(1).ok().map(drop)
}

/// Takes the first byte as the format, and puts a matching header before the others.
fn hint_body(bytes: &[u8]) -> Option<()> {
    let (format, body) = bytes.split_first()?;
    let [format, len] = [u32::from(*format), body.len() as u32].map(u32::to_le_bytes);
    let copy = config_copy::decode(
        &[
            &config_copy::MAGIC[..],
            &format,
            &len,
            &[1; 8],
            blake3::hash(body).as_bytes(),
            body,
        ]
        .concat(),
    )?;

    inspect(&copy.config);
    assert_eq!(
        config_copy::encode(&copy.config, copy.store, copy.number, u64::MAX)
            .and_then(|bytes| config_copy::decode(&bytes)),
        Some(copy)
    );
    Some(())
}

fn to_json(value: impl Serialize) -> Vec<u8> {
    serde_json::to_vec(&value).expect("JSON holds every message")
}

fn json<T: Serialize + DeserializeOwned>(bytes: &[u8]) -> Option<()> {
    let line = to_json(serde_json::from_slice::<T>(bytes).ok()?);
    assert_eq!(
        serde_json::from_slice::<T>(&line).ok().map(to_json),
        Some(line)
    );
    Some(())
}

fn settings(bytes: &[u8]) -> Option<()> {
    let settings: Settings = toml::from_str(str::from_utf8(bytes).ok()?).ok()?;
    let again = toml::to_string_pretty(&settings)
        .ok()
        .and_then(|text| toml::from_str(&text).ok());

    // The daemon reads `timings`, but never writes it.
    assert_eq!(
        again,
        Some(Settings {
            timings: None,
            ..settings
        })
    );
    Some(())
}

#[test]
fn decoders_survive_mutated_samples() {
    cluster::testing::fuzz::check(&all());
}
