//! Divides the CPU time that a core spends on scripts and collections between tenants, with leaky buckets.

use std::collections::BTreeMap;
use std::time::Duration;

/// How far a tenant may be in debt and still start a request.
const MAX_DEBT: Duration = Duration::from_millis(4);

/// CPU time is charged this many times, so a tenant gets at most half of a core.
const COST_FACTOR: u32 = 2;

/// If there are several tenants, the part of a script's run beyond this time costs more, so that long runs delay under
/// 1% of the others' requests. A rate limiter needs a few percent of this time.
const LONG_RUN: Duration = Duration::from_micros(250);
const LONG_RUN_WITH_COMMANDS: Duration = Duration::from_millis(4);
const LONG_RUN_COST_FACTOR: u32 = 200;

/// The debt from long runs that is tolerated. One run adds at most half of it, since the machine may have paused.
const MAX_LONG_RUN_DEBT: Duration = Duration::from_secs(2);

/// An EXEC on one key runs without a break, for at most this much CPU time in commands and this much in Lua.
pub(crate) const MAX_COMMAND_TIME: Duration = Duration::from_millis(100);
const MAX_SCRIPT_TIME: Duration = Duration::from_millis(20);

/// The clocks by which programs are limited.
#[derive(Clone, Copy, Debug)]
pub struct Clocks {
    /// Returns the monotonic time. It is read often.
    pub monotonic_time: fn() -> Duration,
    /// Returns the CPU time of the calling thread.
    pub cpu_time: fn() -> Duration,
}

/// When a tenant's debts are paid off, in monotonic time.
#[derive(Default)]
struct PaidAt {
    all_runs: Duration,
    long_runs: Duration,
}

/// The buckets of one core.
#[derive(Default)]
pub(crate) struct CpuShares {
    paid_at: BTreeMap<u64, PaidAt>,
    /// The CPU time of the current request, which has several programs if it is an EXEC.
    command_time: Duration,
    script_time: Duration,
}

impl CpuShares {
    /// Returns whether a tenant may start a request.
    pub(crate) fn admit(&mut self, now: Duration, tenant: u64, is_script: bool) -> bool {
        (self.command_time, self.script_time) = Default::default();
        self.paid_at.get(&tenant).is_none_or(|paid_at| {
            paid_at.all_runs <= now + MAX_DEBT && (!is_script || paid_at.long_runs <= now + MAX_LONG_RUN_DEBT)
        })
    }

    pub(crate) fn is_out_of_time(&self) -> bool {
        self.command_time > MAX_COMMAND_TIME || self.script_time > MAX_SCRIPT_TIME
    }

    /// Charges a run that has just ended. For a script, `script_time` is the part that it has spent in Lua.
    pub(crate) fn charge(&mut self, now: Duration, tenant: u64, cpu_time: Duration, script_time: Option<Duration>) {
        let (is_script, script_time) = (script_time.is_some(), script_time.unwrap_or_default());
        self.command_time += cpu_time.saturating_sub(script_time);
        self.script_time += script_time;
        let excess = script_time.saturating_sub(LONG_RUN).max(cpu_time.saturating_sub(LONG_RUN_WITH_COMMANDS));
        let excess = if is_script && tenant != 0 { excess } else { Duration::ZERO };
        let paid_at = self.paid_at.entry(tenant).or_default();
        paid_at.all_runs = paid_at.all_runs.max(now.saturating_sub(cpu_time)) + cpu_time * COST_FACTOR;
        paid_at.long_runs = paid_at.long_runs.max(now) + (excess * LONG_RUN_COST_FACTOR).min(MAX_LONG_RUN_DEBT / 2);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MS: Duration = Duration::from_millis(1);

    #[test]
    fn long_runs_delay_only_their_own_tenant() {
        let mut shares = CpuShares::default();
        for now in [10, 20, 30].map(|ms| ms * MS) {
            assert!(shares.admit(now, 7, true));
            shares.charge(now + 5 * MS, 7, 5 * MS, Some(5 * MS));
        }
        assert!(
            shares.admit(35 * MS, 8, true) && !shares.admit(500 * MS, 7, true) && shares.admit(1_000 * MS, 7, true)
        );
    }

    #[test]
    fn sole_tenant_gets_half_of_the_time() {
        let mut shares = CpuShares::default();
        let mut runs = 0;
        for now in (0..1_000).map(|ms| ms * MS) {
            if shares.admit(now, 0, true) {
                shares.charge(now + MS, 0, MS, Some(MS));
                runs += 1;
            }
        }
        assert!((500..505).contains(&runs), "{runs} runs");
    }
}
