//! Converts the types of the protocol into those of the admin API, whose crate does not depend on the protocol.

use sloop_admin_api::cluster::{ChangeStep, LayoutChange, Liveness, MemberState};
use sloop_admin_api::repairs::RepairState;
use sloop_admin_api::topology::{ChangeKind, ChangeProgress, StagedChange};
use sloop_replication::{membership, repair, ring};

pub(crate) fn layout_change(change: &ring::LayoutChange) -> LayoutChange {
    let step = match change.step {
        ring::ChangeStep::Write => ChangeStep::Write,
        ring::ChangeStep::Transfer => ChangeStep::Transfer,
        ring::ChangeStep::Read | ring::ChangeStep::Gather => ChangeStep::Read,
    };
    LayoutChange { from: change.current.id().into(), to: change.pending.id().into(), step }
}

pub(crate) fn member_state(state: membership::MemberState) -> MemberState {
    match state {
        membership::MemberState::Staged => MemberState::Staged,
        membership::MemberState::Member => MemberState::Member,
        membership::MemberState::Leaving => MemberState::Leaving,
        membership::MemberState::Removed => MemberState::Removed,
    }
}

pub(crate) fn liveness(liveness: ring::Liveness) -> Liveness {
    match liveness {
        ring::Liveness::Up => Liveness::Up,
        ring::Liveness::Suspect => Liveness::Suspect,
        ring::Liveness::Down => Liveness::Down,
    }
}

pub(crate) fn staged_change(staged: &membership::StagedChange) -> StagedChange {
    let new = |change| StagedChange {
        node: staged.name.to_string(),
        change,
        from: None,
        to: None,
        has_joined: None,
        is_committed: staged.is_committed,
    };
    match &staged.kind {
        membership::ChangeKind::Join => new(ChangeKind::Join),
        membership::ChangeKind::Leave => new(ChangeKind::Leave),
        membership::ChangeKind::Remove => new(ChangeKind::Remove),
        membership::ChangeKind::Replace { has_joined } => {
            StagedChange { has_joined: Some(*has_joined), ..new(ChangeKind::Replace) }
        }
        membership::ChangeKind::Weight { from, to } => {
            StagedChange { from: Some(from.to_string()), to: Some(to.to_string()), ..new(ChangeKind::Weight) }
        }
        membership::ChangeKind::Zone { from, to } => {
            StagedChange { from: Some(from.to_string()), to: Some(to.to_string()), ..new(ChangeKind::Zone) }
        }
    }
}

pub(crate) fn change_progress(step: membership::CompletedStep) -> ChangeProgress {
    match step {
        membership::CompletedStep::None => ChangeProgress::None,
        membership::CompletedStep::Write => ChangeProgress::Write,
        membership::CompletedStep::Transfer | membership::CompletedStep::Ready => ChangeProgress::Transfer,
        membership::CompletedStep::Read | membership::CompletedStep::Gather => ChangeProgress::Read,
        membership::CompletedStep::Switched | membership::CompletedStep::Cleanup => ChangeProgress::Done,
    }
}

pub(crate) fn repair_state(state: repair::RepairState) -> RepairState {
    match state {
        repair::RepairState::Running => RepairState::Running,
        repair::RepairState::Waiting | repair::RepairState::Deferred => RepairState::Waiting,
        repair::RepairState::Throttled => RepairState::Throttled,
        repair::RepairState::Unconfirmed => RepairState::Unconfirmed,
        repair::RepairState::Paused => RepairState::Paused,
        repair::RepairState::ReplicaBusy => RepairState::ReplicaBusy,
        repair::RepairState::Corrupt => RepairState::Corrupt,
        repair::RepairState::ReplicaDown => RepairState::ReplicaDown,
        repair::RepairState::WritesStopped => RepairState::WritesStopped,
    }
}
