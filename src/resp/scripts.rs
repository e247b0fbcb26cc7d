//! The arguments of EVAL, and the cache of sources for EVALSHA.

use std::collections::{BTreeMap, VecDeque};

use bytes::BytesMut;

use crate::database::too_long;
use crate::error::{Error, quote};
use crate::lua::{MAX_ARGS, Script, sha1_hex};
use crate::parser::{Args, keyword};
use crate::reply::{OK, put_array, put_bulk, put_bulks, put_integer};
use crate::strings::integer;
use crate::table::CommandId;

const MAX_SOURCE_BYTES: usize = 16 * 1024;

/// Beyond this many scripts, a cache forgets the oldest.
const MAX_SCRIPTS: usize = 256;

/// Parses the arguments that follow the name of an EVAL.
pub(crate) fn parse_eval(mut args: Args<'_>) -> Result<Script<'_>, Error> {
    let source = check_source(args.required()?)?;
    let key = match integer(args.required()?)? {
        ..0 => return Err(Error::new("ERR Number of keys can't be negative")),
        keys if keys > args.len() as i64 => {
            return Err(Error::new("ERR Number of keys can't be greater than number of args"));
        }
        0 => None,
        1 => args.next(),
        keys => return Err(Error::unsupported(format!("a script can have one key, but this one has {keys}"))),
    };
    if args.len() > MAX_ARGS {
        return Err(Error::unsupported(format!("a script can have at most {MAX_ARGS} arguments")));
    }
    let (source, declares_writes) = parse_shebang(source)?;
    Ok(Script { source, declares_writes, key, args })
}

/// Removes a first line such as `#!lua flags=no-writes`. If there is one, also returns whether it allows writes.
fn parse_shebang(source: &[u8]) -> Result<(&[u8], Option<bool>), Error> {
    if !source.starts_with(b"#!") {
        return Ok((source, None));
    }
    let end = source.iter().position(|byte| *byte == b'\n').ok_or(Error::new("ERR Invalid script shebang"))?;
    let invalid = |what: &str, word: &[u8]| Error::new(format!("ERR {what}: {}", quote(word)));
    let mut words = source[..end].split(u8::is_ascii_whitespace).filter(|word| !word.is_empty());
    let engine = words.next().unwrap_or_default();
    if engine != b"#!lua" {
        return Err(invalid("Unexpected engine in script shebang", engine));
    }
    let mut may_write = true;
    for word in words {
        let flags = word.strip_prefix(b"flags=").ok_or_else(|| invalid("Unknown lua shebang option", word))?;
        if flags.is_empty() {
            continue;
        }
        for flag in flags.split(|byte| *byte == b',') {
            match flag {
                b"no-writes" => may_write = false,
                b"allow-oom" | b"allow-stale" | b"no-cluster" | b"allow-cross-slot-keys" => {}
                _ => return Err(invalid("Unexpected flag in script shebang", flag)),
            }
        }
    }
    Ok((&source[end..], Some(may_write)))
}

fn check_source(source: &[u8]) -> Result<&[u8], Error> {
    if source.len() > MAX_SOURCE_BYTES { Err(too_long("script", source.len(), MAX_SOURCE_BYTES)) } else { Ok(source) }
}

/// The sources of up to 256 scripts of 16 KiB, by their SHA-1.
#[derive(Debug, Default)]
pub struct ScriptCache {
    sources: BTreeMap<String, Box<[u8]>>,
    oldest_first: VecDeque<String>,
}

impl ScriptCache {
    /// Returns the encoded EVAL that replaces an EVALSHA of a known script. Remembers any source in the command.
    pub fn resolve(&mut self, id: CommandId, mut args: Args) -> Option<BytesMut> {
        id.check(&args).ok()?;
        let script = args.nth(if id.name() == "script|load" { 2 } else { 1 })?;
        let name = match id.name() {
            "evalsha" => "eval",
            "evalsha_ro" => "eval_ro",
            "eval" | "eval_ro" | "script|load" => {
                self.insert(check_source(script).ok()?);
                return None;
            }
            _ => return None,
        };
        let mut out = BytesMut::new();
        put_bulks(&mut out, [name.as_bytes(), self.get(script)?].into_iter().chain(args));
        Some(out)
    }

    /// Runs a subcommand of SCRIPT, and returns its reply.
    ///
    /// # Errors
    /// The reply to invalid arguments.
    pub fn run(&mut self, id: CommandId, mut args: Args) -> Result<BytesMut, Error> {
        let mut out = BytesMut::new();
        args.nth(1);
        match id.name() {
            "script|load" => put_bulk(&mut out, self.insert(check_source(args.required()?)?)),
            "script|exists" if args.len() > MAX_ARGS => {
                return Err(Error::unsupported(format!("SCRIPT EXISTS takes at most {MAX_ARGS} digests")));
            }
            "script|exists" => {
                put_array(&mut out, args.len());
                args.for_each(|digest| put_integer(&mut out, self.get(digest).is_some().into()));
            }
            _ if args.len() > 1 || args.any(|arg| keyword(arg, &["sync", "async"]).is_none()) => {
                return Err(Error::new("ERR SCRIPT FLUSH only support SYNC|ASYNC option"));
            }
            _ => {
                *self = ScriptCache::default();
                out.extend_from_slice(OK);
            }
        }
        Ok(out)
    }

    fn get(&self, digest: &[u8]) -> Option<&[u8]> {
        self.sources.get(&quote(digest).to_ascii_lowercase()).map(Box::as_ref)
    }

    fn insert(&mut self, source: &[u8]) -> String {
        let digest = sha1_hex(source);
        if !self.sources.contains_key(&digest) {
            self.sources.insert(digest.clone(), source.into());
            self.oldest_first.push_back(digest.clone());
        }
        if let Some(oldest) = self.oldest_first.pop_front_if(|_| self.sources.len() > MAX_SCRIPTS) {
            self.sources.remove(&oldest);
        }
        digest
    }
}
