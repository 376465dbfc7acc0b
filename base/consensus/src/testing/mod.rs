//! Certificates for tests, and the decoders that the fuzzers run.

pub mod certificates;
pub mod decoders;
