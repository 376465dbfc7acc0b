//! Fuzzes the decoders of `volumes`.

#![no_main]

pulsar_fuzz::target!(
    volumes::kubernetes::decoders::all()
        .into_iter()
        .map(|(name, decode, samples)| fuzz::Decoder::new(name, decode, samples))
        .collect()
);
