//! How Redis keys appear in a history. A string is one register, and a hash has one for each field, such as
//! `=db0/hash-3#a`.

use std::collections::BTreeMap;

use sloop_checker::linearizable::Reply;
use sloop_client::{Key, Value};

/// The prefix of all keys in the default database.
const PREFIX: &str = "=db0/";

/// The start of a stored hash, which continues as a RESP array of fields and values.
const HASH_MARKER: &[u8] = b"\xffsloop*";

/// Returns the register of a string.
pub(crate) fn string(name: &str) -> Key {
    Key::new(format!("{PREFIX}{name}")).expect("the key is short")
}

/// Returns the register of a field.
pub(crate) fn field(name: &str, field: &str) -> Key {
    string(&format!("{name}#{field}"))
}

/// Returns the key under which the cluster stores a register.
pub(crate) fn stored_key(register: &Key) -> Key {
    let text = String::from_utf8_lossy(register.as_bytes());
    match text.strip_prefix(PREFIX).and_then(|name| name.split_once('#')) {
        Some((name, _)) => string(name),
        None => register.clone(),
    }
}

/// Returns the registers in a stored value: the fields of a hash, or else the key itself.
pub(crate) fn registers(key: &Key, value: &Value) -> BTreeMap<Key, String> {
    let Some(array) = value.as_bytes().strip_prefix(HASH_MARKER) else {
        return BTreeMap::from([(key.clone(), String::from_utf8_lossy(value.as_bytes()).into_owned())]);
    };
    let array = String::from_utf8_lossy(array);
    // No field or value has a line break, so every other line is a length.
    let mut elements = array.split("\r\n").skip(2).step_by(2);
    let mut fields = BTreeMap::new();
    while let (Some(field), Some(value)) = (elements.next(), elements.next())
        && let Ok(register) = Key::new([key.as_bytes(), b"#", field.as_bytes()].concat())
    {
        fields.insert(register, value.to_owned());
    }
    fields
}

/// Returns the reply to a get of any register, given the value and the revision of its [`stored_key`].
///
/// The revision of a Redis key is left out. It also counts the writes to other fields, and does not count a command
/// that succeeds without changing anything.
pub(crate) fn reply_to_get(register: &Key, stored: Option<&Value>, revision: u64) -> Reply {
    match stored.and_then(|stored| registers(&stored_key(register), stored).remove(register)) {
        None => Reply::Read { value: None, revision: 0 },
        value if register.as_bytes().starts_with(PREFIX.as_bytes()) => Reply::Found { value },
        value => Reply::Read { value, revision },
    }
}
