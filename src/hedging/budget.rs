//! The hedge budget, a token bucket that limits hedged requests.
//!
//! A hedge in place of an unresponsive replica adds no load, and is exempt. A hedge in place of a slow replica does add
//! load, which could push a busy cluster into overload. Successful requests therefore earn the tokens for such hedges,
//! as in gRPC's retry throttling.

/// Capacity of the bucket in hedges, enough for the first moments of a failure.
const MAX_BURST: u32 = 128;

/// Tokens per hedge.
const COST: u32 = 100;

/// A token bucket for hedged requests. It starts empty.
#[derive(Clone, Copy, Debug)]
pub struct HedgeBudget {
    /// Tokens that each successful request adds.
    percent: u32,
    credit: u32,
}

impl HedgeBudget {
    /// Creates a budget that allows hedging up to `percent` percent of requests; 0 disables hedging.
    pub fn new(percent: u8) -> HedgeBudget {
        HedgeBudget { percent: percent.into(), credit: 0 }
    }

    /// Adds the tokens for a successful request.
    #[inline]
    pub fn on_success(&mut self) {
        self.credit = (self.credit + self.percent).min(MAX_BURST * COST);
    }

    /// Takes the tokens for one hedge. Returns false if there are too few.
    pub fn try_acquire(&mut self) -> bool {
        let left = self.credit.checked_sub(COST);
        self.credit = left.unwrap_or(self.credit);
        left.is_some()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn hedges(budget: &mut HedgeBudget) -> usize {
        std::iter::from_fn(|| budget.try_acquire().then_some(())).count()
    }

    #[test]
    fn budget_limits_hedge_rate_and_burst() {
        let mut budget = HedgeBudget::new(5);
        assert_eq!(hedges(&mut budget), 0, "a core that has just started sends none");
        (0..100).for_each(|_| budget.on_success());
        assert_eq!(hedges(&mut budget), 5);
        (0..100_000).for_each(|_| budget.on_success());
        assert_eq!(hedges(&mut budget), 128);
    }

    #[test]
    fn hedging_can_be_turned_off() {
        let mut budget = HedgeBudget::new(0);
        (0..1_000).for_each(|_| budget.on_success());
        assert!(!budget.try_acquire());
    }
}
