//! Matches globs without backtracking, so that no pattern can stall a worker.

/// A compiled glob, which may contain `*`, `?`, `[a-z]`, `[^a-z]` and `\` as an escape.
///
/// It is a nondeterministic automaton that runs on bit sets (Shift-And: Baeza-Yates and Gonnet, "A New Approach to Text
/// Searching"). In state `i`, the first `i` elements other than `*` have matched. Each byte of a name takes one step
/// for every 64 elements.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Glob {
    /// The states, in groups of 64.
    words: Vec<Word>,
    /// The number of elements other than `*`, which is also the accepting state.
    len: usize,
}

#[derive(Clone, Debug, PartialEq, Eq)]
struct Word {
    /// For each byte, the states from which it leads to the next one.
    advances: [u64; 256],
    /// The states that a `*` follows, which stay active on any byte.
    loops: u64,
}

impl Glob {
    pub(crate) fn new(mut text: &[u8]) -> Glob {
        let mut glob = Glob { words: Vec::new(), len: 0 };
        loop {
            glob.words.resize(glob.len / 64 + 1, Word { advances: [0; 256], loops: 0 });
            let (word, state) = (&mut glob.words[glob.len / 64], 1 << (glob.len % 64));
            let mut accepted = [false; 256];
            text = match text {
                [] => return glob,
                [b'*', rest @ ..] => {
                    word.loops |= state;
                    text = rest;
                    continue;
                }
                [b'?', rest @ ..] => {
                    accepted.fill(true);
                    rest
                }
                [b'[', b'^', class @ ..] => {
                    accepted.fill(true);
                    parse_class(class, &mut accepted, false)
                }
                [b'[', class @ ..] => parse_class(class, &mut accepted, true),
                [b'\\', literal, rest @ ..] | [literal, rest @ ..] => {
                    accepted[usize::from(*literal)] = true;
                    rest
                }
            };
            for (states, is_accepted) in word.advances.iter_mut().zip(accepted) {
                *states |= if is_accepted { state } else { 0 };
            }
            glob.len += 1;
        }
    }

    pub(crate) fn matches(&self, name: &[u8]) -> bool {
        if name.len() < self.len {
            return false;
        }
        let mut active = vec![0; self.words.len()];
        active[0] = 1;
        for &byte in name {
            let mut carry = 0;
            for (states, word) in active.iter_mut().zip(&self.words) {
                let advancing = *states & word.advances[usize::from(byte)];
                *states = (*states & word.loops) | (advancing << 1) | carry;
                carry = advancing >> 63;
            }
        }
        active[self.len / 64] & (1 << (self.len % 64)) != 0
    }
}

/// Sets the members of a character class to `value`, and returns the text after it. As in Redis, a range may be
/// reversed, and the end of the glob closes the class.
fn parse_class<'a>(mut class: &'a [u8], bytes: &mut [bool; 256], value: bool) -> &'a [u8] {
    loop {
        let (from, to, rest) = match class {
            [b'\\', literal, rest @ ..] => (*literal, *literal, rest),
            [b']', rest @ ..] | rest @ [] => return rest,
            [from, b'-', to, rest @ ..] => (*from, *to, rest),
            [literal, rest @ ..] => (*literal, *literal, rest),
        };
        bytes[usize::from(from.min(to))..=usize::from(from.max(to))].fill(value);
        class = rest;
    }
}
