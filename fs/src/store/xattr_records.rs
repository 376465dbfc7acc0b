//! Reads the records of extended attributes.
//!
//! Excludes: where they are stored, and their changes (`ops::xattr`).

use super::format::get_u32;
use crate::acl::{self, Acl};
use crate::error::{FsError, Result};
use bytes::Bytes;
use cluster::BlockNo;

/// Maximum length of a value.
pub const VALUE_MAX: usize = 64 * 1024;
/// Size of a record without its name and value.
pub(crate) const RECORD_HEAD: usize = 5;

/// The names and the values in a stream, in its order.
pub(crate) fn records(mut stream: Bytes, at: BlockNo) -> Result<Vec<(Vec<u8>, Bytes)>> {
    let mut records = Vec::new();
    let bad = || FsError::corrupt(at, "damaged extended attributes");
    while !stream.is_empty() {
        if stream.len() < RECORD_HEAD {
            return Err(bad());
        }

        let name_len = usize::from(stream[0]);
        let value_len = get_u32(&stream, 1) as usize;
        if value_len > VALUE_MAX || stream.len() < RECORD_HEAD + name_len + value_len {
            return Err(bad());
        }

        let name = stream.slice(RECORD_HEAD..RECORD_HEAD + name_len).to_vec();
        let value = stream.slice(RECORD_HEAD + name_len..RECORD_HEAD + name_len + value_len);
        records.push((name, value));
        stream = stream.slice(RECORD_HEAD + name_len + value_len..);
    }

    Ok(records)
}

/// The access list in a stream, unless it is missing or damaged.
pub(super) fn access_list_in(stream: &Bytes) -> Option<Acl> {
    let all = records(stream.clone(), BlockNo::unpack(0)).ok()?;
    let (_, value) = all.iter().find(|(name, _)| name == acl::ACCESS)?;
    Acl::decode(value).ok()?
}
