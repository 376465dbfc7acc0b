//! The meters of the transport. They are here, so that `node` can report them without `network`.

crate::meters! { "network":
    /// Messages that were written to streams, several at a time.
    SEND = "send",
}
