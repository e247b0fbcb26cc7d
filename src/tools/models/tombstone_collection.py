#!/usr/bin/env python3
"""An exhaustive model of one round of tombstone garbage collection (docs/internals/garbage-collection.md).

It explores every interleaving for one key, whose value is deleted and collected while stale copies of it are on disks,
in memory and in transit. The protocol must never let the value reach a replica that has purged the tombstone, and each
of the weakenings below must. The script exits with status 1 otherwise.

The nodes are the replicas A and B, the fallback F, and X, which held the partition in the old layout but is not a
holder in the current one. It is a holder again in the next layout, which never gets past its first step, because A and
B do not learn of it. Z is in no layout, still has a hint, and is force-removed just before the round.

Any node may stop for any time, so a dead member needs no action of its own. One message is in transit at a time, since
a resurrection needs only one chain of copies. Digests, hiding and concurrent rounds are left to the simulator.
"""

import sys
from collections import deque
from typing import NamedTuple

REPLICAS = frozenset("AB")
HOLDERS = frozenset("ABF")
OLD, CURRENT, NEXT = range(3)

WEAKENINGS = {
    "replicas_only": "a round leaves out the fallback",
    "holders_only": "a round leaves out a former holder that has not cleaned up",
    "ignore_disk": "a node reports its cleanup while it still stores keys or hints",
    "ignore_work": "a node reports its cleanup while it still has requests in flight",
    "accept_writes": "a node that is not a holder accepts a late write",
    "coordinate_reads": "a node that is not a holder coordinates a read, and with it read repair",
    "coordinate_early": "a node coordinates requests as soon as it is a holder in its own pending layout",
    "trust_any_sender": "a node that is not a holder accepts a write from any sender with a newer layout",
    "forget_cleanup": "a restarted node forgets that it has reported its cleanup",
    "no_fence": "a round does not fence off writes in transit",
    "relay_renumbers": "a replica passes on a write under its own round number",
}


class Message(NamedTuple):
    """A write, hint, repair or transfer that carries the value."""

    to: str
    layout: int
    has_round_number: bool
    # The sender is in the first step of a layout change, and is not a holder in the current layout.
    is_restricted: bool = False


class State(NamedTuple):
    """The cluster. Each set holds the nodes for which its name is true."""

    stores_value: frozenset = frozenset("AFX")
    # The value is in the memory of a request or a repair session, which may still send it.
    has_work: frozenset = frozenset()
    has_tombstone: frozenset = frozenset()
    message: Message | None = None
    # A has not finished the change to the current layout, and still writes to the holders of the old one.
    is_a_changing: bool = True
    f_layout: int = CURRENT
    x_layout: int = OLD
    x_rejects: bool = False
    x_has_cleaned_up: bool = False
    # Empty until the round starts.
    participants: frozenset = frozenset()
    drained: frozenset = frozenset()
    fenced: frozenset = frozenset()
    purged: frozenset = frozenset()


def layout_of(state, node):
    return {"F": state.f_layout, "X": state.x_layout}.get(node, CURRENT)


def has_round_number(state, node):
    """A node gets the round number by draining. Any node may also learn it from a fence that rejects its write."""
    return node in state.drained or bool(state.fenced)


def requests(state, weakening):
    """Yields the steps that create, send and discard copies of the value."""
    if state.x_layout == NEXT:
        x_coordinates = weakening == "coordinate_early"
    else:
        x_coordinates = not state.x_rejects or weakening == "coordinate_reads"
    if not state.participants and state.message is None:
        yield "Z sends its hint to X under the next layout", state._replace(message=Message("X", NEXT, False, True))
    for node in "AFX":
        may_read = node != "X" or x_coordinates
        if node in state.has_work:
            yield f"{node} finishes its work", state._replace(has_work=state.has_work - {node})
        elif node in state.stores_value or (may_read and state.stores_value & REPLICAS):
            yield f"{node} reads the value", state._replace(has_work=state.has_work | {node})
        if node in state.has_work and state.message is None:
            layout = layout_of(state, node)
            writes_to_x = layout == NEXT or (node == "A" and state.is_a_changing)
            for to in "ABFX" if writes_to_x else "ABF":
                if to != node:
                    message = Message(to, layout, has_round_number(state, node), node == "X" and layout == NEXT)
                    yield f"{node} sends it to {to}", state._replace(message=message)
    for node in sorted(state.stores_value - REPLICAS):
        yield f"{node} deletes its copy", state._replace(stores_value=state.stores_value - {node})
    for node in sorted(REPLICAS - state.has_tombstone):
        deleted = state._replace(stores_value=state.stores_value - {node}, has_tombstone=state.has_tombstone | {node})
        yield f"the delete reaches {node}", deleted


def deliveries(state, weakening):
    """Yields the outcomes of the message in transit."""
    if state.message is None:
        return
    to, layout, is_numbered, is_restricted = state.message
    state = state._replace(message=None)
    yield "the message is lost or rejected", state
    is_outdated = layout < layout_of(state, to)
    is_fenced = to in state.fenced and not is_numbered and weakening != "no_fence"
    is_trusted = layout == NEXT and (not is_restricted or weakening == "trust_any_sender")
    x_rejects = state.x_rejects or state.x_layout == NEXT
    is_misdirected = to == "X" and x_rejects and not is_trusted and weakening != "accept_writes"
    fails_round = to not in REPLICAS and to in state.drained - state.fenced
    if is_outdated or is_fenced or is_misdirected or fails_round:
        return
    if to not in state.has_tombstone - state.purged:
        state = state._replace(stores_value=state.stores_value | {to})
    yield f"{to} merges it", state
    if to == "A":
        is_numbered = has_round_number(state, "A") if weakening == "relay_renumbers" else is_numbered
        yield "A merges it and passes it on to B", state._replace(message=Message("B", CURRENT, is_numbered))


def layout_changes(state, weakening):
    """Yields the steps that finish the change to the current layout, or start the next one."""
    if state.is_a_changing:
        yield "A finishes the layout change", state._replace(is_a_changing=False)
    if state.f_layout == CURRENT:
        yield "F starts the next layout change", state._replace(f_layout=NEXT)
    if state.x_layout == NEXT:
        return
    if state.x_layout == CURRENT:
        yield "X starts the next layout change", state._replace(x_layout=NEXT)
    if state.x_layout == OLD:
        yield "X learns the current layout", state._replace(x_layout=CURRENT)
    elif not state.x_rejects and not state.is_a_changing:
        yield "X starts to reject the partition", state._replace(x_rejects=True)
    is_empty = "X" not in state.stores_value or weakening == "ignore_disk"
    is_idle = "X" not in state.has_work or weakening == "ignore_work"
    if state.x_rejects and is_empty and is_idle and not state.x_has_cleaned_up:
        yield "X reports its cleanup", state._replace(x_has_cleaned_up=True)
    if state.x_rejects and (not state.x_has_cleaned_up or weakening == "forget_cleanup"):
        yield "X restarts", state._replace(x_rejects=False, has_work=state.has_work - {"X"})


def round_steps(state, weakening):
    """Yields the steps of the round. A participant confirms a step only while it uses the current layout."""
    if not state.participants:
        if state.has_tombstone == REPLICAS and not state.is_a_changing:
            nodes = HOLDERS if state.x_has_cleaned_up or weakening == "holders_only" else HOLDERS | {"X"}
            nodes = nodes - {"F"} if weakening == "replicas_only" else nodes
            yield f"a round starts with {', '.join(sorted(nodes))}", state._replace(participants=nodes)
        return
    responsive = sorted(node for node in state.participants if layout_of(state, node) == CURRENT)
    for node in responsive:
        if node not in state.drained:
            if node not in state.has_work and node not in state.stores_value:
                yield f"{node} drains", state._replace(drained=state.drained | {node})
        elif state.drained == state.participants and node not in state.fenced:
            yield f"{node} fences", state._replace(fenced=state.fenced | {node})
        elif state.fenced == state.participants and node in REPLICAS - state.purged:
            yield f"{node} purges the tombstone", state._replace(purged=state.purged | {node})


def search(weakening):
    """Returns the states found by a breadth-first search, and the steps of a resurrection if there is one."""
    parents = {State(): None}
    queue = deque(parents)
    while queue:
        state = queue.popleft()
        if state.purged & state.stores_value:
            steps = []
            while parents[state]:
                state, step = parents[state]
                steps.append(step)
            return parents, steps[::-1]
        for actions in (requests, deliveries, layout_changes, round_steps):
            for step, successor in actions(state, weakening):
                if successor not in parents:
                    parents[successor] = (state, step)
                    queue.append(successor)
    return parents, None


def main():
    states, steps = search(None)
    collects_without_x = any(state.purged == REPLICAS and "X" not in state.participants for state in states)
    print(f"protocol: {len(states)} states, {'; '.join(steps) if steps else 'no resurrection'}")
    print(f"collects without X: {collects_without_x}")
    is_ok = steps is None and collects_without_x
    for weakening, description in WEAKENINGS.items():
        _, steps = search(weakening)
        print(f"\n{weakening}: {description}\n  {'; '.join(steps) if steps else 'NO RESURRECTION FOUND'}")
        is_ok = is_ok and steps is not None
    return 0 if is_ok else 1


if __name__ == "__main__":
    sys.exit(main())
