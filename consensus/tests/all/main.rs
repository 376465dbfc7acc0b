//! Tests of whole nodes, and of their transport, which needs certificates. They are one program, so that they link only once.

mod quic;
mod simulated;
mod transport;
