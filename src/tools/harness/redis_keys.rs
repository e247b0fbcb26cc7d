//! How Redis keys appear in a history. A string is one register, and a hash has one for each field, such as
//! `=db0/hash-3#a`.

use std::collections::BTreeMap;

use sloop_checker::linearizable::Reply;
use sloop_client::{Key, Value};
use sloop_wire::message::hash;

/// The prefix of all keys in the default database.
const PREFIX: &str = "=db0/";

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
    let text = |bytes| String::from_utf8_lossy(bytes).into_owned();
    let Ok(fields) = hash::decode(Some(value)) else { return BTreeMap::from([(key.clone(), text(value.as_bytes()))]) };
    let register = |name| Key::new([key.as_bytes(), b"#", name].concat()).ok();
    fields.into_iter().filter_map(|[name, value]| Some((register(name)?, text(value)))).collect()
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
