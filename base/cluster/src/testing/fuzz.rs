//! Runs tables of decoders on arbitrary bytes. Each crate keeps its table in a module named
//! `decoders`.
//!
//! Unit tests call [`check`]. The targets in `tests/fuzz` call [`seed`] and [`run`].

use crate::ids::hex;
use crate::prng::Prng;
use serde::Serialize;
use serde::de::DeserializeOwned;
use std::path::Path;
use std::task::{Context, Poll, Waker};

/// Inputs for each decoder in [`check`]. A debug build should finish a whole table in two seconds.
const ROUNDS: usize = 1000;

/// One decoder of bytes from a disk or the network.
pub struct Decoder {
    name: &'static str,
    decode: fn(&[u8]) -> Option<()>,
    samples: Vec<Vec<u8>>,
}

impl Decoder {
    /// `decode` corrects the input's checksum, decodes the input, and uses the result. It returns
    /// `None` if the decoder refuses.
    pub fn new(
        name: &'static str,
        decode: fn(&[u8]) -> Option<()>,
        samples: impl IntoIterator<Item: Into<Vec<u8>>>,
    ) -> Self {
        Decoder {
            name,
            decode,
            samples: samples.into_iter().map(Into::into).collect(),
        }
    }
}

/// Runs the decoder that the first byte picks on the other bytes.
pub fn run(decoders: &[Decoder], input: &[u8]) {
    if let Some((pick, bytes)) = input.split_first() {
        (decoders[usize::from(*pick) % decoders.len()].decode)(bytes);
    }
}

/// Writes all samples into a directory, as inputs for [`run`].
pub fn seed(decoders: &[Decoder], corpus: &Path) -> std::io::Result<()> {
    std::fs::create_dir_all(corpus)?;
    for (pick, decoder) in (0u8..).zip(decoders) {
        for (number, sample) in decoder.samples.iter().enumerate() {
            std::fs::write(
                corpus.join(format!("{}-{number}", decoder.name)),
                [&[pick], &sample[..]].concat(),
            )?;
        }
    }
    Ok(())
}

/// Asserts that each decoder accepts its samples, and survives the same mutations of them in every
/// run.
pub fn check(decoders: &[Decoder]) {
    for Decoder {
        name,
        decode,
        samples,
    } in decoders
    {
        assert!(!samples.is_empty(), "{name} has no sample");
        for sample in samples {
            assert!(
                decode(sample).is_some(),
                "{name} refuses its sample {}",
                hex(sample)
            );
        }

        let mut rng = Prng::new(1);
        for mut input in samples.iter().cycle().take(ROUNDS).cloned() {
            for _ in 0..=rng.below(3) {
                mutate(&mut input, &mut rng);
            }
            assert!(
                std::panic::catch_unwind(|| decode(&input)).is_ok(),
                "{name} panics on {}",
                hex(&input)
            );
        }
    }
}

fn mutate(bytes: &mut Vec<u8>, rng: &mut Prng) {
    if bytes.is_empty() {
        return;
    }

    // Blocks keep their counts and lengths near the start.
    let reach = if rng.one_in(2) {
        bytes.len().min(256)
    } else {
        bytes.len()
    };
    let at = rng.below(reach as u64) as usize;
    let word = at..bytes.len().min(at + (1 << rng.below(4)));
    match rng.below(8) {
        0 => bytes.truncate(at),
        1 => drop(bytes.drain(word)),
        2 => bytes[word].fill(0),
        3 => bytes[word].fill(0xff),
        // `postcard` gives large numbers more bytes, so overwriting seldom produces them.
        4 => drop(bytes.splice(at..=at, encode(&(u64::MAX >> (32 * rng.below(2)))))),
        5 => bytes[at] = rng.next_u64() as u8,
        _ => bytes[at] ^= 1 << rng.below(8),
    }
}

/// Encodes a value with `postcard`.
pub fn encode(value: &impl Serialize) -> Vec<u8> {
    postcard::to_vec(value).expect("postcard encodes every message")
}

/// Decodes a value with `postcard`, and asserts that it survives a round trip.
pub fn decode<T: Serialize + DeserializeOwned>(bytes: &[u8]) -> Option<T> {
    let value = postcard::from_bytes(bytes).ok()?;
    let encoded = encode(&value);
    assert_eq!(
        postcard::from_bytes(&encoded).map(|again: T| encode(&again)),
        Ok(encoded)
    );
    Some(value)
}

/// Builds a value in which every number and length is 1. Such a sample needs no change when its
/// type gains a field.
pub fn ones<T: DeserializeOwned>() -> T {
    variant(1).expect("the type accepts ones")
}

/// Builds every variant of an enum, with fields as in [`ones`].
pub fn variants<T: DeserializeOwned>() -> impl Iterator<Item = T> {
    (0..0x80).filter_map(variant)
}

fn variant<T: DeserializeOwned>(number: u8) -> Option<T> {
    let mut bytes = [1; 1024];
    bytes[0] = number;
    postcard::from_bytes(&bytes).ok()
}

/// Cuts the input to `len` bytes, or fills it up with zeros. Disks return only whole blocks.
pub fn resized(bytes: &[u8], len: usize) -> Vec<u8> {
    let mut whole = vec![0; len];
    let kept = bytes.len().min(len);
    whole[..kept].copy_from_slice(&bytes[..kept]);
    whole
}

/// Runs a future that reads only from memory, and so needs no runtime.
pub fn ready<T>(future: impl Future<Output = T>) -> T {
    match std::pin::pin!(future).poll(&mut Context::from_waker(Waker::noop())) {
        Poll::Ready(value) => value,
        Poll::Pending => panic!("the future waits"),
    }
}
