//! The role and the state of a member, which the messages have as words.

use crate::v1::Member;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum MemberRole {
    Voter,
    Learner,
}

impl MemberRole {
    pub fn name(self) -> &'static str {
        match self {
            MemberRole::Voter => "voter",
            MemberRole::Learner => "learner",
        }
    }

    pub fn from_name(name: &str) -> Option<MemberRole> {
        [MemberRole::Voter, MemberRole::Learner].into_iter().find(|role| role.name() == name)
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum MemberState {
    Leader,
    /// Learners are followers too.
    Follower,
    Candidate,
    Unreachable,
}

impl MemberState {
    pub fn name(self) -> &'static str {
        match self {
            MemberState::Leader => "leader",
            MemberState::Follower => "follower",
            MemberState::Candidate => "candidate",
            MemberState::Unreachable => "unreachable",
        }
    }

    pub fn from_name(name: &str) -> Option<MemberState> {
        use MemberState::*;
        [Leader, Follower, Candidate, Unreachable].into_iter().find(|state| state.name() == name)
    }
}

impl Member {
    /// `None`: a newer node has sent a role that this version lacks.
    pub fn role(&self) -> Option<MemberRole> {
        MemberRole::from_name(&self.role)
    }

    /// `None`: the node has not contacted the member, or has sent a state that this version lacks.
    pub fn state(&self) -> Option<MemberState> {
        MemberState::from_name(&self.state)
    }

    /// Whether the member has responded. An unknown state is neither reachable nor unreachable.
    pub fn is_reachable(&self) -> bool {
        self.state().is_some_and(|state| state != MemberState::Unreachable)
    }

    pub fn is_unreachable(&self) -> bool {
        self.state() == Some(MemberState::Unreachable)
    }
}
