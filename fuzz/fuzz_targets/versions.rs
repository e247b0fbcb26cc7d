//! Fuzzes the decoding of versions and layouts, which come from disk and from peers. No input may cause a panic,
//! decoded values must round-trip, and merging versions must be idempotent and commutative.

#![cfg_attr(fuzzing, no_main)]

use bytes::BytesMut;
use sloop_fuzz::fuzz_target;
use sloop_replication::causality::encoding::{decode_versions, encode_versions, get_versions};
use sloop_replication::codec::layout::{get_layout, put_layout};
use sloop_wire::Reader;

fuzz_target!(|bytes: &[u8]| {
    let Some((&selector, bytes)) = bytes.split_first() else { return };
    let mut reader = Reader::new(bytes);
    match selector % 2 {
        0 => {
            let Ok(versions) = get_versions(&mut reader) else { return };
            assert_eq!(decode_versions(&encode_versions(&versions)).as_ref(), Ok(&versions));
            assert_eq!(versions.join(&versions), versions);
            let Ok(other) = get_versions(&mut reader) else { return };
            assert_eq!(versions.join(&other), other.join(&versions));
        }
        _ => {
            let Ok(layout) = get_layout(&mut reader) else { return };
            let _ = layout.validate(None);
            let mut encoded = BytesMut::new();
            put_layout(&mut encoded, &layout);
            assert_eq!(get_layout(&mut Reader::new(&encoded)), Ok(layout));
        }
    }
});
