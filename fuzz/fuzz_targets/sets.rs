//! Fuzzes sets and layouts, which come from the disk and from peers. No bytes may cause a panic. Decoded data must be
//! the same after it is encoded and decoded again. Decoded sets must follow the rules of joining.

#![no_main]

use bytes::BytesMut;
use libfuzzer_sys::fuzz_target;
use sloop_protocol::codec::layout::{get_layout, put_layout};
use sloop_protocol::codec::sets::{decode_versions, encode_versions, get_set};
use sloop_wire::Reader;

fuzz_target!(|bytes: &[u8]| {
    let Some((&way, bytes)) = bytes.split_first() else { return };
    let mut reader = Reader::new(bytes);
    match way % 2 {
        0 => {
            let Ok(set) = get_set(&mut reader) else { return };
            assert_eq!(decode_versions(&encode_versions(&set)).expect("we wrote it"), set);
            assert_eq!(set.join(&set), set);
            let Ok(other) = get_set(&mut reader) else { return };
            assert_eq!(set.join(&other), other.join(&set));
        }
        _ => {
            let Ok(layout) = get_layout(&mut reader) else { return };
            let _ = layout.validate(None);
            let mut again = BytesMut::new();
            put_layout(&mut again, &layout);
            assert_eq!(get_layout(&mut Reader::new(&again)).expect("we wrote it"), layout);
        }
    }
});
