//! Copies a range from one file to another.

use super::{At, BS, CHUNK, Parts, Terms, Written};
use crate::{FileSystem, FsError, Ino, Result};
use cluster::BoxFuture;

impl FileSystem {
    /// Copies data between files, or within one file if the ranges do not overlap. Returns the
    /// number of bytes copied. That is less than `len` only at the end of the source, or if an
    /// error follows a partial copy.
    ///
    /// # Errors
    /// `Invalid` if the ranges overlap, and those of `read` and `write`.
    pub fn copy_range(
        &self,
        from: Ino,
        from_offset: u64,
        to: Ino,
        to_offset: u64,
        len: u64,
    ) -> BoxFuture<'_, Result<u64>> {
        self.copy_range_with((from, from_offset), (to, to_offset), len, Terms::NONE)
    }

    /// Copies data between files, under the given terms for the target.
    ///
    /// # Errors
    /// `Disk(Lost)` if the terms do not allow it, or no longer. Like `Refused`, this holds even
    /// after a partial copy. Those of `copy_range` if nothing was copied.
    pub fn copy_range_with<'a>(
        &'a self,
        source: (Ino, u64),
        target: (Ino, u64),
        len: u64,
        terms: Terms<'a>,
    ) -> BoxFuture<'a, Result<u64>> {
        Box::pin(async move {
            let (from, from_offset) = source;
            let (to, to_offset) = target;
            let disjoint = from_offset.saturating_add(len) <= to_offset
                || to_offset.saturating_add(len) <= from_offset;
            if from == to && !disjoint {
                return Err(FsError::Invalid("the ranges overlap"));
            }

            // Do not copy data that is appended to the source meanwhile, perhaps by this very copy.
            let size = self.attributes(from).await?.size;
            let len = len.min(size.saturating_sub(from_offset));
            let parts = Parts::new(self.disk(), to, terms);
            let terms = Terms {
                allowed: &|| parts.allowed(),
                ..terms
            };
            let mut copied = 0;

            while copied < len {
                let at = from_offset.saturating_add(copied);
                // From the second round on, copy whole blocks. These need not be copied byte by
                // byte in memory.
                let want = (len - copied).min(CHUNK - at % BS);
                let step = async {
                    let data = self.read(from, at, want as u32).await?;
                    if data.is_empty() {
                        return Ok(0);
                    }
                    let at = At::Offset(to_offset.saturating_add(copied));
                    let (_, count) = self
                        .write_parts(to, at, &data.into_payload(), terms)
                        .await
                        .some()?;
                    parts.done();
                    Ok::<u64, FsError>(count)
                };

                match step.await {
                    Ok(0) => break,
                    Ok(written) => copied += written,
                    Err(error) => {
                        let partial = Written {
                            offset: to_offset,
                            count: copied,
                            rest: Some(error),
                        };
                        return partial.some().map(|(_, count)| count);
                    }
                }
            }

            Ok(copied)
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::ops::data::Payload;
    use crate::store::call::Author;
    use crate::testing::fixture::fixture;
    use sld::{CommitMark, ObjectId};
    use std::sync::atomic::{AtomicBool, Ordering};

    /// A program that is blocked after its first commit.
    struct CommitsOnce {
        target: Ino,
        has_committed: AtomicBool,
    }

    impl Author for CommitsOnce {
        fn object(&self) -> ObjectId {
            self.target.object()
        }

        fn may_commit(&self) -> bool {
            !self.has_committed.swap(true, Ordering::Relaxed)
        }

        fn replaces(&self, _ino: Ino, _generation: u64) {}

        fn committed(&self, _objects: &[ObjectId], _mark: CommitMark) {}
    }

    #[tokio::test]
    async fn a_refusal_fails_a_partial_copy() {
        let f = fixture(&[2048]).await;
        let source = f.file(b"source").await;
        let target = f.file(b"target").await;
        let payload = Payload::new(0, &vec![1; 2 * CHUNK as usize]);
        f.fs.write(source, At::End, payload, false).await.unwrap();

        let fs = f.fs.for_call(None);
        fs.call().unwrap().set_author(CommitsOnce {
            target,
            has_committed: AtomicBool::new(false),
        });
        let copied = fs.copy_range(source, 0, target, 0, 2 * CHUNK).await;
        assert_eq!(copied, Err(FsError::Refused));
        assert_eq!(f.fs.attributes(target).await.unwrap().size, CHUNK);
    }
}
