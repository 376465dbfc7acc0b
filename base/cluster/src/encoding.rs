//! The errors of `postcard`, in which all layers encode their messages and records.

use std::convert::Infallible;
use std::io;

/// Why a value cannot be written to a vector.
pub type EncodeError = postcard::SerializerError<Infallible, Infallible>;

/// Why bytes are not the encoding of a value.
pub type DecodeError = postcard::DeserializerError<postcard::UnexpectedEnd, Infallible>;

/// An error that people can read. `postcard` itself says only a word such as "Pop".
#[must_use]
pub fn undecodable(error: DecodeError) -> io::Error {
    io::Error::other(format!("the data cannot be decoded ({error:?})"))
}
