//! Tests of whole nodes, and of their transport, which needs certificates.

mod quic;
mod simulated;
mod transport;
