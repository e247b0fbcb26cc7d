//! A model of a hostile client that writes one key through several replicas, shared by the property tests and the fuzz
//! target `context_merge`.
//!
//! The client may forge any causal history, as if it knew the key that authenticates contexts. This subsumes every
//! attack that replays authentic contexts. After every step, whatever a replica stores must still be decodable,
//! readable by a client, and deletable.

use bytes::{Bytes, BytesMut};
use sloop_wire::frame::{CorrelationId, Frame};
use sloop_wire::limits::MAX_SIBLINGS;
use sloop_wire::message::{ClientResponse, Reply, WriteResult};
use sloop_wire::response::{decode_response, encode_response};
use sloop_wire::types::{ActorId, Dot, Key, Value};

use crate::causality::encoding::{decode_versions, encode_versions};
use crate::causality::{Context, ContextKey, DotRange, Supersedes, VersionSet, Write};

const REPLICAS: usize = 3;

/// Maximum number of steps in a run. Each step checks all versions, so longer runs are slow and find little more.
const MAX_STEPS: usize = 48;

/// The first actor id in forged histories, which is higher than those of the replicas.
const INVENTED_ACTORS: u64 = 1 << 32;

/// Runs the steps that `input` encodes, four bytes each. Any input is valid.
///
/// # Panics
/// If a replica stores versions that it cannot decode, return to a client, or delete.
pub fn run(input: &[u8]) {
    let mut cluster = Cluster::new();
    let (steps, _) = input.as_chunks::<4>();
    for step in steps.iter().take(MAX_STEPS) {
        cluster.step(*step);
    }
}

struct Replica {
    versions: VersionSet,
    actor: ActorId,
}

struct Cluster {
    replicas: Vec<Replica>,
    /// The contexts that the client has received.
    tokens: Vec<Bytes>,
    context_key: ContextKey,
    key: Key,
    /// A sequence number from which dot counters and new actor ids are drawn.
    sequence: u64,
}

impl Cluster {
    fn new() -> Cluster {
        let context_key = ContextKey::new(7);
        let key = Key::new("k").expect("one byte is a valid key");
        let replica = |actor| Replica { versions: VersionSet::default(), actor: ActorId(actor) };
        Cluster {
            replicas: (0..REPLICAS as u64).map(replica).collect(),
            tokens: vec![Context::default().encode(context_key, &key)],
            context_key,
            key,
            sequence: REPLICAS as u64,
        }
    }

    fn step(&mut self, [action, replica, shape, size]: [u8; 4]) {
        let index = usize::from(replica) % REPLICAS;
        let is_put = action < 128;
        match action % 8 {
            0 => self.write(index, is_put, Supersedes::All),
            1 | 2 => {
                let token = forge_history(shape, size).encode(self.context_key, &self.key);
                self.write(index, is_put, self.decode(&token));
            }
            3 => {
                let replayed = self.decode(&self.tokens[usize::from(shape) % self.tokens.len()]);
                self.write(index, is_put, replayed);
            }
            4 => {
                for _ in 0..size {
                    self.write(index, is_put, Supersedes::Seen(Context::default()));
                }
            }
            5 | 6 => {
                let other = &self.replicas[usize::from(shape) % REPLICAS].versions;
                self.replicas[index].versions = self.replicas[index].versions.join(other);
            }
            _ => {
                self.sequence += 1;
                self.replicas[index].actor = ActorId(self.sequence);
            }
        }
        self.check(index);
    }

    fn decode(&self, token: &[u8]) -> Supersedes {
        Supersedes::Seen(Context::decode(token, self.context_key, &self.key).expect("a node accepts its own contexts"))
    }

    fn next_dot(&mut self, index: usize) -> Dot {
        self.sequence += 1;
        Dot { actor: self.replicas[index].actor, counter: self.sequence }
    }

    fn write(&mut self, index: usize, is_put: bool, supersedes: Supersedes) {
        let dot = self.next_dot(index);
        match self.replicas[index].versions.create(dot, write(is_put, supersedes)) {
            Ok(created) => {
                self.tokens.push(created.delta().context_token(self.context_key, &self.key));
                self.replicas[index].versions = created.versions;
            }
            Err(limit) => assert!(is_put, "a delete was rejected: {limit}"),
        }
    }

    fn check(&mut self, index: usize) {
        let dot = self.next_dot(index);
        let versions = &self.replicas[index].versions;
        assert!(decode_versions(&encode_versions(versions)).as_ref() == Ok(versions), "the versions cannot be decoded");
        assert!(versions.as_slice().len() <= REPLICAS * (MAX_SIBLINGS + 1), "{} versions", versions.as_slice().len());

        let token = versions.context_token(self.context_key, &self.key);
        let response =
            ClientResponse::Single(Ok(Reply::Write(WriteResult { context: token.clone(), ..WriteResult::default() })));
        let mut frame = BytesMut::new();
        encode_response(&mut frame, CorrelationId(1), &response);
        assert!(decode_response(Frame::borrowed(&frame)) == Ok(response), "a client cannot decode the context");

        for supersedes in [Supersedes::All, self.decode(&token)] {
            let deleted = versions.create(dot, write(false, supersedes)).expect("a delete always succeeds");
            assert_eq!(deleted.versions.with_values().count(), 0, "values are left after a delete");
        }
        versions.create(dot, write(true, Supersedes::All)).expect("a put without a context always succeeds");
        self.tokens.push(token);
    }
}

/// Forges a history of 1 to 16,384 ranges. Depending on `shape`, either each range has its own actor, or the ranges
/// leave gaps that a history of another shape fills.
fn forge_history(shape: u8, size: u8) -> Context {
    let base = INVENTED_ACTORS * (1 + u64::from(shape / 4));
    let range = |i: u64| match shape % 4 {
        0 | 1 => DotRange { actor: ActorId(base + i), after: 0, through: 1 },
        phase => {
            let after = 2 * i + u64::from(phase % 2);
            DotRange { actor: ActorId(base), after, through: after + 1 }
        }
    };
    Context::from_history((0..1_u64 << (size % 15)).map(range).collect())
}

fn write(is_put: bool, supersedes: Supersedes) -> Write {
    Write::for_test(is_put.then(Value::default), supersedes)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(24))]

        #[test]
        fn stored_versions_stay_decodable_and_deletable(input in prop::collection::vec(any::<u8>(), 0..100)) {
            run(&input);
        }
    }

    #[test]
    fn huge_history_stays_decodable_and_deletable() {
        // A value, and then nine deletes that each add 16,384 actors.
        let deletes = (0..9).map(|i| [129, 0, 4 * i, 14]);
        let steps: Vec<[u8; 4]> = [[0; 4]].into_iter().chain(deletes).collect();
        run(steps.as_flattened());
    }
}
