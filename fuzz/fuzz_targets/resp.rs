//! Fuzzes the Redis front end. The parser must agree with an independent one, and with itself when the input arrives
//! byte by byte. No command may cause a panic, an invalid request, or a reply that is not exactly one frame.
//! The input also serves as a stored sorted set, since a client of the binary protocol can write any value.

#![cfg_attr(fuzzing, no_main)]

use bytes::{Bytes, BytesMut};
use resp_rs::resp2::{self, Frame};
use resp_rs::resp3;
use sloop_fuzz::fuzz_target;
use sloop_resp::{Args, Client, Clocks, Command, CommandId, Error, Parsed, Parser, ProgramRunner, credentials};
use sloop_wire::message::{EditResult, Reply, Request};
use sloop_wire::types::{Key, Value, WallTime};

const MAX_BYTES: usize = 1_024;
const NOW: WallTime = WallTime(1_800_000_000_000);

/// A sorted set with one member.
const SORTED_SET: &[u8] = b"\xffsloopz\x01\0\0\0\0\0\0\0\xf8\x3f\x01a";
const LIST: &[u8] = b"\xffsloopl\x02\0\0\0\x01a\x01\x01b\x01";
const SET: &[u8] = b"\xffsloops\x02\0\0\0\x01a\x01b";

fuzz_target!(|input: &[u8]| {
    check_decoder(input);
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
        Ok(command @ (Command::Key(..) | Command::Query(..))) => {
            for stored in [None, Some(&b"1.5"[..]), Some(SORTED_SET), Some(LIST), Some(SET)] {
                run_on_value(&command, client, stored);
            }
        }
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

/// Whatever a write makes of a stored sorted set must decode, and encode to the same bytes again.
fn check_decoder(input: &[u8]) {
    let run = |command: &[u8], stored: &[u8]| {
        let args = Args::parse(command).expect("the command is valid");
        let mut client = Client::new(1);
        let command = client.command(CommandId::of(&args), args, NOW).expect("the command is supported");
        run_on_value(&command, &client, Some(stored))
    };
    const REMOVE_NOTHING: &[u8] = b"*4\r\n$15\r\nZREMRANGEBYRANK\r\n$1\r\nk\r\n$1\r\n1\r\n$1\r\n0\r\n";
    let stored = [&b"\xffsloopz"[..], input].concat();
    run(b"*3\r\n$5\r\nZSCAN\r\n$1\r\nk\r\n$1\r\n0\r\n", &stored);
    if let Some(added) = run(b"*4\r\n$7\r\nZINCRBY\r\n$1\r\nk\r\n$1\r\n1\r\n$1\r\na\r\n", &stored) {
        assert_eq!(run(REMOVE_NOTHING, added.as_bytes()).as_ref(), Some(&added));
    }
}

/// Runs a command on a key for which every request returns `stored`. Returns the value that a program has written.
fn run_on_value(command: &Command, client: &Client, stored: Option<&[u8]>) -> Option<Value> {
    let previous = stored.map(|stored| Value::new(Bytes::copy_from_slice(stored)).expect("the input is small"));
    let found = || Ok(Reply::Edit(EditResult { applied: true, previous: previous.clone(), ..EditResult::default() }));
    let (mut reply, mut written) = (BytesMut::new(), None);
    match command {
        Command::Query(_, query) => query.put(&mut reply, client.protocol, &found()),
        Command::Key(request, format) => {
            request.validate().expect("the request is valid");
            let mut apply = |request: &Request| {
                written = request.value().cloned();
                found()
            };
            let clocks = Clocks { monotonic_time: Default::default, cpu_time: Default::default };
            let previous = ProgramRunner::new(clocks, 0).run(request.program()?, NOW, &mut apply).unwrap_or_else(Some);
            let outcome = Ok(Reply::Edit(EditResult { previous, ..EditResult::default() }));
            format.put(&mut reply, client.protocol, &outcome, NOW);
        }
        _ => return None,
    }
    check_reply(reply.freeze());
    written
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
