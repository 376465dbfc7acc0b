//! The meters of the cluster layer.

crate::meters! { "network":
    /// Messages that were written to streams, several at a time.
    SEND = "send",
}
