//! The hedge budget, a token bucket that limits hedged requests.
//!
//! A hedge is a second request to another replica. If the first replica is unresponsive, the hedge adds no load and is
//! exempt from the budget. If it is merely slow, the hedge does add load, which could push a busy cluster into
//! overload. Such hedges therefore cost tokens, which successful requests earn, as in gRPC's retry throttling.

use std::time::Duration;

/// Capacity of the bucket, in hedges. It is large enough to cover the burst at the start of a failure.
const MAX_BURST: u32 = 128;

/// Tokens per hedge.
const COST: u32 = 100;

/// A token bucket for hedged requests. It starts empty.
#[derive(Clone, Copy, Debug)]
pub struct HedgeBudget {
    /// Tokens that each successful request adds.
    percent: u32,
    tokens: u32,
}

impl HedgeBudget {
    /// Creates a budget that allows hedging up to `percent` percent of requests; 0 disables hedging.
    pub fn new(percent: u8) -> HedgeBudget {
        HedgeBudget { percent: percent.into(), tokens: 0 }
    }

    /// Adds the tokens for a successful request.
    #[inline]
    pub fn on_success(&mut self) {
        self.tokens = (self.tokens + self.percent).min(MAX_BURST * COST);
    }

    /// Adds the tokens for a successful request that follows the previous one after `pause`. It earns at least one
    /// hedge per second of that pause, up to one, as in Finagle's retry budget. A client with little traffic could
    /// otherwise hedge almost nothing.
    pub fn on_success_after(&mut self, pause: Duration) {
        let for_pause = (COST * pause.min(Duration::from_secs(1)).as_millis() as u32) / 1_000;
        self.tokens = (self.tokens + self.percent.max(for_pause)).min(MAX_BURST * COST);
    }

    /// Takes the tokens for one hedge. Returns false if there are too few.
    pub fn try_acquire(&mut self) -> bool {
        if self.tokens < COST {
            return false;
        }
        self.tokens -= COST;
        true
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Counts the hedges that the budget allows after `successes` more successful requests.
    fn hedges_after(budget: &mut HedgeBudget, successes: usize) -> usize {
        for _ in 0..successes {
            budget.on_success();
        }
        (0..).take_while(|_| budget.try_acquire()).count()
    }

    #[test]
    fn budget_limits_hedge_rate_and_burst() {
        let mut budget = HedgeBudget::new(5);
        assert_eq!(hedges_after(&mut budget, 0), 0, "the budget starts empty");
        assert_eq!(hedges_after(&mut budget, 100), 5);
        assert_eq!(hedges_after(&mut budget, 100_000), 128);
    }

    #[test]
    fn quiet_client_earns_one_hedge_per_second() {
        for (pause_ms, hedges) in [(1, 2), (100, 10), (5_000, 100)] {
            let mut budget = HedgeBudget::new(2);
            for _ in 0..100 {
                budget.on_success_after(Duration::from_millis(pause_ms));
            }
            assert_eq!(hedges_after(&mut budget, 0), hedges);
        }
    }

    #[test]
    fn hedging_can_be_turned_off() {
        assert_eq!(hedges_after(&mut HedgeBudget::new(0), 1_000), 0);
    }
}
