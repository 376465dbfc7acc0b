//! This layer counts these kinds of work.

crate::meters! { "network":
    /// Messages that were written to streams, several at a time.
    SEND = "send",
}
