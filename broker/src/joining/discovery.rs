//! Decides what a new node does when none of its seeds has admitted it.
//!
//! The nodes of a list must end up in one cluster, and a node that has data must be in it. So a new
//! node acts only once it has heard from all of them: one that is silent may be that node.

use warren_api::{Cause, Failure, Hint};

/// What a seed that has not admitted this node has said about itself.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum SeedState {
    /// The seed has no cluster, and waits for one too.
    New,
    /// The seed is a cluster of one without data of its own. It admits a node that insists.
    UnusedLoneNode,
    /// The seed cannot be reached, has refused this node, or has a cluster that cannot admit it now.
    Unknown,
}

/// The next step of a node that looks for its cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum NextStep {
    /// Bootstrap a cluster together with all seeds.
    Bootstrap,
    /// Join the unused lone node at this position among the seeds.
    JoinUnused(usize),
    AskAgain,
}

impl SeedState {
    /// Reads the failure of a join request.
    pub(super) fn of(failure: &Failure) -> Self {
        match (failure.kind, failure.hint) {
            (Cause::Temporary, Hint::UnusedLoneNode) => Self::UnusedLoneNode,
            (Cause::Temporary, Hint::Nothing) => Self::New,
            _ => Self::Unknown,
        }
    }
}

/// Whether the failure of a join request is the seed's last word. A seed that stops waiting and
/// starts drops the requests that it has not answered, and those fail without a cause.
pub(super) fn is_refusal(failure: &Failure) -> bool {
    !failure.is_retryable() && failure.kind != Cause::Failed
}

/// Decides by the states of all other seeds.
///
/// An unused lone node is joined only if it is the last one, so that two nodes cannot choose
/// different ones. The others become new nodes when they restart with their lists.
pub(super) fn next_step(seeds: &[SeedState]) -> NextStep {
    let mut not_new = Vec::new();
    for (position, state) in seeds.iter().enumerate() {
        if *state != SeedState::New {
            not_new.push((position, *state));
        }
    }
    match not_new[..] {
        [] => NextStep::Bootstrap,
        [(position, SeedState::UnusedLoneNode)] => NextStep::JoinUnused(position),
        _ => NextStep::AskAgain,
    }
}

#[cfg(test)]
mod tests {
    use super::SeedState::{New, Unknown, UnusedLoneNode};
    use super::*;

    #[test]
    fn a_request_that_a_starting_seed_has_dropped_is_no_refusal() {
        let dropped = Failure::new(Cause::Failed, "the node gave up on the call");
        assert!(!is_refusal(&dropped));
        assert_eq!(SeedState::of(&dropped), Unknown);
        assert!(is_refusal(&Failure::invalid("the node is too old")));
    }

    #[test]
    fn a_node_acts_only_when_no_seed_can_have_data() {
        let cases: [(&[SeedState], NextStep); 6] = [
            (&[], NextStep::Bootstrap),
            (&[New, New], NextStep::Bootstrap),
            (&[New, UnusedLoneNode], NextStep::JoinUnused(1)),
            (&[New, Unknown], NextStep::AskAgain),
            (&[UnusedLoneNode, Unknown], NextStep::AskAgain),
            (&[UnusedLoneNode, UnusedLoneNode], NextStep::AskAgain),
        ];
        for (seeds, step) in cases {
            assert_eq!(next_step(seeds), step, "{seeds:?}");
        }
    }
}
