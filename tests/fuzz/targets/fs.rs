//! Fuzzes the decoders of `fs`.

#![no_main]

pulsar_fuzz::target!(fs::testing::decoders::all());
