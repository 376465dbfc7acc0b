//! Fuzzes the decoders of `mirror`.

#![no_main]

pulsar_fuzz::target!(mirror::testing::decoders::all());
