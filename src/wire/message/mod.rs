//! Client requests and their responses. [`request`](crate::request) and [`response`](crate::response) encode them.

mod changes;
pub mod collection;
mod condition;
mod copy;
mod edit;
mod error;
mod group;
pub mod hash;
mod hash_patch;
mod linearizable;
mod options;
mod patch;
mod program;
mod range;
mod refusal;
mod replies;
mod requests;
mod ring_map;
mod write_mode;

pub use changes::{CatchUpStatus, ChangedKeys, ListChanges};
pub use condition::{Comparison, Condition, ConditionField, FieldTest, FoundFields, Literal, Predicate};
pub use copy::{KeyCopy, SavedValue};
pub use edit::{Change, Edit, EditError, EditResult, SetCondition, TouchCondition, parse_integer};
pub use error::{ContextError, Precondition, ServerError, VersionLimit, describe_failed_write};
pub use group::{Group, Watch};
pub use hash_patch::{Counts, HashPatch};
pub use linearizable::{OperationNumber, context_revision, revision_context};
pub use options::{Expiry, RequestOptions, SendTime};
pub use patch::{Field, FieldChange, Patch, PatchTtl};
pub use program::{ApplyRequest, Interpreter, Program, ProgramEffect};
pub use range::KeyRange;
pub use refusal::Refusal;
pub use replies::{
    ClientResponse, NodeInfo, Outcome, Page, QuorumReport, ReadResult, Reply, Sibling, VersionInfo, VersionList,
    WriteResult,
};
pub use requests::{ClientRequest, Delete, Get, ListKeys, Put, Request, validate_batch};
pub use ring_map::{RingMap, RingNode, RingRegions};
pub use write_mode::{WriteMode, write_digest};

fn malformed(reason: impl Into<String>) -> ServerError {
    ServerError::Malformed { reason: reason.into() }
}
