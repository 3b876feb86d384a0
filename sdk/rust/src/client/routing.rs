//! Selects the node for a call. Any node can take any call: a wrong choice costs one hop.

/// What the selection considers of a node.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Candidate {
    /// `None` for a configured address that no topology response has named.
    pub(super) node_id: Option<u64>,
    /// It has failed, and has not responded since.
    pub(super) suspect: bool,
    /// This call was sent to it before.
    pub(super) tried: bool,
    /// It is in another region.
    pub(super) far: bool,
    /// It leaves a question open, while another node answers later ones.
    pub(super) silent: bool,
    /// It has answered a question since the late send began.
    pub(super) responds: bool,
}

/// A late send to a node of the client's region.
#[derive(Clone, Copy, Debug)]
pub(super) struct LateSend {
    pub(super) is_node_silent: bool,
    pub(super) has_leader_changed: bool,
    pub(super) may_leave_region: bool,
}

/// Nodes of its own region that a call tries before one of another region: the whole region may be down, and a call has
/// few attempts.
const MAX_LOCAL_TRIES: usize = 2;

/// Picks a node by these criteria, in this order; equal ones are picked at random. `None` if there is no node.
///
/// 1. This call has not been sent to it.
/// 2. It is not suspect.
/// 3. Neither it nor its region is silent. A silent leader keeps its calls until it is replaced: other nodes would
///    forward them to it and fail them, and those resends would use up the retry budget.
/// 4. It is in the client's region, or in another one if [`MAX_LOCAL_TRIES`] nodes of this region have failed the call.
/// 5. It leads the partition.
pub(super) fn choose(candidates: &[Candidate], leader: Option<u64>, random: u64) -> Option<usize> {
    let leaves_region =
        candidates.iter().filter(|candidate| candidate.tried && !candidate.far).count() >= MAX_LOCAL_TRIES;
    let is_region_silent = is_region_silent(candidates);
    let rank = |candidate: &Candidate| {
        let leads = leader.is_some() && candidate.node_id == leader;
        let is_avoided = (candidate.silent && !leads) || (is_region_silent && !candidate.far);
        (candidate.tried, candidate.suspect, is_avoided, candidate.far != leaves_region, !leads)
    };
    let best = candidates.iter().map(rank).min()?;
    let equals = || candidates.iter().enumerate().filter(|(_, candidate)| rank(candidate) == best);
    let count = u64::try_from(equals().count()).unwrap_or(u64::MAX);
    let index = usize::try_from(random.checked_rem(count)?).ok()?;
    equals().nth(index).map(|(index, _)| index)
}

/// The node to which a late send moves; `None` if it keeps waiting. Its own node counts as tried.
pub(super) fn destination(candidates: &[Candidate], leader: Option<u64>, send: LateSend) -> Option<usize> {
    let is_region_silent = is_region_silent(candidates);
    candidates.iter().position(|to| {
        let helps = if to.far {
            is_region_silent && send.may_leave_region
        } else if leader.is_some() {
            to.node_id == leader && (send.is_node_silent || send.has_leader_changed)
        } else {
            send.is_node_silent
        };
        helps && to.responds && !(to.tried || to.suspect || to.silent)
    })
}

/// Whether silent nodes leave the client's region without a majority.
pub(super) fn is_region_silent(candidates: &[Candidate]) -> bool {
    let near = || candidates.iter().filter(|node| !node.far);
    near().any(|node| node.silent) && 2 * near().filter(|node| node.silent || node.suspect).count() > near().count()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn node(node_id: u64) -> Candidate {
        Candidate { node_id: Some(node_id), ..Candidate::default() }
    }

    fn tried(node_id: u64) -> Candidate {
        Candidate { tried: true, ..node(node_id) }
    }

    fn suspect(node_id: u64) -> Candidate {
        Candidate { suspect: true, ..node(node_id) }
    }

    /// All nodes that `choose` picks over twelve random numbers.
    fn picked(candidates: &[Candidate], leader: Option<u64>) -> Vec<usize> {
        let mut picked: Vec<usize> = (0..12).filter_map(|random| choose(candidates, leader, random)).collect();
        picked.sort_unstable();
        picked.dedup();
        picked
    }

    #[test]
    fn the_leader_is_picked_unless_it_fails() {
        assert_eq!(picked(&[node(1), node(2), node(3)], Some(2)), [1]);
        assert_eq!(picked(&[node(1), tried(2), node(3)], Some(2)), [0, 2]);
        assert_eq!(picked(&[node(1), suspect(2), node(3)], Some(2)), [0, 2]);
        assert_eq!(
            picked(&[tried(1), suspect(2), tried(3)], Some(2)),
            [1],
            "a suspect before nodes that failed this call"
        );
        assert_eq!(picked(&[tried(1), tried(2), tried(3)], Some(2)), [1], "all were tried: the leader again");
    }

    #[test]
    fn late_sends_and_new_calls_go_where_the_shared_cases_say() {
        let cases: Vec<serde_json::Value> =
            serde_json::from_str(include_str!("../../../conformance/moves.json")).unwrap();
        for case in cases {
            let field = |name: &str| case.get(name).unwrap();
            let has = |name, id: u64| case.get(name).is_some_and(|ids| ids.as_array().unwrap().contains(&id.into()));
            let candidate = |id| Candidate {
                far: id == 3,
                suspect: has("suspect", id),
                silent: has("silent", id),
                responds: has("responds", id),
                ..node(id)
            };
            let mut candidates = [0, 1, 2, 3].map(candidate);
            let leader = field("leader").as_u64();
            assert_eq!(&serde_json::json!(picked(&candidates, leader)), field("picks"), "{case}");
            candidates[0].tried = true;
            let send = LateSend {
                is_node_silent: has("silent", 0),
                has_leader_changed: field("changed") == true,
                may_leave_region: field("reserve") == false,
            };
            assert_eq!(&serde_json::json!(destination(&candidates, leader, send)), field("to"), "{case}");
        }
    }

    #[test]
    fn without_a_leader_the_choice_is_random() {
        assert_eq!(picked(&[node(1), node(2), node(3)], None), [0, 1, 2]);
        assert_eq!(picked(&[node(1), node(2)], Some(9)), [0, 1], "a leader without an address");
        let nameless = Candidate::default();
        assert_eq!(picked(&[nameless, nameless], None), [0, 1]);
        assert_eq!(choose(&[], None, 5), None);
    }

    #[test]
    fn another_region_is_used_when_the_own_one_fails() {
        let far = |node_id| Candidate { far: true, ..node(node_id) };
        assert_eq!(picked(&[far(1), node(2), node(3)], Some(1)), [1, 2]);
        assert_eq!(picked(&[far(1), tried(2), suspect(3)], None), [0]);
        assert_eq!(picked(&[Candidate { tried: true, ..far(1) }, tried(2)], None), [1]);
        assert_eq!(picked(&[far(1), tried(2), node(3), node(4)], None), [2, 3], "a single node may fail");
        assert_eq!(picked(&[far(1), tried(2), tried(3), node(4)], None), [0], "two failures: probably all are down");
    }
}
