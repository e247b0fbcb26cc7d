"""Tests of the checker: it finds the broken promises in small histories, and no others. Run `python3 -m unittest`."""

import unittest

from checker import BLIND, CONTEXT, DONE, REFUSED, SIBLING, UNKNOWN, KeyHistory, Read, Try, Write

COPIES = 3


class World:
    """Writes of one key, one after the other. Each try takes a second, and a second passes after it."""

    def __init__(self):
        self.history, self.now = KeyHistory(b"k"), 0.0

    def write(self, basis, *seen, outcomes=(DONE,), is_delete=False, superseded=(), is_forwarded=False):
        write = Write(len(self.history.writes), b"k", is_delete, basis, seen)
        for outcome in outcomes:
            one = Try("n", self.now, is_forwarded, outcome, ended=self.now + 1, owners=2)
            write.tries.append(one)
            if outcome is DONE:
                one.superseded = [other.number for other in superseded]
                self.history.acknowledge(write, one)
            self.now += 2
        self.history.writes.append(write)
        self.history.by_dot[write.number] = write
        return write

    def verdict(self, *present):
        return [(violation.what, violation.writes[0]) for violation in self.history.judge_rest(set(present))]

    def read(self, *shown, owners=2):
        read = Read("n", self.now, owners, shown)
        self.history.reads.append(read)
        return [violation.what for violation in self.history.judge_read(read, COPIES)]


class JudgeTest(unittest.TestCase):
    def test_an_acknowledged_write_that_nobody_replaced_is_lost(self):
        world = World()
        first = world.write(SIBLING)
        second = world.write(SIBLING)
        self.assertEqual(world.verdict(first, second), [])
        self.assertEqual(world.verdict(second), [("an acknowledged write is lost", first)])

    def test_a_chain_of_writes_accounts_for_what_is_gone(self):
        world = World()
        first = world.write(SIBLING)
        second = world.write(CONTEXT, first, outcomes=(UNKNOWN,))
        third = world.write(CONTEXT, second)
        self.assertEqual(world.verdict(third), [])
        self.assertEqual([write for _, write in world.verdict()], [first, third])

    def test_only_a_delete_that_may_have_been_done_ends_a_chain(self):
        for outcome, lost in [(UNKNOWN, 0), (REFUSED, 1)]:
            world = World()
            first = world.write(SIBLING)
            world.write(CONTEXT, first, is_delete=True, outcomes=(outcome,))
            self.assertEqual(len(world.verdict()), lost)

    def test_a_blind_write_accounts_for_what_its_answer_names(self):
        world = World()
        first, second = world.write(SIBLING), world.write(SIBLING)
        third = world.write(BLIND, superseded=[first])
        self.assertEqual(world.verdict(third), [("an acknowledged write is lost", second)])

    def test_a_blind_write_with_copies_accounts_for_all_that_began_before_it_ended(self):
        world = World()
        world.write(SIBLING)
        second = world.write(BLIND, outcomes=(UNKNOWN, DONE))
        third = world.write(SIBLING)
        self.assertEqual(world.verdict(second), [("an acknowledged write is lost", third)])

    def test_a_forwarded_blind_write_may_be_done_at_any_time(self):
        world = World()
        first = world.write(BLIND, is_forwarded=True)
        world.write(SIBLING)
        self.assertEqual(world.verdict(first), [])

    def test_a_deleted_value_must_not_return(self):
        for basis, outcomes, back in [
            (SIBLING, (DONE,), 1),
            (CONTEXT, (UNKNOWN, DONE), 1),
            (BLIND, (DONE,), 1),
            (BLIND, (UNKNOWN, DONE), 0),
        ]:
            world = World()
            first = world.write(basis, outcomes=outcomes)
            world.write(CONTEXT, first, is_delete=True)
            self.assertEqual(world.verdict(), [])
            self.assertEqual(world.verdict(first), [("a value that was deleted is back", first)] * back)

    def test_a_value_that_an_answer_calls_superseded_must_be_gone(self):
        world = World()
        first = world.write(SIBLING)
        second = world.write(BLIND, superseded=[first])
        self.assertEqual(world.verdict(second), [])
        expected = [("a value that an answer calls superseded is there", first)]
        self.assertEqual(world.verdict(first, second), expected)

    def test_a_replacement_that_was_not_acknowledged_promises_nothing(self):
        world = World()
        first = world.write(SIBLING)
        world.write(CONTEXT, first, outcomes=(UNKNOWN,))
        self.assertEqual(world.verdict(first), [])

    def test_a_read_shows_one_version_of_a_write_and_none_that_was_replaced_before(self):
        world = World()
        first = world.write(SIBLING)
        self.assertEqual(world.read(first), [])
        self.assertEqual(world.read(first, first), ["a read shows two versions of one write"])
        world.write(CONTEXT, first)
        self.assertEqual(world.read(first), ["a read shows a value that was replaced before"])
        self.assertEqual(world.read(first, owners=1), [], "one owner of three may have missed the replacement")

    def test_no_read_shows_a_write_that_was_refused(self):
        for outcomes, shown in [((REFUSED, REFUSED), 1), ((REFUSED, UNKNOWN), 0)]:
            world = World()
            first = world.write(SIBLING, outcomes=outcomes)
            world.read(first)
            self.assertEqual(world.verdict(), [("a read shows a write that was refused", first)] * shown)

    def test_a_read_may_show_another_copy_of_a_replaced_write_for_a_while(self):
        world = World()
        first = world.write(SIBLING, outcomes=(UNKNOWN, DONE))
        world.write(CONTEXT, first)
        self.assertEqual(world.read(first), [])


if __name__ == "__main__":
    unittest.main()
