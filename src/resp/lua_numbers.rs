//! Converts text to numbers as the scripts of Redis do.

use mlua::{Lua, Value};

use crate::error::Error;

/// Implements `tonumber`.
pub(crate) fn to_number(lua: &Lua, (value, base): (Value, Value)) -> mlua::Result<Option<f64>> {
    let bad_argument = || mlua::Error::external(Error::new("ERR bad argument to 'tonumber'"));
    let base = if base.is_nil() { Some(10) } else { coerce(lua, base)?.map(|base| base as u32) };
    match base {
        Some(10) => coerce(lua, value),
        Some(base @ 2..=36) => {
            let text = lua.coerce_string(value)?.ok_or_else(bad_argument)?;
            Ok(str::from_utf8(until_zero(&text.as_bytes())).ok().and_then(|text| parse_unsigned(text, base)))
        }
        _ => Err(bad_argument()),
    }
}

/// Converts a number, or a string up to its first zero byte. `lua_doubles.h` has Lua parse it with `strtod`.
fn coerce(lua: &Lua, value: Value) -> mlua::Result<Option<f64>> {
    match &value {
        Value::String(text) if text.as_bytes().contains(&0) => {
            lua.coerce_number(Value::String(lua.create_string(until_zero(&text.as_bytes()))?))
        }
        _ => lua.coerce_number(value),
    }
}

/// Parses like `strtoul`, which saturates, and wraps negative numbers around.
fn parse_unsigned(text: &str, base: u32) -> Option<f64> {
    let text = text.trim_matches([' ', '\t', '\n', '\x0b', '\x0c', '\r']);
    let unsigned = text.strip_prefix(['-', '+']).unwrap_or(text);
    let hex_digits = unsigned.strip_prefix('0').and_then(|rest| rest.strip_prefix(['x', 'X']));
    let digits = if base == 16 { hex_digits.unwrap_or(unsigned) } else { unsigned };
    if digits.is_empty() || !digits.chars().all(|digit| digit.is_digit(base)) {
        return None;
    }
    let number = match u64::from_str_radix(digits, base) {
        Ok(number) if text.starts_with('-') => number.wrapping_neg(),
        Ok(number) => number,
        Err(_) => u64::MAX,
    };
    Some(number as f64)
}

/// Returns the part of a string that a C function sees.
pub(crate) fn until_zero(text: &[u8]) -> &[u8] {
    text.split(|byte| *byte == 0).next().unwrap_or_default()
}
