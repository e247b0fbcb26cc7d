//! Gives each worker's proposer a runner for the programs of Redis clients. A Lua VM cannot move between threads, so it
//! belongs to the worker's thread rather than to its shard.

use std::cell::RefCell;
use std::time::Duration;

use rustix::time::{ClockId, clock_gettime};
use sloop_resp::{Clocks, ProgramRunner};
use sloop_wire::message::{ApplyRequest, Interpreter, Program};
use sloop_wire::types::{Value, WallTime};

use crate::clock::thread_cpu_time;
use crate::entropy::random_u64;

const CLOCKS: Clocks = Clocks { monotonic_time, cpu_time: thread_cpu_time };

thread_local! {
    static RUNNER: RefCell<ProgramRunner> = RefCell::new(ProgramRunner::new(CLOCKS, random_u64()));
}

fn monotonic_time() -> Duration {
    clock_gettime(ClockId::Monotonic).try_into().unwrap_or_default()
}

#[derive(Debug)]
pub(super) struct RedisInterpreter;

impl Interpreter for RedisInterpreter {
    fn admit(&self, program: &Program) -> bool {
        RUNNER.with_borrow_mut(|runner| runner.admit(program))
    }

    fn exceeded_limit(&self) -> Option<String> {
        RUNNER.with_borrow(ProgramRunner::exceeded_limit)
    }

    fn run(&self, program: &Program, now: WallTime, apply: &mut ApplyRequest) -> Result<Option<Value>, Value> {
        RUNNER.with_borrow_mut(|runner| runner.run(program, now, apply))
    }
}
