//! The size of a key's fields, and its limits.

use std::collections::BTreeMap;

use sloop_wire::limits::{MAX_FIELDS, MAX_FIELDS_BYTES, MAX_RESTORED_BYTES, MAX_VERSION_SET_BYTES};
use sloop_wire::message::VersionLimit;

use super::{Version, VersionExtras, VersionSet};

impl VersionSet {
    /// Merges can push a key over the limits on fields. It then still accepts the patches that do not make it larger.
    pub(super) fn check_field_limits(&self, after: &VersionSet, is_restore: bool) -> Result<(), VersionLimit> {
        let bytes = after.bytes();
        let max = if is_restore { MAX_RESTORED_BYTES } else { MAX_VERSION_SET_BYTES };
        if bytes > max {
            return Err(VersionLimit::Bytes { bytes, max });
        }
        // One version is the receipt.
        if is_restore || (after.versions.len() <= MAX_FIELDS + 1 && bytes <= MAX_FIELDS_BYTES) {
            return Ok(());
        }
        let (fields, bytes) = after.field_count_and_bytes();
        if fields > MAX_FIELDS && fields > self.field_count_and_bytes().0 {
            return Err(VersionLimit::Fields { fields, max: MAX_FIELDS });
        }
        if bytes > MAX_FIELDS_BYTES && bytes > self.field_count_and_bytes().1 {
            return Err(VersionLimit::FieldBytes { bytes, max: MAX_FIELDS_BYTES });
        }
        Ok(())
    }

    /// Returns the number of fields and their size in bytes, counting only the largest sibling of each.
    fn field_count_and_bytes(&self) -> (usize, usize) {
        let mut sizes = BTreeMap::new();
        for (version, value) in self.with_values() {
            let Some(name) = version.name() else { continue };
            let bytes = name.len() + if version.is_counter() { size_of::<i64>() } else { value.len() };
            let largest = sizes.entry((name, version.is_counter())).or_insert(0);
            *largest = bytes.max(*largest);
        }
        (sizes.len(), sizes.values().sum())
    }

    /// Returns the memory that the fields take beyond [`VersionSet::bytes`]. Each has three allocations.
    pub fn field_overhead_bytes(&self) -> usize {
        self.versions.fields() * (size_of::<Version>() + size_of::<VersionExtras>())
    }
}
