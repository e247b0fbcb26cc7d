//! Fuzzes the Redis front end. The parser must agree with an independent one, and with itself when the input arrives
//! byte by byte. No command may cause a panic, an invalid request, or a reply that is not exactly one frame.

#![no_main]

use bytes::{Bytes, BytesMut};
use libfuzzer_sys::fuzz_target;
use resp_rs::resp2::{self, Frame};
use resp_rs::resp3;
use sloop_resp::{Args, Client, Command, CommandId, Error, Parsed, Parser, credentials};
use sloop_wire::types::{Key, WallTime};

const MAX_BYTES: usize = 1_024;
const NOW: WallTime = WallTime(1_800_000_000_000);

fuzz_target!(|input: &[u8]| {
    let mut input = input;
    let mut client = Client::new(1);
    let mut parser = Parser::default();
    loop {
        let in_pieces = parse_byte_by_byte(parser, input);
        let parsed = parser.parse(input, MAX_BYTES);
        assert_eq!(outline(&parsed), outline(&in_pieces));
        let reference = parse_with_reference(input);
        match parsed {
            Ok(Parsed::Complete { args, bytes }) => {
                if input[0] == b'*' {
                    assert_eq!(reference, Some((args.clone().map(Bytes::copy_from_slice).collect(), bytes)));
                }
                run(&mut client, args);
                input = &input[bytes..];
            }
            Ok(Parsed::Incomplete { .. }) => return assert_eq!(reference, None),
            Err(error) => {
                assert!(reference.is_none_or(|(_, bytes)| bytes > MAX_BYTES));
                return check_error(&error);
            }
        }
    }
});

/// Returns the size of a complete command, `Some(0)` for an incomplete one, and `None` for an error.
fn outline(parsed: &Result<Parsed, Error>) -> Option<usize> {
    parsed.as_ref().ok().map(|parsed| if let Parsed::Complete { bytes, .. } = parsed { *bytes } else { 0 })
}

fn parse_byte_by_byte(mut parser: Parser, input: &[u8]) -> Result<Parsed<'_>, Error> {
    for len in 0..input.len() {
        match parser.parse(&input[..len], MAX_BYTES)? {
            Parsed::Incomplete { missing } => assert!(missing > 0 && len + missing <= MAX_BYTES),
            complete => return Ok(complete),
        }
    }
    parser.parse(input, MAX_BYTES)
}

/// Returns the arguments and the size of a flat array of bulk strings whose lengths are in canonical form.
fn parse_with_reference(input: &[u8]) -> Option<(Vec<Bytes>, usize)> {
    let (frame, _) = resp2::parse_frame(Bytes::copy_from_slice(input)).ok()?;
    let args: Option<Vec<Bytes>> =
        frame.as_array()?.iter().map(|arg| if let Frame::BulkString(arg) = arg { arg.clone() } else { None }).collect();
    let args = args?;
    let canonical = resp2::frame_to_bytes(&frame);
    input.starts_with(&canonical).then_some((args, canonical.len()))
}

fn run(client: &mut Client, args: Args) {
    let id = CommandId::of(&args);
    if let Err(error) = credentials(id, args.clone()) {
        return check_error(&error);
    }
    match client.command(id, args.clone(), NOW) {
        Ok(Command::Reply(reply)) => check_reply(reply),
        Ok(Command::Key(request, _)) => request.validate().expect("the request is valid"),
        Ok(Command::MultiKey(requests, _)) => {
            assert_eq!(requests.len(), requests.filter(|r| r.validate().is_ok()).count())
        }
        Ok(Command::Scan { pattern, .. } | Command::ListKeys(pattern)) => {
            for key in args.filter_map(|arg| Key::new([b"=db0/", arg].concat()).ok()) {
                assert!(!pattern.matches(&key) || key.as_bytes().starts_with(&pattern.prefix()));
            }
        }
        Ok(_) => {}
        Err(error) => check_error(&error),
    }
}

fn check_error(error: &Error) {
    let mut reply = BytesMut::new();
    error.put(&mut reply);
    check_reply(reply.freeze());
}

fn check_reply(reply: Bytes) {
    let (_, rest) = resp3::parse_frame(reply.clone()).unwrap_or_else(|error| panic!("{error}: {reply:?}"));
    assert!(rest.is_empty(), "{reply:?}");
}
