//! Decides what is correct: the file system's semantics in memory, random operations, and the
//! search for an order that explains concurrent calls. The simulator and the tests of real clusters
//! share these judges.

pub mod driver;
pub mod generate;
pub mod keys;
pub mod linear;
pub mod op;
pub mod reference;
pub mod transcript;
