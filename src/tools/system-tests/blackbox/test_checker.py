"""Tests that the checker finds exactly the violations in small histories."""

import unittest

from checker import BLIND, CONTEXT, DONE, REJECTED, SIBLING, UNKNOWN, Attempt, KeyHistory, Read, Write

REPLICATION_FACTOR = 3


class HistoryBuilder:
    """Builds a sequential history of one key. Each attempt takes a second, and is followed by a one-second gap."""

    def __init__(self):
        self.history = KeyHistory(b"k")
        self.now = 0.0

    def write(self, mode, *seen, outcomes=(DONE,), is_delete=False, superseded=(), is_forwarded=False):
        write = Write(len(self.history.writes), b"k", is_delete, mode, seen)
        for outcome in outcomes:
            attempt = Attempt("n", self.now, is_forwarded, outcome, ended=self.now + 1, replicas=2)
            write.attempts.append(attempt)
            if outcome is DONE:
                attempt.superseded = [other.number for other in superseded]
                self.history.acknowledge(write, attempt)
            self.now += 2
        self.history.writes.append(write)
        self.history.by_dot[write.number] = write
        return write

    def violations(self, *present):
        return [(violation.kind, violation.writes[0]) for violation in self.history.check_final_state(set(present))]

    def read(self, *observed, replicas=2):
        read = Read("n", self.now, replicas, observed)
        self.history.reads.append(read)
        return [violation.kind for violation in self.history.check_read(read, REPLICATION_FACTOR)]


class CheckerTest(unittest.TestCase):
    def test_missing_acknowledged_write_is_lost(self):
        builder = HistoryBuilder()
        first = builder.write(SIBLING)
        second = builder.write(SIBLING)
        self.assertEqual(builder.violations(first, second), [])
        self.assertEqual(builder.violations(second), [("lost write", first)])

    def test_chain_of_overwrites_explains_missing_values(self):
        builder = HistoryBuilder()
        first = builder.write(SIBLING)
        second = builder.write(CONTEXT, first, outcomes=(UNKNOWN,))
        third = builder.write(CONTEXT, second)
        self.assertEqual(builder.violations(third), [])
        self.assertEqual([write for _, write in builder.violations()], [first, third])

    def test_rejected_delete_does_not_end_a_chain(self):
        for outcome, lost in [(UNKNOWN, 0), (REJECTED, 1)]:
            builder = HistoryBuilder()
            first = builder.write(SIBLING)
            builder.write(CONTEXT, first, is_delete=True, outcomes=(outcome,))
            self.assertEqual(len(builder.violations()), lost)

    def test_blind_write_explains_only_reported_dots(self):
        builder = HistoryBuilder()
        first, second = builder.write(SIBLING), builder.write(SIBLING)
        third = builder.write(BLIND, superseded=[first])
        self.assertEqual(builder.violations(third), [("lost write", second)])

    def test_duplicated_blind_write_explains_earlier_writes(self):
        builder = HistoryBuilder()
        builder.write(SIBLING)
        second = builder.write(BLIND, outcomes=(UNKNOWN, DONE))
        third = builder.write(SIBLING)
        self.assertEqual(builder.violations(second), [("lost write", third)])

    def test_forwarded_blind_write_may_apply_any_time(self):
        builder = HistoryBuilder()
        first = builder.write(BLIND, is_forwarded=True)
        builder.write(SIBLING)
        self.assertEqual(builder.violations(first), [])

    def test_deleted_value_must_not_return(self):
        for mode, outcomes, expected in [
            (SIBLING, (DONE,), 1),
            (CONTEXT, (UNKNOWN, DONE), 1),
            (BLIND, (DONE,), 1),
            (BLIND, (UNKNOWN, DONE), 0),
        ]:
            builder = HistoryBuilder()
            first = builder.write(mode, outcomes=outcomes)
            builder.write(CONTEXT, first, is_delete=True)
            self.assertEqual(builder.violations(), [])
            self.assertEqual(builder.violations(first), [("deleted value resurrected", first)] * expected)

    def test_superseded_value_must_be_gone(self):
        builder = HistoryBuilder()
        first = builder.write(SIBLING)
        second = builder.write(BLIND, superseded=[first])
        self.assertEqual(builder.violations(second), [])
        self.assertEqual(builder.violations(first, second), [("value reported as superseded is present", first)])

    def test_unacknowledged_overwrite_guarantees_nothing(self):
        builder = HistoryBuilder()
        first = builder.write(SIBLING)
        builder.write(CONTEXT, first, outcomes=(UNKNOWN,))
        self.assertEqual(builder.violations(first), [])

    def test_duplicate_and_stale_reads_are_violations(self):
        builder = HistoryBuilder()
        first = builder.write(SIBLING)
        self.assertEqual(builder.read(first), [])
        self.assertEqual(builder.read(first, first), ["duplicate versions of one write"])
        builder.write(CONTEXT, first)
        self.assertEqual(builder.read(first), ["stale read"])
        self.assertEqual(builder.read(first, replicas=1), [], "one of three replicas may have missed the overwrite")

    def test_rejected_write_must_not_be_read(self):
        for outcomes, observed in [((REJECTED, REJECTED), 1), ((REJECTED, UNKNOWN), 0)]:
            builder = HistoryBuilder()
            first = builder.write(SIBLING, outcomes=outcomes)
            builder.read(first)
            self.assertEqual(builder.violations(), [("read of a rejected write", first)] * observed)

    def test_duplicate_of_superseded_write_may_be_read(self):
        builder = HistoryBuilder()
        first = builder.write(SIBLING, outcomes=(UNKNOWN, DONE))
        builder.write(CONTEXT, first)
        self.assertEqual(builder.read(first), [])
