//! Fuzzes the Lua sandbox. No script may crash the process, get a reply that is not exactly one frame, or change what
//! the next script sees.

#![cfg_attr(fuzzing, no_main)]

use bytes::Bytes;
use resp_rs::resp2;
use sloop_fuzz::fuzz_target;
use sloop_resp::{Args, Client, Clocks, Command, CommandId, ProgramRunner};
use sloop_wire::message::{EditResult, Reply, Request};
use sloop_wire::types::WallTime;

const NOW: WallTime = WallTime(1_800_000_000_000);

const PROBE: &[u8] =
    b"return type(next(_ENV) or next(math) or next(string) or next(table) or next(redis)) .. ARGV[1]:len()";

fuzz_target!(|source: &[u8]| {
    // With stopped clocks, only the limit on checks ends a loop.
    let mut runner = ProgramRunner::new(Clocks { monotonic_time: Default::default, cpu_time: Default::default }, 0);
    let Some(reply) = eval(&mut runner, source) else { return };
    let (_, rest) = resp2::parse_frame(reply.clone()).unwrap_or_else(|error| panic!("{error}: {reply:?}"));
    assert!(rest.is_empty(), "{reply:?}");
    assert_eq!(eval(&mut runner, PROBE).expect("the probe is short"), "$4\r\nnil1\r\n");
});

/// Runs a script on a key for which every request returns the last value that was sent.
fn eval(runner: &mut ProgramRunner, source: &[u8]) -> Option<Bytes> {
    let header = format!("*5\r\n$4\r\nEVAL\r\n${}\r\n", source.len());
    let command = [header.as_bytes(), source, b"\r\n$1\r\n1\r\n$1\r\nk\r\n$1\r\n7\r\n"].concat();
    let args = Args::parse(&command)?;
    let Ok(Command::Key(request, _)) = Client::new(1).command(CommandId::of(&args), args, NOW) else { return None };
    let mut stored = None;
    let mut apply = |request: &Request| {
        request.validate().expect("the request is valid");
        stored = request.value().cloned().or(stored.take());
        Ok(Reply::Edit(EditResult { applied: true, previous: stored.clone(), ..EditResult::default() }))
    };
    let output = runner.run(request.program()?, NOW, &mut apply).unwrap_or_else(Some);
    Some(Bytes::copy_from_slice(output.expect("a script has a reply").as_bytes()))
}
