//! Fuzzes the decoders of `sld`.

#![no_main]

pulsar_fuzz::target!(sld::testing::decoders::all());
