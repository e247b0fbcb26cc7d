//! The steps that nodes can take.

use super::specification::outcome;
use super::specification::Spec;
use super::*;

// ---- Layouts and quorums ----

impl Scenario {
    pub(super) fn is(&self, mutant: Mutant) -> bool {
        self.mutant == mutant
    }

    fn epoch(&self, stage: u8) -> u8 {
        match self.mutant {
            BallotWithoutEpoch => 0,
            PrepareInOneLayout => stage.min(1),
            _ => stage,
        }
    }

    /// The layouts in each of which a round needs a majority.
    fn layouts(&self, stage: u8, phase: Phase) -> [Nodes; 2] {
        match (self.mutant, stage, phase) {
            (_, 0, _) | (OldMajority, 1, _) | (PrepareInOneLayout, 1, Phase::Prepare) => [self.old; 2],
            (_, 1, _) | (PrepareInOneLayout, 2, Phase::Accept) => [self.old, self.new],
            (_, 3, _) if self.cancels => [self.old; 2],
            _ => [self.new; 2],
        }
    }

    fn replicas(&self, stage: u8) -> Nodes {
        let [one, other] = self.layouts(stage, Phase::Accept);
        one | other
    }

    /// The nodes that a recovery copies from. The old replicas count until the change is complete.
    fn sources(&self, stage: u8) -> Nodes {
        self.replicas(if self.is(RecoveryFromReadLayout) || stage == 3 { stage } else { stage.min(1) })
    }

    fn is_quorum(&self, node: &Node, votes: Nodes) -> bool {
        let is_majority = |layout: &Nodes| layout.count_ones() < 2 * (votes & layout).count_ones();
        self.layouts(node.stage, node.round.phase).iter().all(is_majority)
    }
}

// ---- Acceptors ----

impl World {
    fn higher(&self, one: Id, other: Id) -> Id {
        std::cmp::max_by_key(one, other, |id| (self.proposed[*id as usize].ballot, *id))
    }

    /// The join of two registers, durably. It neither reads nor changes the promise.
    fn merge(&mut self, at: usize, id: Id) {
        (self.nodes[at].held, self.nodes[at].on_disk) = (self.higher(self.nodes[at].held, id), None);
    }

    /// With PrepareInOneLayout, a node also promises the ballot of each register that reaches it.
    fn promise(&self, s: &Scenario, at: usize) -> Ballot {
        let Node { promise, held, .. } = self.nodes[at];
        promise.max(if s.is(PrepareInOneLayout) { self.proposed[held as usize].ballot } else { 0 })
    }

    pub(super) fn is_alive(&self, s: &Scenario, at: usize) -> bool {
        !(self.is_disk_lost && s.removed >> at & 1 == 1)
    }

    /// An acceptor handles the prepare or accept of a round, and responds once all that it has appended is durable.
    fn vote(&self, s: &Scenario, from: usize, at: usize, next: Next) {
        let (Node { ballot, round, stage, .. }, acceptor) = (self.nodes[from], self.nodes[at]);
        let is_stand_in = s.is(NewDiskVotes) && self.is_disk_lost && 1 << at == D;
        let votes = 1 << at | if is_stand_in { s.removed } else { 0 };
        let [one, other] = s.layouts(stage, round.phase);
        let is_old_layout = stage == 0 && 0 < acceptor.stage && !s.is(StaleLayout) && !is_stand_in;
        let is_checked = round.phase == Phase::Prepare || !s.is(PrepareInOneLayout);
        let is_outdated = is_old_layout || (stage == 1 && 1 < acceptor.stage && is_checked);
        let is_outbid = ballot < self.promise(s, at) && !(s.is(AcceptIsMerge) && round.phase == Phase::Accept);
        if votes & (one | other) & !round.votes == 0 || acceptor.recover_from != 0 || is_outdated || is_outbid {
            return;
        }
        let mut w = *self;
        w.nodes[at].promise = acceptor.promise.max(ballot);
        w.merge(at, if round.phase == Phase::Accept { round.register } else { 0 });
        w.nodes[from].round.votes |= votes;
        if round.phase == Phase::Prepare {
            w.nodes[from].round.register = w.higher(round.register, acceptor.held);
            let is_looked_at = s.is(MajorityIsChosen) || s.is(AllIsChosen);
            w.nodes[from].round.differ |= is_looked_at && round.register != acceptor.held;
        } else {
            w.record_vote(s, at, round.register);
        }
        next(&w, format_args!("{} votes for the {:?} of {}", NAME[at], round.phase, NAME[from]));
    }

    /// Takes a step that looks at a node's copy: as the copy is, and after each register that repair can bring.
    pub(super) fn after_repair(&self, s: &Scenario, at: usize, next: Next, step: impl Fn(&World, Next)) {
        step(self, next);
        let node = &self.nodes[at];
        for id in (1..=self.proposals).filter(|id| self.higher(node.held, *id) != node.held) {
            let is_late_accept = s.is(AcceptNotFenced) && node.promise <= self.proposed[id as usize].ballot;
            if self.fenced_out >> id & 1 == 0 || is_late_accept {
                let mut w = *self;
                w.merge(at, id);
                step(&w, &mut |w, words| next(w, format_args!("register {id} reaches {}; {words}", NAME[at])));
            }
        }
    }

    pub(super) fn promise_late(&self, at: usize, next: Next) {
        for ballot in self.ballots.into_iter().filter(|ballot| self.nodes[at].promise < *ballot) {
            let mut w = *self;
            w.nodes[at].promise = ballot;
            next(&w, format_args!("{} promises {ballot}, and the response is lost", NAME[at]));
        }
    }
}

// ---- Proposers ----

impl Scenario {
    /// Applies one try to a register.
    fn apply(&self, register: &mut Register, Try { op, is_retry }: Try) -> Reply {
        let kind = self.ops[op as usize - 1];
        if kind == Get {
            return Reply::Found(register.value, if register.value == 0 { 0 } else { register.revision });
        }
        let is_same_writer = |other: u8| other == op || (0 < other && other.max(op) <= self.of_one_writer);
        let place = register.results.iter().position(|(other, _)| is_same_writer(*other));
        match place.map(|place| register.results[place]) {
            Some((last, reply)) if last == op => return reply,
            Some((last, _)) if op < last => return Reply::Unknown,
            None if op <= register.forgotten && !self.is(EvictedIsNew) => return Reply::Unknown,
            _ => {}
        }
        let reply = match outcome(kind, register.value) {
            None if !is_retry || self.is(RefusalNotRecorded) => return Reply::Refused,
            None => Reply::Refused,
            Some(value) => {
                (register.value, register.has_ttl) = (value, matches!(kind, Lease(_)));
                register.revision += 1;
                Reply::Written(value, register.revision)
            }
        };
        let last = place.unwrap_or(self.results - 1);
        if place.is_none() {
            register.forgotten = register.forgotten.max(register.results[last].0);
        }
        register.results[..=last].rotate_right(1);
        register.results[0] = (op, reply);
        reply
    }
}

impl World {
    fn end_ballot(&mut self, at: usize) {
        let node = &mut self.nodes[at];
        (node.ballot, node.is_prepared, node.round) = (0, false, Round::default());
    }

    /// The worlds in which one more try has reached a proposer. A retry can overtake its first try.
    fn with_try(&self, s: &Scenario) -> Vec<(World, Try)> {
        let (mut all, begun) = (Vec::new(), self.tried | self.retried);
        for (op, kind) in (1..).zip(s.ops) {
            let (bit, reply) = (1 << op, self.replies[op as usize]);
            // Two gets are alike, so they begin in order. For the deepest mutant, all operations do: that saves time.
            let is_ordered = 1 < op && (s.ops[op as usize - 2..][..2] == [Get, Get] || s.is(CheckedBeforeFence));
            let is_early = is_ordered && begun & bit >> 1 == 0;
            let is_closed = reply == Reply::Refused && self.retried & bit == 0;
            let may_retry = *kind != Get && self.retries < s.retries && !is_closed;
            for (is_retry, may) in [(false, self.tried & bit == 0 && !is_early), (true, may_retry)] {
                let mut w = *self;
                *(if is_retry { &mut w.retried } else { &mut w.tried }) |= bit;
                w.retries += u8::from(is_retry);
                if begun & bit == 0 {
                    w.after[op as usize] = self.answered();
                }
                all.extend(may.then_some((w, Try { op, is_retry })));
            }
        }
        all
    }

    /// A proposer begins a round: in its ballot, or in a new one of any rank above its own promise.
    pub(super) fn begin(&self, s: &Scenario, at: usize, next: Next) {
        let node = self.nodes[at];
        let read_layout = s.layouts(node.stage, Phase::Prepare)[0];
        let is_mirrored = s.old == s.new && !s.has_value && self.ballots[0] == 0 && 1 << at == B;
        if (s.proposers & read_layout) >> at & 1 == 0 || node.recover_from != 0 || is_mirrored {
            return;
        }
        let mut ballots = Vec::from_iter((node.ballot != 0 && node.round.phase == Phase::Idle).then_some(node.ballot));
        let used = self.ballots.iter().filter(|ballot| **ballot != 0).count();
        if used < s.ballots {
            let (low, high) = (64 * s.epoch(node.stage) + 1, 64 * s.epoch(node.stage) + 63);
            let mut ends = Vec::from_iter(self.ballots.into_iter().filter(|ballot| (low..high).contains(ballot)));
            ends.extend([low, high]);
            ends.sort();
            ballots.extend(ends.windows(2).map(|gap| gap[0].midpoint(gap[1])).filter(|ballot| node.promise < *ballot));
        }
        if ballots.is_empty() {
            return;
        }
        // The empty batch is the catch-up: a prepare long before the key is used.
        let mut batches = vec![(*self, [Try::default(); 2])];
        for (w, first) in self.with_try(s) {
            batches.push((w, [first, Try::default()]));
            batches.extend(if s.batches { w.with_try(s) } else { vec![] }.into_iter().map(|(w, t)| (w, [first, t])));
        }
        for (ballot, (mut w, batch)) in ballots.iter().flat_map(|b| batches.iter().map(|batch| (*b, *batch))) {
            if ballot != node.ballot {
                w.end_ballot(at);
                (w.ballots[used], w.nodes[at].ballot, w.nodes[at].promise) = (ballot, ballot, ballot);
                w.ballots[..=used].sort();
            } else if batch[0].op == 0 || ballot < node.promise {
                continue;
            }
            w.nodes[at].round = Round { phase: Phase::Prepare, batch, register: node.held, ..Round::default() };
            let ops = Batch(s, batch);
            let name = NAME[at];
            let next_step: Next = &mut |w, words| next(w, format_args!("{name} has ballot {ballot} for{ops}; {words}"));
            match s.is_unreduced {
                true => next_step(&w, format_args!("it sends a prepare")),
                false => w.advance(s, at, next_step),
            }
            if w.nodes[at].is_prepared && !s.is(PrepareInOneLayout) {
                w.after_repair(s, at, next_step, |w, next| w.decide(s, at, false, next));
            }
        }
    }

    /// The next step of a round: a vote, or its end.
    pub(super) fn advance(&self, s: &Scenario, at: usize, next: Next) {
        let has_quorum = |w: &World| s.is_quorum(&w.nodes[at], w.nodes[at].round.votes | 1 << at);
        let Round { phase, batch: [first, _], .. } = self.nodes[at].round;
        let (is_prepare, is_read) = (phase == Phase::Prepare, first.op != 0 && s.ops[first.op as usize - 1] == Get);
        let wants_all =
            s.is_unreduced || if is_prepare { is_read && s.is(AllIsChosen) } else { s.is(OwnVoteNotNeeded) };
        let may_pause = wants_all || if is_prepare { s.collects } else { s.may_forget != 0 };
        self.finish(s, at, next);
        let next: Next = &mut |w, vote| match has_quorum(w) && !may_pause {
            true => w.finish(s, at, &mut |w, end| next(w, format_args!("{vote}; {end}"))),
            false => next(w, vote),
        };
        let voters = each(s.old | s.new).filter(|other| *other != at && self.is_alive(s, *other));
        for other in voters.filter(|_| wants_all || !has_quorum(self)) {
            match is_prepare && (wants_all || s.is(MajorityIsChosen)) {
                true => self.after_repair(s, other, next, |w, next| w.vote(s, at, other, next)),
                false => self.vote(s, at, other, next),
            }
        }
    }

    /// The proposer applies the batch to its own copy. `is_confirmed`: a prepare has succeeded for this batch.
    fn decide(&self, s: &Scenario, at: usize, is_confirmed: bool, next: Next) {
        let Node { held, floor, ballot, round, stage, .. } = self.nodes[at];
        if ballot < self.promise(s, at) {
            return;
        }
        let absent = Register { revision: floor.0, forgotten: floor.1, ..Register::default() };
        let base = if held == 0 { absent } else { self.proposed[held as usize] };
        // The proposer's clock may say anything, unless the value is gone.
        let is_possible = |has_expired: &bool| if *has_expired { base.has_ttl } else { !self.has_dropped_value(s, at) };
        for has_expired in [false, true].into_iter().filter(is_possible) {
            let expired = Register { value: 0, has_ttl: false, revision: base.revision + 1, ..base };
            let (mut w, mut register) = (*self, if has_expired { expired } else { base });
            let replies = round.batch.map(|one| if one.op == 0 { Reply::Unknown } else { s.apply(&mut register, one) });
            if s.is(ExpiryOnRead) && register == expired {
                register = base;
            }
            let is_chosen = held == 0 || base.ballot == ballot || match s.mutant {
                MajorityIsChosen => is_confirmed && !round.differ && held == round.register,
                AllIsChosen => !round.differ && held == round.register && round.votes | 1 << at == s.replicas(stage),
                RefusalNotRewritten => replies[0] == Reply::Refused,
                _ => false,
            };
            let (ops, note) = (Batch(s, round.batch), if has_expired { ", its clock says expired" } else { "" });
            if round.batch[0].op == 0 || (register == base && is_chosen) {
                if is_confirmed || s.is(ReadOwnCopy) {
                    w.answer(s, at, replies);
                    next(&w, format_args!("{} is prepared{note}, and answers{ops}: {:?}", NAME[at], replies[0]));
                }
                continue;
            }
            let mut id = held;
            if !(s.is(RewriteKeepsBallot) && register == base) {
                register.revision += u8::from(s.is(RewriteNewRevision) && register == base);
                w.proposals += 1;
                id = w.proposals;
                w.proposed[id as usize] = Register { ballot, ..register };
            }
            let on_disk = (w.crashes < s.crashes || s.may_forget != 0).then(|| w.nodes[at].on_disk.unwrap_or(held));
            (w.nodes[at].held, w.nodes[at].on_disk) = (w.higher(held, id), on_disk);
            w.record_vote(s, at, id);
            w.nodes[at].round = Round { phase: Phase::Accept, replies, votes: 0, register: id, differ: false, ..round };
            let (name, value) = (NAME[at], register.value);
            next(&w, format_args!("{name} proposes register {id} (value {value}, from {held}{note}) for{ops}"));
        }
    }

    /// The proposer has a majority, with its own durable vote in it.
    pub(super) fn finish(&self, s: &Scenario, at: usize, next: Next) {
        let (mut w, node) = (*self, self.nodes[at]);
        if node.round.phase == Phase::Accept {
            if !s.is_quorum(&node, node.round.votes | 1 << at) {
                return;
            }
            if !(s.is(OwnVoteNotNeeded) && s.is_quorum(&node, node.round.votes)) {
                w.nodes[at].on_disk = None;
            }
            w.answer(s, at, node.round.replies);
            next(&w, format_args!("{} answers{}: {:?}", NAME[at], Batch(s, node.round.batch), node.round.replies[0]));
        } else if s.is_quorum(&node, node.round.votes | 1 << at) && node.promise == node.ballot {
            w.merge(at, if s.is(BaseUnprepared) { 0 } else { node.round.register });
            w.nodes[at].is_prepared = true;
            w.after_repair(s, at, next, |w, next| w.decide(s, at, true, next));
        }
    }

    fn answer(&mut self, s: &Scenario, at: usize, replies: [Reply; 2]) {
        for (Try { op, is_retry }, reply) in std::mem::take(&mut self.nodes[at].round).batch.into_iter().zip(replies) {
            // A client that has sent a retry ignores a refusal of the first try.
            let is_ignored = reply == Reply::Refused && !is_retry && self.retried >> op & 1 == 1;
            if reply != Reply::Unknown && !is_ignored {
                let earlier = std::mem::replace(&mut self.replies[op as usize], reply);
                self.is_broken |= earlier != Reply::Unknown && earlier != reply;
            }
        }
        self.check(s);
    }

    fn check(&mut self, s: &Scenario) {
        let value = u8::from(s.has_value);
        self.is_broken |= !self.is_explained(s, 0, Spec { value, has_ttl: s.has_ttl, revision: value, is_exact: true });
    }
}

// ---- Quorum reads ----

impl World {
    fn record_vote(&mut self, s: &Scenario, at: usize, id: Id) {
        if s.quorum_reads && self.nodes[at].held == id {
            self.voters[id as usize] |= 1 << at;
        }
    }

    /// An acceptor votes for a proposal whose round may have ended.
    pub(super) fn accept_late(&self, s: &Scenario, at: usize, next: Next) {
        let node = self.nodes[at];
        for id in (1..=self.proposals).filter(|id| self.higher(node.held, *id) != node.held) {
            let ballot = self.proposed[id as usize].ballot;
            let is_asked = s.replicas(ballot / 64) >> at & 1 == 1 && self.fenced_out >> id & 1 == 0;
            if is_asked && node.promise <= ballot && node.stage <= ballot / 64 && node.recover_from == 0 {
                let mut w = *self;
                w.nodes[at].promise = ballot;
                w.merge(at, id);
                w.record_vote(s, at, id);
                next(&w, format_args!("{} votes for register {id}, and the response is lost", NAME[at]));
            }
        }
    }

    /// A replica begins to read its own copy, or confirms that of the reader. A read that fails stays unanswered.
    pub(super) fn read(&self, s: &Scenario, at: usize, next: Next) {
        let Node { held, stage, recover_from, .. } = self.nodes[at];
        if recover_from != 0 && !s.is(ReadBeforeRecovery) {
            return;
        }
        if self.read.op != 0 {
            let is_asked = at != self.read.at && s.replicas(self.read.stage) >> at & 1 == 1;
            if is_asked && held == self.read.register && (stage <= self.read.stage || s.is(ReadInOldEpoch)) {
                self.confirm(s, at, next);
            }
            return;
        }
        let is_of_epoch = held == 0 || self.proposed[held as usize].ballot / 64 == stage;
        if stage != 1 && s.replicas(stage) >> at & 1 == 1 && is_of_epoch && !self.has_dropped_value(s, at) {
            for (mut w, Try { op, .. }) in self.with_try(s) {
                if s.ops[op as usize - 1] == Get {
                    w.read = QuorumRead { op, at, register: held, stage, confirmed: 0 };
                    w.confirm(s, at, next);
                }
            }
        }
    }

    /// Counts a durable copy if it is a vote or if the key is absent, and replies once there is a majority.
    fn confirm(mut self, s: &Scenario, at: usize, next: Next) {
        let QuorumRead { op, register: id, stage, .. } = self.read;
        self.nodes[at].on_disk = None;
        self.read.confirmed |= if id == 0 || s.is(CopyIsVote) { 1 << at } else { self.voters[id as usize] & 1 << at };
        if 2 * self.read.confirmed.count_ones() <= s.replicas(stage).count_ones() {
            return next(&self, format_args!("Get#{op} finds register {id} at {}", NAME[at]));
        }
        self.read = QuorumRead::default();
        self.replies[op as usize] = s.apply(&mut self.proposed[id as usize], Try { op, is_retry: false });
        self.check(s);
        next(&self, format_args!("Get#{op} finds register {id} at {}, and returns it", NAME[at]));
    }
}

// ---- Faults, layout changes, garbage collection ----

impl World {
    pub(super) fn fail(&self, s: &Scenario, at: usize, next: Next) {
        let node = self.nodes[at];
        if self.crashes < s.crashes && (node.on_disk.is_some() || s.is(PromiseNotDurable)) {
            let mut w = *self;
            w.restart(s, at);
            w.crashes += 1;
            w.nodes[at].held = node.on_disk.unwrap_or(node.held);
            w.nodes[at].promise = if s.is(PromiseNotDurable) { 0 } else { node.promise };
            next(&w, format_args!("{} crashes, and loses what was not durable", NAME[at]));
        }
        if s.is(TimeoutKeepsBallot) && node.round.phase != Phase::Idle {
            let mut w = *self;
            w.nodes[at].round = Round::default();
            next(&w, format_args!("the round of {} times out", NAME[at]));
        }
        // Repair can bring any old register, so a node that forgets everything also stands for each old image.
        if !self.has_forgotten && self.ballots[0] != 0 && (s.may_forget & s.replicas(node.stage)) >> at & 1 == 1 {
            let oldest = if s.old >> at & 1 == 1 { 0 } else { node.stage };
            for stage in (oldest..=node.stage).filter(|stage| !s.cancels || *stage != 2) {
                let mut w = *self;
                w.restart(s, at);
                w.has_forgotten = true;
                let recover_from = if s.is(NoRecovery) { 0 } else { s.sources(stage) & !(1 << at) };
                let held = Id::from(s.is(ImageBeforeCollection));
                w.nodes[at] = Node { stage, recover_from, held, transfer_from: node.transfer_from, ..Node::default() };
                next(&w, format_args!("{} forgets: damage, or an old image", NAME[at]));
            }
        }
        if node.stage == 2 && node.recover_from & !s.new != 0 {
            let mut w = *self;
            for other in each(s.old | s.new).filter(|other| self.nodes[*other].stage < 2) {
                w.end_ballot(other);
                (w.nodes[other].stage, w.nodes[other].on_disk) = (2, None);
            }
            w.nodes[at].recover_from = s.new & if s.is(RecoveryNotRestarted) { node.recover_from } else { !(1 << at) };
            next(&w, format_args!("all reach step Read, and the change is complete"));
        }
        // A source refuses a node that has an older layout.
        for from in each(node.recover_from).filter(|from| 0 < node.stage || self.nodes[*from].stage == 0) {
            let (mut w, source) = (*self, self.nodes[from]);
            w.copy(from, at, !s.is(RecoveryWithoutBarrier), true);
            w.nodes[at].promise = node.promise.max(if s.is(RecoveryWithoutPromise) { 0 } else { source.promise });
            w.nodes[at].recover_from &= !(1 << from);
            next(&w, format_args!("{} recovers from {}", NAME[at], NAME[from]));
        }
    }

    /// A member that restarts refuses the further steps of garbage collection.
    fn restart(&mut self, s: &Scenario, at: usize) {
        self.end_ballot(at);
        if let Some(on_disk) = self.nodes[at].on_disk.take() {
            let held = self.nodes[at].held;
            self.voters[held as usize] &= !(u8::from(held != on_disk) << at);
        }
        if self.read.at == at && !s.is(ReaderWithoutCopy) {
            self.read = QuorumRead::default();
        }
        self.agreed = if self.is_fenced { self.agreed & !(1 << at) } else { 0 };
        self.tombstone = if self.is_fenced { self.tombstone } else { 0 };
        self.is_drained &= self.is_fenced;
    }

    fn copy(&mut self, from: usize, to: usize, has_barrier: bool, has_floor: bool) {
        if has_barrier {
            self.nodes[from].on_disk = None;
        }
        let Node { held, on_disk, floor, .. } = self.nodes[from];
        self.merge(to, on_disk.unwrap_or(held));
        if has_floor {
            self.raise_floor(to, floor);
        }
    }

    fn raise_floor(&mut self, at: usize, (revision, op): (u8, u8)) {
        let floor = &mut self.nodes[at].floor;
        *floor = (floor.0.max(revision), floor.1.max(op));
    }

    pub(super) fn change_layout(&self, s: &Scenario, at: usize, next: Next) {
        let (node, awaited) = (self.nodes[at], (s.old | s.new) & !s.removed);
        if s.old == s.new || awaited >> at & 1 == 0 {
            return;
        }
        if s.loses_disk && !self.is_disk_lost {
            return next(&World { is_disk_lost: true, ..*self }, format_args!("C loses its disk, and returns as D"));
        }
        let all_reached = |nodes: Nodes, stage| each(nodes).all(|other| stage <= self.nodes[other].stage);
        // A node that neither proposes nor recovers enters step Write as late as it can: with the first copy.
        let recovering = each(awaited).filter(|at| self.nodes[*at].recover_from != 0);
        let active = recovering.fold(s.proposers, |all, at| all | 1 << at);
        let may_advance = active >> at & 1 == 1 && match node.stage {
            0 => true,
            1 if s.cancels && !s.is(CancelAfterRead) => false,
            1 => self.nodes.iter().all(|other| other.transfer_from == 0),
            2 => s.is(PrepareInOneLayout) && all_reached(s.proposers, 2),
            _ => false,
        };
        let may_cancel = s.cancels && active >> at & 1 == 1 && node.stage == 1;
        for stage in [may_advance.then_some(node.stage + 1), may_cancel.then_some(3)].into_iter().flatten() {
            let mut w = *self;
            if !s.is(PrepareInOneLayout) || stage == 1 || node.round.phase != Phase::Accept {
                w.end_ballot(at);
            }
            (w.nodes[at].stage, w.nodes[at].on_disk, w.agreed) = (stage, None, w.agreed & !(1 << at));
            if node.recover_from != 0 {
                w.nodes[at].recover_from = s.sources(stage) & !(1 << at);
            }
            let step = ["step Write", "step Read", "the final layout"][stage as usize - 1];
            next(&w, format_args!("{} enters {step}", NAME[at]));
        }
        for from in each(node.transfer_from).filter(|_| all_reached(active & awaited, 1)) {
            let mut w = *self;
            each(awaited).for_each(|other| w.nodes[other].stage = w.nodes[other].stage.max(1));
            w.agreed = 0;
            w.copy(from, at, false, !s.is(TransferWithoutFloor));
            w.nodes[at].transfer_from &= if s.is(OneSource) { 0 } else { !(1 << from) };
            next(&w, format_args!("{} copies the partition from {}", NAME[at], NAME[from]));
        }
    }

    /// A replica drops an expired value when it agrees to collect it. The fence keeps out the copies that have it.
    fn has_dropped_value(&self, s: &Scenario, at: usize) -> bool {
        let held = self.nodes[at].held;
        let has_agreed = held == self.tombstone && (self.is_fenced || self.agreed >> at & 1 == 1);
        has_agreed && self.proposed[held as usize].has_ttl && !s.is(ValueNotDropped)
    }

    /// One round of garbage collection, before any layout change.
    pub(super) fn collect(&self, s: &Scenario, at: usize, next: Next) {
        let (mut w, node, bit) = (*self, self.nodes[at], 1 << at);
        let register = self.proposed[node.held as usize];
        if node.stage != 0 || s.old & bit == 0 || node.recover_from != 0 {
            return;
        }
        let is_dead = register.value == 0 || register.has_ttl;
        if self.tombstone == 0 && node.held != 0 && is_dead {
            w.tombstone = node.held;
        }
        let holds_it = w.tombstone != 0 && node.held == w.tombstone;
        if holds_it && !self.is_fenced && self.agreed & bit == 0 {
            let last_op = register.results.iter().fold(register.forgotten, |last, (op, _)| last.max(*op));
            let revision = register.revision + u8::from(register.has_ttl);
            w.raise_floor(at, if s.is(NoFloor) { (0, 0) } else { (revision, last_op) });
            (w.nodes[at].on_disk, w.agreed) = (None, w.agreed | bit);
            if w.agreed == s.old {
                w.nodes.iter_mut().for_each(|node| node.round.is_old = node.round.phase != Phase::Idle);
            }
            next(&w, format_args!("{} agrees to collect register {}", NAME[at], node.held));
        } else if !self.is_fenced && self.agreed == s.old {
            // The register need not be chosen, as long as no replica has a higher one when it fences.
            if !self.is_drained && each(s.old).any(|at| self.nodes[at].held != self.tombstone) {
                return;
            }
            for at in (0..4).filter(|at| self.nodes[*at].round.is_old && !s.is(RoundNotDrained)) {
                w.end_ballot(at);
            }
            if s.is(CheckedBeforeFence) && !self.is_drained {
                return next(&World { is_drained: true, ..w }, format_args!("all members drain"));
            }
            let held = self.nodes.iter().fold(1 << w.tombstone, |held, node| held | 1 << node.held);
            (w.is_fenced, w.fenced_out) = (true, (1..=w.proposals).fold(0, |all, id| all | 1 << id) & !held);
            next(&w, format_args!("all members drain and fence"));
        } else if holds_it && self.is_fenced && self.agreed & bit != 0 {
            (w.nodes[at].held, w.nodes[at].on_disk, w.agreed) = (0, None, w.agreed & !bit);
            next(&w, format_args!("{} drops the tombstone", NAME[at]));
        }
    }
}

/// The words for a batch in a trace.
struct Batch<'a>(&'a Scenario, [Try; 2]);

impl std::fmt::Display for Batch<'_> {
    fn fmt(&self, f: &mut std::fmt::Formatter) -> std::fmt::Result {
        if self.1[0].op == 0 {
            return write!(f, " the catch-up");
        }
        self.1.iter().filter(|one| one.op != 0).try_for_each(|Try { op, is_retry }| {
            write!(f, " {:?}#{op}{}", self.0.ops[*op as usize - 1], if *is_retry { " (retry)" } else { "" })
        })
    }
}
