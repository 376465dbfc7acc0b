//! Fuzzes the decoders of `cluster`, `consensus` and `daemon`.

#![no_main]

pulsar_fuzz::target!(
    [
        cluster::testing::decoders::all(),
        consensus::testing::decoders::all(),
        daemon::decoders::all()
    ]
    .into_iter()
    .flatten()
    .collect()
);
