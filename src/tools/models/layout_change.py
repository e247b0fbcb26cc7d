"""An exhaustive model of one layout change, which may be cancelled (docs/internals/replication.md).

It checks that a read after an acknowledged write sees that write, that no node returns to the old layout if any node
reads from the new one, and that the change always ends. Each weaker rule in MUTANTS must break one of these.

In place of the write, a scenario may have a barrier, which brings a write from a fallback to the replicas. Only
such a scenario has the steps CONFIRM and RESYNC, which serve barriers. To stay small, it has no cancellation.

Gossip may be arbitrarily late: a node can act on any vote that was ever cast, and learns of each removal at any time.
A removed node keeps running. Left out: other uses of fallbacks, rival layouts, and the data of removed nodes.
"""

import sys
from collections import deque
from typing import NamedTuple

# The last step that a node has completed. It reads from the new layout in READ and SWITCHED.
IDLE, WRITE, TRANSFER, CONFIRM, RESYNC, READY, READ, SWITCHED, RESTORED = range(9)
STEP_NAMES = ["idle", "write", "transfer", "confirm", "resync", "ready", "read", "switched", "restored"]


class Scenario(NamedTuple):
    old: str
    new: str
    w: int = 2
    r: int = 2
    removable: str = ""
    has_barrier: bool = False
    mutant: str = ""


class State(NamedTuple):
    steps: tuple
    # Pairs of a node and a removal that it knows of.
    removals: frozenset = frozenset()
    # Pairs of a node and the voters that it knew of when it voted to cancel.
    votes: frozenset = frozenset()
    # Pairs of a new replica and a source that it has copied in its current step.
    copied: frozenset = frozenset()
    stored: frozenset = frozenset()
    coordinator: str = ""
    is_acknowledged: bool = False


def nodes(s):
    return sorted(set(s.old + s.new))


def write_layouts(s, step):
    if step in (IDLE, RESTORED):
        return [s.old]
    if step == SWITCHED:
        return [s.new]
    return [set(s.old + s.new)] if s.mutant == "one quorum for both layouts" else [s.old, s.new]


def layout_number(step):
    return {IDLE: 0, RESTORED: 2}.get(step, 1)


def write_moves(s, state, steps):
    if not state.coordinator:
        for node in steps:
            yield f"{node} starts the write", state._replace(coordinator=node)
    elif not state.is_acknowledged:
        step = steps[state.coordinator]
        layouts = [s.old] if s.has_barrier and step < CONFIRM else write_layouts(s, step)
        for node in sorted(set().union(*layouts) - state.stored):
            if layout_number(steps[node]) <= layout_number(step):
                yield f"{node} stores it", state._replace(stored=state.stored | {node})
        if all(len(state.stored & set(layout)) >= s.w for layout in layouts):
            yield "it is acknowledged", state._replace(coordinator=s.old[0], is_acknowledged=True)


def change_moves(s, state, steps, node):
    step = steps[node]
    participants = [other for other in steps if (node, other) not in state.removals]
    voters = frozenset(participants) & set(s.old)

    def has_completed(other, wanted):
        return steps[other] >= wanted and (steps[other] != RESTORED or s.mutant == "a later layout counts as progress")

    def all_completed(wanted):
        return all(has_completed(other, wanted) for other in participants)

    def has_voted(other):
        return any(voter == other for voter, _ in state.votes)

    def enter(new):
        copied = frozenset(pair for pair in state.copied if pair[0] != node)
        return f"{node}: {STEP_NAMES[new]}", state._replace(steps=tuple({**steps, node: new}.values()), copied=copied)

    if step == IDLE:
        yield enter(WRITE)
    is_confirmed = all_completed(CONFIRM) or s.mutant == "a resync without confirmation"
    if (step == WRITE and all_completed(WRITE)) or (step == CONFIRM and is_confirmed):
        copies = node not in s.old and not s.removable and (step == WRITE or s.mutant != "no resync")
        sources = [] if not copies else s.old[:1] if s.mutant == "one source" else s.old
        missing = [source for source in sources if (node, source) not in state.copied]
        for source in missing:
            stored = state.stored | {node} if source in state.stored else state.stored
            yield f"{node} copies {source}", state._replace(copied=state.copied | {(node, source)}, stored=stored)
        if not missing:
            yield enter(step + 1)
    if step == TRANSFER and all_completed(TRANSFER) and s.has_barrier:
        yield enter(CONFIRM)
    if step == (RESYNC if s.has_barrier else TRANSFER) and all_completed(step):
        witnesses = participants if s.mutant == "a joining node overrules votes" else voters
        is_overruled = any(has_completed(other, READY) for other in witnesses) and s.mutant != "votes are final"
        if not has_voted(node) or is_overruled:
            yield enter(READY)
    if step == READY and (all_completed(READY) or s.mutant == "no barrier before reads"):
        yield enter(READ)
    if step == READ and all_completed(READ):
        yield enter(SWITCHED)

    if step in (WRITE, TRANSFER) and not s.has_barrier and node in voters and (node, voters) not in state.votes:
        yield f"{node} votes to cancel", state._replace(votes=state.votes | {(node, voters)})
    if s.mutant == "one vote is enough":
        is_decided = step < READY and has_voted(node)
    elif s.mutant == "votes outlast a removal":
        is_decided = step < READY and all(has_voted(voter) for voter in voters)
    else:
        is_decided = all((voter, voters) in state.votes for voter in voters)
    if step != RESTORED and (is_decided or RESTORED in state.steps):
        yield enter(RESTORED)


def violation(s, state, steps, is_stuck):
    if RESTORED in state.steps and {READ, SWITCHED} & set(state.steps):
        return "the change is both cancelled and in use"
    if is_stuck and any(step < SWITCHED for node, step in steps.items() if node not in s.removable):
        return "the change never ends"
    for node, step in steps.items():
        replicas = s.new if step in (READ, SWITCHED) else s.old
        responders = {other for other in replicas if layout_number(steps[other]) <= layout_number(step)}
        if state.is_acknowledged and len(responders - state.stored) >= s.r:
            return f"a read at {node} misses the write"
    return None


def search(s):
    """Returns the number of states, and the shortest trace to a violation if there is one."""
    first = State((IDLE,) * len(nodes(s)))
    parents = {first: None}
    queue = deque([first])
    while queue:
        state = queue.popleft()
        steps = dict(zip(nodes(s), state.steps))
        moves = [] if s.removable else list(write_moves(s, state, steps))
        for node in steps:
            moves += change_moves(s, state, steps, node)
            for other in s.removable:
                if other != node and (node, other) not in state.removals:
                    removals = state.removals | {(node, other)}
                    moves.append((f"{node} learns that {other} is removed", state._replace(removals=removals)))
        if problem := violation(s, state, steps, is_stuck=not moves):
            trace = [problem]
            while parents[state]:
                words, state = parents[state]
                trace.append(words)
            return len(parents), trace[::-1]
        for words, successor in moves:
            if successor not in parents:
                parents[successor] = (words, state)
                queue.append(successor)
    return len(parents), None


MOVE = Scenario("ABC", "BCD")
REMOVE = Scenario("ABC", "ABC", removable="AB")
BARRIER = MOVE._replace(has_barrier=True)
SCENARIOS = [MOVE, MOVE._replace(w=1, r=3), MOVE._replace(w=3, r=1), BARRIER, MOVE._replace(removable="AD"), REMOVE]
MUTANTS = {
    "one quorum for both layouts": MOVE,
    "one source": MOVE._replace(new="ABD"),
    "no resync": BARRIER,
    "a resync without confirmation": BARRIER,
    "no barrier before reads": MOVE,
    "a later layout counts as progress": MOVE,
    "votes are final": MOVE,
    "a joining node overrules votes": MOVE,
    "one vote is enough": REMOVE,
    "votes outlast a removal": REMOVE,
}


def main():
    failures = 0
    for s in SCENARIOS + [s._replace(mutant=mutant) for mutant, s in MUTANTS.items()]:
        states, trace = search(s)
        print(f"{s.mutant or s}: {'; '.join(trace) if trace else 'holds'} ({states} states)")
        failures += bool(trace) != bool(s.mutant)
    return failures


if __name__ == "__main__":
    sys.exit(main())
