//! The budget of hedges: extra requests to replicas, in place of those that are only slow.
//!
//! A hedge in place of a silent replica adds no load, and is free. A hedge in place of a slow replica adds load, which
//! a cluster at its limit cannot bear. So requests that ended well pay for these hedges, as in gRPC's retry throttling.

/// The largest budget, in hedges: enough for the first moments of a fault.
const MAX_BURST: u32 = 128;

/// What one hedge costs.
const COST: u32 = 100;

/// How many more hedges may be sent. It starts empty.
#[derive(Clone, Copy, Debug)]
pub struct HedgeBudget {
    /// Hundredths of a hedge that each request which ends well adds.
    percent: u32,
    credit: u32,
}

impl HedgeBudget {
    /// A budget of at most `percent` hedges for 100 requests; 0 turns hedging off.
    pub fn new(percent: u8) -> HedgeBudget {
        HedgeBudget { percent: percent.into(), credit: 0 }
    }

    /// A request has ended well.
    #[inline]
    pub fn on_success(&mut self) {
        self.credit = (self.credit + self.percent).min(MAX_BURST * COST);
    }

    /// Takes one hedge out of the budget. False if the budget is empty.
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
