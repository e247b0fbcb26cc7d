//! Converts between numbers and text as the scripts of Redis do.

use mlua::{Lua, Value};

use crate::error::Error;
use crate::reply::format_float;

/// Implements `tonumber`.
pub(crate) fn to_number(lua: &Lua, (value, base): (Value, Value)) -> mlua::Result<Value> {
    let base = if base.is_nil() { Some(10.0) } else { float(&to_number(lua, (base, Value::Nil))?) };
    let bad_argument = || mlua::Error::external(Error::new("ERR bad argument to 'tonumber'"));
    let base = base.map(|base| base as u32).filter(|base| (2..=36).contains(base)).ok_or_else(bad_argument)?;
    let parse = |text: &[u8]| {
        let text = str::from_utf8(until_zero(text)).ok()?.trim_matches([' ', '\t', '\n', '\x0b', '\x0c', '\r']);
        if base == 10 { parse_number(lua, text) } else { parse_unsigned(text, base) }
    };
    let number = match (&value, float(&value)) {
        (Value::String(text), _) => parse(&text.as_bytes()),
        (_, Some(_)) if base == 10 => Some(value),
        (_, Some(number)) => parse(format_float(number).as_bytes()),
        _ if base == 10 => None,
        _ => return Err(bad_argument()),
    };
    Ok(number.unwrap_or(Value::Nil))
}

/// Parses like `strtod`, which also accepts `inf`, `nan` and hexadecimal numbers.
fn parse_number(lua: &Lua, text: &str) -> Option<Value> {
    match text.parse() {
        Ok(0) if text.starts_with('-') => return Some(Value::Number(-0.0)),
        Ok(integer) => return Some(Value::Integer(integer)),
        Err(_) => {}
    }
    if let Ok(number) = text.parse() {
        return Some(Value::Number(number));
    }
    strip_hex_prefix(text.trim_start_matches(['-', '+']))?;
    // Without an exponent, Lua would wrap the number around.
    let text = lua.create_string(if text.contains(['p', 'P']) { text.to_owned() } else { format!("{text}p0") }).ok()?;
    let number = lua.coerce_number(Value::String(text)).ok()??;
    let is_integer = number.fract() == 0.0 && number.abs() < i64::MAX as f64;
    Some(if is_integer { Value::Integer(number as i64) } else { Value::Number(number) })
}

/// Parses like `strtoul`, which saturates, and wraps negative numbers around.
fn parse_unsigned(text: &str, base: u32) -> Option<Value> {
    let unsigned = text.strip_prefix(['-', '+']).unwrap_or(text);
    let digits = if base == 16 { strip_hex_prefix(unsigned).unwrap_or(unsigned) } else { unsigned };
    if digits.is_empty() || !digits.chars().all(|digit| digit.is_digit(base)) {
        return None;
    }
    let number = match u64::from_str_radix(digits, base) {
        Ok(number) if text.starts_with('-') => number.wrapping_neg(),
        Ok(number) => number,
        Err(_) => u64::MAX,
    };
    Some(i64::try_from(number).map_or(Value::Number(number as f64), Value::Integer))
}

fn strip_hex_prefix(text: &str) -> Option<&str> {
    text.strip_prefix('0')?.strip_prefix(['x', 'X'])
}

pub(crate) fn float(value: &Value) -> Option<f64> {
    match value {
        Value::Integer(number) => Some(*number as f64),
        Value::Number(number) => Some(*number),
        _ => None,
    }
}

/// Returns the part of a string that a C function sees.
pub(crate) fn until_zero(text: &[u8]) -> &[u8] {
    text.split(|byte| *byte == 0).next().unwrap_or_default()
}
